//! Installs etcd, and the programs that use Understudy through etcd's API in the tests.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::{add_to_path, answers, from_conda_forge, install_packages, public_tools_dir, stderr, tools_dir, user_id};
use crate::{cargo, files, python};

/// The release of Debian that has etcd 3.5.
const SUITE_WITH_3_5: &str = "trixie";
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

/// Puts etcd and etcdctl into the `PATH` of a command. Debian's packages are only unpacked, because their
/// installation would start etcd as a service.
pub fn provide_to(command: &mut Command) -> Result<()> {
    let root = tools_dir().join("etcd");
    let binaries = root.join("usr/bin");
    for (binary, flag, package) in [("etcd", "--version", "etcd-server"), ("etcdctl", "version", "etcd-client")] {
        if !answers(binary, &[flag]) && !binaries.join(binary).is_file() {
            unpack(&[package], None, &root)?;
        }
    }
    add_to_path(command, &binaries)
}

/// Unpacks etcd 3.5, with etcdctl and etcdutl next to it. Returns its path.
pub fn version_3_5() -> Result<PathBuf> {
    let root = tools_dir().join("etcd-3.5");
    let binaries = root.join("usr/bin");
    let is_unpacked = ["etcd", "etcdctl", "etcdutl"].iter().all(|binary| binaries.join(binary).is_file());
    if !is_unpacked {
        unpack(&["etcd-server", "etcd-client"], Some(SUITE_WITH_3_5), &root)?;
    }
    Ok(binaries.join("etcd"))
}

/// `suite` is a release of Debian; `None` for the one of this machine.
fn unpack(packages: &[&str], suite: Option<&str>, root: &Path) -> Result<()> {
    let scratch = root.join("apt");
    let downloads = scratch.join("downloads");
    files::fresh_dir(&downloads)?;
    let options = match suite {
        Some(suite) => private_lists(suite, &scratch)?,
        None => Vec::new(),
    };

    let apt = |action: &str, names: &[&str]| {
        let mut command = Command::new("apt-get");
        cargo::checked(
            command.args(&options).args([action, "-qq"]).args(names).current_dir(&downloads).stdout(stderr()),
        )
    };
    if suite.is_some() || user_id()? == 0 {
        apt("update", &[])?;
    }
    apt("download", packages)?;

    for file in std::fs::read_dir(&downloads)? {
        cargo::checked(Command::new("dpkg-deb").arg("--extract").arg(file?.path()).arg(root))?;
    }
    files::remove_dir(&scratch)
}

/// The options with which apt-get reads `suite` from this machine's mirror. Its lists stay in `dir`, so that the system never
/// installs from that suite.
fn private_lists(suite: &str, dir: &Path) -> Result<Vec<String>> {
    let release = files::read(Path::new("/etc/os-release"))?;
    let own_suite = release.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME=")).unwrap_or("stable");
    let query = ["indextargets", "--no-release-info", "--format", "$(REPO_URI)", &format!("Release: {own_suite}")];
    let mirrors = cargo::output(Command::new("apt-get").args(query))?;
    let mirror = mirrors.lines().next().with_context(|| format!("apt has no source for {own_suite}"))?;

    files::fresh_dir(&dir.join("lists/partial"))?;
    files::write(&dir.join("sources.list"), &format!("deb {mirror} {suite} main\n"), 0o600)?;
    let dir = dir.display();
    Ok(vec![
        format!("-oDir::Etc::sourcelist={dir}/sources.list"),
        format!("-oDir::State::lists={dir}/lists"),
        format!("-oDir::Cache={dir}"),
        "-oDir::Etc::sourceparts=-".to_owned(),
        "-oDir::State::status=/dev/null".to_owned(),
    ])
}

/// Installs kube-apiserver, with kubectl next to it. Returns its path, or `None` without micromamba.
pub fn kube_apiserver() -> Result<Option<PathBuf>> {
    from_conda_forge(&tools_dir(), "kube-apiserver", &["kubernetes-server=1.34", "kubernetes-client=1.34"])
}

/// Installs Patroni, and returns its path.
pub fn patroni() -> Result<PathBuf> {
    let root = public_tools_dir()?.join("patroni");
    python::install(SYSTEM_PYTHON, &root, PATRONI, &PATRONI.lines().collect::<Vec<_>>())?;
    Ok(root.join("bin/patroni"))
}
