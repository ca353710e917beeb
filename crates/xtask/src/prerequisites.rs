//! Installs missing tools on a Debian machine that has a Rust toolchain.
//!
//! The demo and the quick tests install only curl, `g++` and `libclang-dev` system-wide: RocksDB is written in C++, and libclang
//! generates its bindings. Tools that exist are not changed. Packages are installed by `apt-get`, as root or through
//! `sudo`; on other systems the error lists what to install.

pub mod dotnet;
pub mod etcd;
pub mod go;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::{cargo, files, rocksdb};

/// Packages whose installation starts services, which the tests do not use.
const SERVICES: [(&str, &[&str]); 3] =
    [("haproxy", &["haproxy"]), ("prometheus", &["prometheus"]), ("docker.io", &["docker.socket", "docker"])];

pub const NO_MICROMAMBA: &str = "it comes from conda-forge: install micromamba";

/// Installs what a build needs whose binary is measured, or runs elsewhere.
pub fn for_shipping() -> Result<()> {
    compilers()?;
    rocksdb::compile()
}

pub fn compilers() -> Result<()> {
    let mut packages = Vec::new();
    if !answers("c++", &["--version"]) {
        packages.push("g++");
    }
    if !has_libclang() {
        packages.push("libclang-dev");
    }
    if !packages.is_empty() {
        install_packages(&packages)?;
    }
    Ok(())
}

/// Adds rustfmt and clippy to the toolchain.
pub fn for_linting() -> Result<()> {
    for (component, subcommand) in [("rustfmt", "fmt"), ("clippy", "clippy")] {
        if !answers_cargo(subcommand) {
            cargo::checked(Command::new("rustup").args(["component", "add", component]).stdout(stderr()))?;
        }
    }
    Ok(())
}

/// Returns a binary that has the subcommand `nextest`. A missing one is installed into the target directory.
pub fn nextest() -> Result<PathBuf> {
    if answers_cargo("nextest") {
        return Ok(cargo::path());
    }
    match from_conda_forge(&tools_dir(), "cargo-nextest", &["cargo-nextest"]) {
        Ok(Some(binary)) => Ok(binary),
        // Later versions may need a newer Rust than this workspace does.
        Ok(None) | Err(_) => from_crates_io("cargo-nextest", &["cargo-nextest@0.9.114"]),
    }
}

/// Appends `dir` to the `PATH` that the command has so far.
pub fn add_to_path(command: &mut Command, dir: &Path) -> Result<()> {
    let own = command.get_envs().find(|(name, _)| *name == "PATH").and_then(|(_, path)| path.map(ToOwned::to_owned));
    let path = own.or_else(|| std::env::var_os("PATH")).unwrap_or_default();

    let joined = std::env::join_paths(std::env::split_paths(&path).chain([dir.to_owned()]));
    command.env("PATH", joined.with_context(|| format!("cannot add {} to PATH", dir.display()))?);
    Ok(())
}

/// Installs the Debian package with the name of a program, unless the program prints its version when given `flag`.
pub fn program(name: &str, flag: &str) -> Result<()> {
    if answers(name, &[flag]) { Ok(()) } else { install_packages(&[name]) }
}

/// Installs the tools for network namespaces. Does nothing for other users than root, who cannot create namespaces.
pub fn for_networks() -> Result<()> {
    let networking =
        [("ip", "-Version", "iproute2"), ("tc", "-Version", "iproute2"), ("iptables", "--version", "iptables")];
    let mut missing: Vec<&str> = networking
        .iter()
        .filter(|(tool, version, _)| !answers(tool, &[*version]))
        .map(|(_, _, package)| *package)
        .collect();
    missing.dedup();
    if missing.is_empty() || user_id().context("cannot ask who runs this")? != 0 {
        return Ok(());
    }
    install_packages(&missing)
}

/// Installs debootstrap, which builds a base image from Debian packages.
pub fn for_debootstrap() -> Result<()> {
    ensure!(user_id()? == 0, "cannot pull a base image, and only root can build one from Debian packages");
    program("debootstrap", "--version")
}

/// Installs Chromium, for the console. Returns its path.
pub fn chromium() -> Result<PathBuf> {
    program("chromium", "--version")?;

    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|dir| dir.join("chromium")).find(|file| file.is_file());
    found.context("chromium is not in PATH")
}

/// Installs grpcurl, for the tests of the documented commands. Returns its path, or `None` without micromamba.
pub fn grpcurl() -> Result<Option<PathBuf>> {
    from_conda_forge(&tools_dir(), "grpcurl", &["grpcurl"])
}

/// Installs Compose, of which Debian 12 has a version that is too old. Returns its path, or `None` without micromamba.
pub fn compose() -> Result<Option<PathBuf>> {
    from_conda_forge(&tools_dir(), "docker-compose", &["docker-compose=2.40"])
}

/// Installs MinIO, for the tests of repositories. Returns its path, or `None` without micromamba.
pub fn minio() -> Result<Option<PathBuf>> {
    from_conda_forge(&tools_dir(), "minio", &["minio-server"])
}

/// Installs Azurite, for the tests of repositories. Returns the path of the script of its blob service.
pub fn azurite() -> Result<PathBuf> {
    const PACKAGE: &str = "azurite@3.37.0";
    program("npm", "--version")?;

    let root = tools_dir().join(PACKAGE);
    // This file is written last, so an interrupted installation is repeated.
    let installed = root.join(".installed");
    if !installed.is_file() {
        files::fresh_dir(&root)?;
        let mut install = Command::new("npm");
        install.args(["install", "--ignore-scripts", "--no-audit", "--no-fund", "--omit=optional", "--loglevel=error"]);
        cargo::checked(install.arg("--prefix").arg(&root).arg(PACKAGE).stdout(stderr()))?;
        files::write(&installed, "", 0o644)?;
    }
    Ok(root.join("node_modules/azurite/dist/src/blob/main.js"))
}

/// Installs PostgreSQL, for the benchmarks and for Patroni. Returns its path, or `None` without micromamba.
pub fn postgres() -> Result<Option<PathBuf>> {
    from_conda_forge(&public_tools_dir()?, "postgres", &["postgresql=18"])
}

/// PostgreSQL does not run as root, and other users cannot read root's home directory.
fn public_tools_dir() -> Result<PathBuf> {
    Ok(if user_id()? == 0 { PathBuf::from("/var/cache/understudy") } else { tools_dir() })
}

pub fn tools_dir() -> PathBuf {
    cargo::target_dir().join("tools")
}

/// Returns the path of `binary`, which one of the packages has, or `None` without micromamba.
pub fn from_conda_forge(tools: &Path, binary: &str, packages: &[&str]) -> Result<Option<PathBuf>> {
    file_from_conda_forge(&tools.join(binary), &format!("bin/{binary}"), packages)
}

/// Installs the packages into `root`, unless `file` exists there.
fn file_from_conda_forge(root: &Path, file: &str, packages: &[&str]) -> Result<Option<PathBuf>> {
    let path = root.join(file);
    if !path.is_file() && answers("micromamba", &["--version"]) {
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        cargo::checked(create.arg(root).args(packages).stdout(stderr()))?;
    }
    Ok(path.is_file().then_some(path))
}

fn from_crates_io(binary: &str, package: &[&str]) -> Result<PathBuf> {
    let root = tools_dir();
    let path = root.join("bin").join(binary);
    if !path.is_file() {
        let mut install = cargo::command(["install", "--locked", "--quiet"]);
        // It is not optimized, because the build takes longer than the tests that use it. That is another profile, so
        // it has its own target directory.
        install.args(package).args(["--debug", "--root"]).arg(&root).env("CARGO_TARGET_DIR", root.join("target"));
        cargo::checked(install.env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
    }
    Ok(path)
}

pub fn answers(program: &str, arguments: &[&str]) -> bool {
    let status = Command::new(program).args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

fn answers_cargo(subcommand: &str) -> bool {
    let mut command = cargo::command([subcommand, "--version"]);
    command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}

fn has_libclang() -> bool {
    let set = std::env::var_os("LIBCLANG_PATH").map(PathBuf::from);
    set.is_some_and(|path| path.is_file() || holds_libclang(&path))
        || library_folders().iter().any(|dir| holds_libclang(dir))
}

/// The directories in which distributions install libclang: the library directories, and one per LLVM version.
fn library_folders() -> Vec<PathBuf> {
    let mut folders = vec![PathBuf::from("/usr/lib"), PathBuf::from("/usr/lib64"), PathBuf::from("/usr/local/lib")];
    for entry in std::fs::read_dir("/usr/lib").into_iter().flatten().flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("llvm") {
            folders.push(entry.path().join("lib"));
        } else if name.ends_with("-linux-gnu") {
            folders.push(entry.path());
        }
    }
    folders
}

fn holds_libclang(dir: &Path) -> bool {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.into_iter().any(|entry| is_libclang(&entry.file_name().to_string_lossy()))
}

/// Whether the bindings generator can load this file. The C++ library `libclang-cpp` is not suitable.
fn is_libclang(name: &str) -> bool {
    let versioned = name.strip_prefix("libclang-").is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let shared = name.ends_with(".so") || name.contains(".so.");
    shared && (name.starts_with("libclang.so") || versioned)
}

pub fn install_packages(packages: &[&str]) -> Result<()> {
    let wanted = packages.join(" ");
    if !answers("apt-get", &["--version"]) {
        bail!("cannot install missing packages without apt-get: install {wanted} (names in Debian)");
    }
    let root = user_id().context("cannot ask who runs this")? == 0;
    if !root && !answers("sudo", &["--version"]) {
        bail!("cannot install missing packages without sudo: run \"apt-get install {wanted}\" as root");
    }

    let as_root = |program: &str, options: &[&str], names: &[&str]| {
        let mut command = Command::new(if root { program } else { "sudo" });
        if !root {
            command.arg(program);
        }
        // Standard output is reserved for the task, for example for the result of the demo.
        cargo::checked(command.args(options).args(names).env("DEBIAN_FRONTEND", "noninteractive").stdout(stderr()))
    };
    let has_systemd = Path::new("/run/systemd/system").exists();
    let is_new = |package: &str| packages.contains(&package) && !answers("dpkg", &["--status", package]);
    let started: Vec<_> = SERVICES.iter().filter(|(package, _)| has_systemd && is_new(package)).collect();

    as_root("apt-get", &["update", "-qq"], &[])?;
    as_root("apt-get", &["install", "-y", "-qq", "--no-install-recommends"], packages)?;
    for (_, units) in started {
        as_root("systemctl", &["disable", "--now"], units)?;
    }
    Ok(())
}

fn stderr() -> Stdio {
    Stdio::from(std::io::stderr())
}

pub fn user_id() -> Result<u32> {
    let output = Command::new("id").arg("-u").output().context("cannot run id")?;
    let text = String::from_utf8_lossy(&output.stdout);
    text.trim().parse().with_context(|| format!("id -u printed {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_libclang_itself_are_recognized() {
        for name in ["libclang.so", "libclang.so.1", "libclang-14.so.1", "libclang-19.so.19", "libclang-14.so"] {
            assert!(is_libclang(name), "{name}");
        }
        for name in ["libclang-cpp.so.14", "libclang-common.a", "libclang.a", "clang", "libLLVM-14.so"] {
            assert!(!is_libclang(name), "{name}");
        }
    }

    #[test]
    fn a_missing_program_does_not_answer() {
        assert!(!answers("no-such-program-anywhere", &[]));
        assert!(answers("true", &[]));
    }
}
