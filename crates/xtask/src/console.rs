//! The tools for the page of the console: its formatter, linter and type checker, and the browser of its tests.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::{cargo, is_ci, prerequisites};

/// Checks the formatting, the lints and the types. Returns the path of Chromium for the tests, or `None` if they are skipped.
pub fn check() -> Result<Option<PathBuf>> {
    let Some(chromium) = prerequisites::chromium_and_npm()? else {
        ensure!(!is_ci(), "cannot check the console: install chromium, nodejs and npm");
        eprintln!("xtask: the console is not checked: install chromium, nodejs and npm");
        return Ok(None);
    };
    let dir = cargo::workspace_root().join("crates/server/console");
    let npm = |arguments: &[&str]| cargo::checked(Command::new("npm").args(arguments).current_dir(&dir));
    let wanted = std::fs::read(dir.join("package-lock.json")).context("cannot read package-lock.json")?;
    // This file is written last, so an interrupted installation is repeated.
    let installed = dir.join("node_modules/.installed");
    if !std::fs::read(&installed).is_ok_and(|found| found == wanted) {
        npm(&["ci", "--ignore-scripts", "--no-audit", "--no-fund"])?;
        std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    }
    npm(&["run", "--silent", "check"])?;
    Ok(Some(chromium))
}
