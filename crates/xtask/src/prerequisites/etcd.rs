//! Installs etcd, and the programs that use Understudy through etcd's API in the tests.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::{add_to_path, answers, from_conda_forge, install_packages, public_tools_dir, stderr, tools_dir, user_id};
use crate::{cargo, python};

const PATRONI: &str = "patroni[etcd3]==4.1.5\npsycopg[binary]==3.3.11\n";
/// Unlike a Python in root's home directory, this one also runs as the user of PostgreSQL.
const SYSTEM_PYTHON: &str = "/usr/bin/python3";

/// Installs protoc with its standard imports, which the crate `etcd-client` needs to build.
pub fn protoc() -> Result<()> {
    let has_imports = ["/usr/include", "/usr/local/include"]
        .iter()
        .any(|dir| Path::new(dir).join("google/protobuf/descriptor.proto").is_file());
    if std::env::var_os("PROTOC").is_some() || (answers("protoc", &["--version"]) && has_imports) {
        return Ok(());
    }
    install_packages(&["protobuf-compiler", "libprotobuf-dev"])
}

/// Puts etcd and etcdctl into the `PATH` of a command, if apt-get can fetch them. Debian's packages are only unpacked, because their
/// installation would start etcd as a service.
pub fn provide_to(command: &mut Command) -> Result<()> {
    let root = tools_dir().join("etcd");
    let binaries = root.join("usr/bin");
    for (binary, flag, package) in [("etcd", "--version", "etcd-server"), ("etcdctl", "version", "etcd-client")] {
        if !answers(binary, &[flag])
            && !binaries.join(binary).is_file()
            && let Err(error) = unpack(package, &root)
        {
            eprintln!("xtask: cannot fetch {binary}, so what needs it is skipped: {error:#}");
        }
    }
    add_to_path(command, &binaries)
}

fn unpack(package: &str, root: &Path) -> Result<()> {
    let downloads = root.join(package);
    std::fs::create_dir_all(&downloads).with_context(|| format!("cannot create {}", downloads.display()))?;
    let apt = |arguments: &[&str]| {
        cargo::checked(Command::new("apt-get").args(arguments).current_dir(&downloads).stdout(stderr()))
    };
    if user_id()? == 0 {
        apt(&["update", "-qq"])?;
    }
    apt(&["download", "-qq", package])?;
    for file in std::fs::read_dir(&downloads)? {
        cargo::checked(Command::new("dpkg-deb").arg("--extract").arg(file?.path()).arg(root))?;
    }
    std::fs::remove_dir_all(&downloads).with_context(|| format!("cannot remove {}", downloads.display()))
}

/// Installs kube-apiserver, with kubectl next to it. Returns its path, or `None` without micromamba.
pub fn kube_apiserver() -> Result<Option<PathBuf>> {
    from_conda_forge(&tools_dir(), "kube-apiserver", &["kubernetes-server=1.34", "kubernetes-client=1.34"])
}

/// Installs Patroni. Returns its path, or `None` if the system's Python cannot create virtual environments.
pub fn patroni() -> Result<Option<PathBuf>> {
    let has_venv = || answers(SYSTEM_PYTHON, &["-c", "import ensurepip"]);
    if !has_venv() && user_id()? == 0 {
        install_packages(&["python3-venv"])?;
    }
    if !has_venv() {
        return Ok(None);
    }
    let root = public_tools_dir()?.join("patroni");
    python::install(SYSTEM_PYTHON, &root, PATRONI, &PATRONI.lines().collect::<Vec<_>>())?;
    Ok(Some(root.join("bin/patroni")))
}
