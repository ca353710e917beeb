//! `cargo xtask kubernetes`: tests the chart on a real Kubernetes. The test itself is in `cluster-tests/kubernetes`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};

use crate::cargo::{self, Profile};
use crate::prerequisites::{self, answers, etcd, from_conda_forge, tools_dir};
use crate::{releases, rocksdb};

pub fn run(options: &[OsString]) -> Result<ExitCode> {
    Profile::Heavy.prepare()?;
    let tools = install()?;
    Profile::Heavy.build(&["understudy", "understudy-writer"])?;

    let mut test = Command::new("python3");
    test.arg("-B").arg(cargo::workspace_root().join("cluster-tests/kubernetes/main.py"));
    test.arg("--tools").arg(tools);
    test.arg("--server").arg(Profile::Heavy.binary("understudy"));
    test.arg("--writer").arg(Profile::Heavy.binary("understudy-writer"));
    if !options.iter().any(|option| option == "--short") {
        test.arg("--released-server").arg(releases::last_server(Profile::Heavy)?);
    }
    // The user's options come last, and override these.
    cargo::exit_code_of(test.args(options))
}

/// Installs Helm. Returns its path, or `None` without micromamba.
pub fn helm() -> Result<Option<PathBuf>> {
    from_conda_forge(&tools_dir(), "helm", &["kubernetes-helm=4"])
}

/// Installs what a node of Kubernetes needs. Returns the directories of the binaries, in the format of `PATH`.
pub fn install() -> Result<OsString> {
    ensure!(prerequisites::user_id()? == 0, "a kubelet needs root: run the task as root");
    rocksdb::check_usable_in_containers()?;
    prerequisites::for_networks()?;

    let packages = [
        ("containerd", answers("containerd", &["--version"])),
        ("containernetworking-plugins", Path::new("/usr/lib/cni/bridge").is_file()),
        ("openssl", answers("openssl", &["version"])),
        ("python3", answers("python3", &["--version"])),
        ("runc", answers("runc", &["--version"])),
        ("tini", answers("tini", &["--version"])),
    ];
    let missing: Vec<&str> = packages.iter().filter(|(_, is_present)| !is_present).map(|(name, _)| *name).collect();
    if !missing.is_empty() {
        prerequisites::install_packages(&missing)?;
    }

    // The package of the API server brings the kubelet and the controllers along.
    let coredns = from_conda_forge(&tools_dir(), "coredns", &["coredns"])?;
    let mut directories = Vec::new();
    for binary in [etcd::kube_apiserver()?, coredns, helm()?, prerequisites::minio()?] {
        let mut path = binary.context("Kubernetes comes from conda-forge: install micromamba")?;
        path.pop();
        directories.push(path);
    }
    Ok(std::env::join_paths(directories)?)
}
