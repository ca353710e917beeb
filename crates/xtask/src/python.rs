//! The tools for `clients/python` and the examples: a virtual environment with the client, pytest, ruff, mypy and maturin.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::cargo::Profile;
use crate::prerequisites::{self, NO_MICROMAMBA, answers, install_packages};
use crate::{cargo, files, licenses};

const REQUIREMENTS: &str = "requirements-dev.txt";
/// What the tests of the client need. The pinned versions may have no wheels for the oldest or the newest Python.
const TEST_REQUIREMENTS: [&str; 4] = ["flask", "gevent", "gunicorn", "pytest"];
pub const OLDEST: &str = "3.10";
pub const NEWEST: &str = "3.15";
const PIP_INSTALL: [&str; 3] = ["install", "--quiet", "--disable-pip-version-check"];

/// Returns the Python of the virtual environment. Creates the environment if it is missing or has other requirements.
pub fn tools() -> Result<PathBuf> {
    let wanted = files::read(&client().join(REQUIREMENTS))?;
    install("python3", &environment(), &wanted, &["--requirement", REQUIREMENTS])
}

/// Like [`tools`], after the package `understudy.v1` was generated in the source.
fn with_messages() -> Result<PathBuf> {
    let python = tools()?;
    cargo::checked(Command::new(&python).args(["-B", "backend.py"]).current_dir(client()))?;
    Ok(python)
}

/// Like [`tools`], with the client. Its native module is the one that `profile` has built.
///
/// The files are copied, because pip would let maturin build all dependencies of that module again, with other features.
pub fn with_client(profile: Profile) -> Result<PathBuf> {
    let python = with_messages()?;
    let site = "import sysconfig; print(sysconfig.get_path('platlib'))";
    let site = PathBuf::from(cargo::line(Command::new(&python).args(["-c", site]))?);

    let package = site.join("understudy");
    files::remove_dir(&package)?;
    cargo::checked(Command::new("cp").arg("-R").arg(client().join("src/understudy")).arg(&package))?;
    let library = format!("libunderstudy_native{}", std::env::consts::DLL_SUFFIX);
    files::copy(&profile.binary(&library), &package.join("_native.abi3.so"))?;

    let version = env!("CARGO_PKG_VERSION");
    let metadata = site.join("understudy_db.dist-info");
    files::write(
        &metadata.join("METADATA"),
        &format!("Metadata-Version: 2.1\nName: understudy-db\nVersion: {version}\n"),
        0o644,
    )?;
    files::write(&metadata.join("entry_points.txt"), "[pytest11]\nunderstudy = understudy.pytest_plugin\n", 0o644)?;
    Ok(python)
}

/// Builds the wheel for this system and processor, and returns its path. It needs neither RocksDB nor protoc.
pub fn build_wheel() -> Result<PathBuf> {
    prerequisites::program("cc", "--version")?;
    let python = with_messages()?;
    let folder = cargo::target_dir().join("wheels");
    files::fresh_dir(&folder)?;

    files::write(&client().join("src/understudy/THIRD-PARTY-LICENSES"), &licenses::of_python_module()?, 0o644)?;

    let mut maturin = Command::new(python.with_file_name("maturin"));
    maturin.args(["build", "--release", "--out"]).arg(&folder).current_dir(client());
    cargo::checked(maturin.env("CARGO_TARGET_DIR", cargo::target_dir()))?;
    files::below(&folder)?.pop().context("maturin has built no wheel")
}

/// The address from which pip builds the last commit.
pub fn git_url() -> String {
    format!("git+file://{}#subdirectory=clients/python", cargo::workspace_root().display())
}

/// Creates a new environment of this version of Python, and installs the client from the URL as a user would. Returns its Python.
pub fn installed_from(url: &str, version: &str) -> Result<PathBuf> {
    let root = prerequisites::tools_dir().join(format!("python-{version}"));
    let base =
        prerequisites::from_conda_forge(&root, "python", &[&format!("python={version}")])?.context(NO_MICROMAMBA)?;

    let environment = root.join("client");
    files::remove_dir(&environment)?;
    let python = install(&base.to_string_lossy(), &environment, version, &TEST_REQUIREMENTS)?;
    let mut pip = module(&python, "pip");
    pip.args(PIP_INSTALL).arg(format!("understudy-db[grpc] @ {url}"));
    cargo::checked(pip.env("CARGO_TARGET_DIR", cargo::target_dir()))?;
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
    let python = with_messages()?;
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
