//! The tools for `clients/python` and the examples: a virtual environment with the client, pytest, ruff and mypy.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::prerequisites::{answers, install_packages};
use crate::{cargo, files};

const REQUIREMENTS: &str = "requirements-dev.txt";
const PIP_INSTALL: [&str; 3] = ["install", "--quiet", "--disable-pip-version-check"];

/// Returns the Python of the virtual environment, which has a new wheel of the client. Creates the environment if it is missing
/// or has other requirements.
pub fn interpreter() -> Result<PathBuf> {
    let wanted = files::read(&client().join(REQUIREMENTS))?;
    let python = install("python3", &environment(), &wanted, &["--requirement", REQUIREMENTS])?;

    let only_the_client = ["--no-deps", "--no-build-isolation", "--force-reinstall", "."];
    cargo::checked(module(&python, "pip").args(PIP_INSTALL).args(only_the_client))?;
    Ok(python)
}

/// Creates a virtual environment of the Python `base` in `root`, unless the one there was installed for the same text `wanted`.
/// Returns its Python.
pub fn install(base: &str, root: &Path, wanted: &str, pip_arguments: &[&str]) -> Result<PathBuf> {
    let python = root.join("bin/python");
    // This file is written last, so an interrupted installation is repeated.
    let installed = root.join("installed.txt");
    if !python.is_file() || !std::fs::read_to_string(&installed).is_ok_and(|text| text == wanted) {
        if !answers(base, &["-c", "import ensurepip"]) {
            install_packages(&["python3-venv"])?;
        }
        cargo::checked(Command::new(base).args(["-m", "venv", "--clear"]).arg(root))?;
        cargo::checked(module(&python, "pip").args(PIP_INSTALL).args(pip_arguments))?;
        std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    }
    Ok(python)
}

/// Checks the formatting and the lints of all Python code, and the types of all but the tests.
pub fn check() -> Result<()> {
    // Building the wheel also generates the types of the messages.
    let python = interpreter()?;
    let root = cargo::workspace_root();
    cargo::checked(module(&python, "ruff").args(["format", "--check", "--no-cache"]).arg(&root))?;
    cargo::checked(module(&python, "ruff").args(["check", "--no-cache"]).arg(&root))?;
    cargo::checked(module(&python, "mypy").env("MYPY_CACHE_DIR", environment().join("mypy-cache")))
}

fn client() -> PathBuf {
    cargo::workspace_root().join("clients/python")
}

fn environment() -> PathBuf {
    cargo::target_dir().join("tools/python")
}

/// The command that runs a Python module in the directory of the client.
fn module(python: &Path, name: &str) -> Command {
    let mut command = Command::new(python);
    command.args(["-m", name]).current_dir(client());
    command
}
