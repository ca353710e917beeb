//! Installs Go with Debian's gRPC, and builds the example in Go.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use super::{etcd, install_packages, tools_dir};
use crate::cargo;

const DEBIAN_SOURCES: &str = "/usr/share/gocode";
/// Each package with one of its files. With version 1.3 of its protobuf library, gRPC cannot send what the generator writes.
const PACKAGES: [(&str, &str); 5] = [
    ("golang-go", "/usr/bin/go"),
    ("golang-github-golang-protobuf-1-5-dev", "/usr/share/doc/golang-github-golang-protobuf-1-5-dev"),
    ("golang-google-grpc-dev", "/usr/share/gocode/src/google.golang.org/grpc"),
    ("protoc-gen-go", "/usr/bin/protoc-gen-go"),
    ("protoc-gen-go-grpc", "/usr/bin/protoc-gen-go-grpc"),
];

/// Returns the path of the binary. Also checks the formatting and the lints.
pub fn build_example() -> Result<PathBuf> {
    etcd::protoc()?;
    if !PACKAGES.iter().all(|(_, file)| Path::new(file).exists()) {
        install_packages(&PACKAGES.map(|(package, _)| package))?;
    }

    let dir = tools_dir().join("go");
    let stubs = dir.join("src/counter");
    std::fs::create_dir_all(&stubs)?;
    let mut protoc = Command::new("protoc");
    protoc.args(["go", "go-grpc"].map(|plugin| format!("--{plugin}_out={}", stubs.display())));
    cargo::checked(protoc.arg("understudy/v1/kv.proto").current_dir(cargo::workspace_root().join("proto")))?;

    let example = cargo::workspace_root().join("examples/go");
    let unformatted = cargo::output(Command::new("gofmt").arg("-d").arg(&example))?;
    ensure!(unformatted.is_empty(), "run gofmt -w examples/go:\n{unformatted}");

    // Debian's libraries are no modules.
    let go = |action: &str| {
        let mut go = Command::new("go");
        go.arg(action).current_dir(&example).env("GO111MODULE", "off").env("GOCACHE", dir.join("cache"));
        go.env("GOPATH", format!("{}:{DEBIAN_SOURCES}", dir.display()));
        go
    };
    let binary = dir.join("counter");
    cargo::checked(go("build").arg("-o").arg(&binary))?;
    cargo::checked(&mut go("vet"))?;
    Ok(binary)
}
