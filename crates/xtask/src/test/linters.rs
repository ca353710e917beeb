//! The formatters, linters and type checkers of all languages. Clippy runs as a part of the build instead.

use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};

use crate::cargo;
use crate::prerequisites::{NO_MICROMAMBA, from_conda_forge, tools_dir};
use crate::{npm, python, tidy};

pub fn run() -> Result<()> {
    cargo::run(["fmt", "--all", "--check"])?;
    ensure!(tidy::run(&cargo::workspace_root())? == ExitCode::SUCCESS, "tidy has found errors");

    python::check()?;
    npm::check()?;

    // Advisories are not checked, because they need the internet and would change the result for an unchanged commit.
    let linters: [(&str, &str, &[&str]); 2] = [
        ("cargo-deny", "cargo-deny=0.19", &["--locked", "--workspace", "check", "licenses", "sources", "bans"]),
        ("actionlint", "actionlint=1.7", &[".github/workflows/ci.yml"]),
    ];
    for (name, package, arguments) in linters {
        let binary = from_conda_forge(&tools_dir(), name, &[package])?.context(NO_MICROMAMBA)?;
        cargo::checked(Command::new(binary).args(arguments).current_dir(cargo::workspace_root()))?;
    }
    Ok(())
}
