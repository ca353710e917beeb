//! The tools for the page of the console: its formatter, linter and type checker, and the browser of its tests.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::{cargo, files, prerequisites};

/// Returns the path of Chromium.
pub fn install() -> Result<PathBuf> {
    let chromium = prerequisites::chromium_and_npm()?;

    let wanted = files::read(&dir().join("package-lock.json"))?;
    // This file is written last, so an interrupted installation is repeated.
    let installed = dir().join("node_modules/.installed");
    if !files::read(&installed).is_ok_and(|found| found == wanted) {
        npm(&["ci", "--ignore-scripts", "--no-audit", "--no-fund"])?;
        files::write(&installed, &wanted, 0o644)?;
    }
    Ok(chromium)
}

/// Checks the formatting, the lints and the types.
pub fn check() -> Result<()> {
    npm(&["run", "--silent", "check"])
}

fn npm(arguments: &[&str]) -> Result<()> {
    cargo::checked(Command::new("npm").args(arguments).current_dir(dir()))
}

fn dir() -> PathBuf {
    cargo::workspace_root().join("crates/server/console")
}
