//! The tools for the examples in `examples/python`: a virtual environment with gRPC, ruff and mypy.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::cargo;

/// The first file includes the second one.
const REQUIREMENTS: [&str; 2] = ["requirements-dev.txt", "requirements.txt"];

/// Returns the Python of the virtual environment. Creates the environment if it is missing or has other requirements.
pub fn interpreter() -> Result<PathBuf> {
    let read = |name| std::fs::read_to_string(examples().join(name)).with_context(|| format!("cannot read {name}"));
    let wanted = REQUIREMENTS.map(read).into_iter().collect::<Result<String>>()?;
    install("python3", &environment(), &wanted, &["--requirement", REQUIREMENTS[0]])
}

/// Creates a virtual environment of the Python `base` in `root`, unless the one there was installed for the same text `wanted`.
/// Returns its Python.
pub fn install(base: &str, root: &Path, wanted: &str, pip_arguments: &[&str]) -> Result<PathBuf> {
    let python = root.join("bin/python");
    // This file is written last, so an interrupted installation is repeated.
    let installed = root.join("installed.txt");
    if !python.is_file() || !std::fs::read_to_string(&installed).is_ok_and(|text| text == wanted) {
        let created = cargo::checked(Command::new(base).args(["-m", "venv", "--clear"]).arg(root));
        created.context("cannot create a virtual environment: install python3-venv")?;
        let options = ["install", "--quiet", "--disable-pip-version-check"];
        cargo::checked(module(&python, "pip").args(options).args(pip_arguments))?;
        std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    }
    Ok(python)
}

/// Checks the formatting, the lints and the types of the examples.
pub fn check() -> Result<()> {
    let python = interpreter()?;
    cargo::checked(module(&python, "ruff").args(["format", "--check", "--no-cache"]))?;
    cargo::checked(module(&python, "ruff").args(["check", "--no-cache"]))?;
    let stubs = environment().join("stubs");
    std::fs::create_dir_all(&stubs).with_context(|| format!("cannot create {}", stubs.display()))?;
    let outputs = ["--pyi_out", "--grpc_python_out"].map(|flag| format!("{flag}={}", stubs.display()));
    let mut protoc = module(&python, "grpc_tools.protoc");
    cargo::checked(
        protoc.args(outputs).args(["-I", "../../proto"]).args(["understudy/v1/kv.proto", "understudy/v1/access.proto"]),
    )?;
    let mut mypy = module(&python, "mypy");
    cargo::checked(mypy.arg(".").env("MYPYPATH", stubs).env("MYPY_CACHE_DIR", environment().join("mypy-cache")))
}

fn examples() -> PathBuf {
    cargo::workspace_root().join("examples/python")
}

fn environment() -> PathBuf {
    cargo::target_dir().join("tools/python")
}

/// The command that runs a Python module in the directory of the examples.
fn module(python: &Path, name: &str) -> Command {
    let mut command = Command::new(python);
    command.args(["-m", name]).current_dir(examples());
    command
}
