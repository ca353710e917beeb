//! `cargo xtask dist`: builds the files of a release from one binary: a tarball, the package, the image, and their checksums.

use std::env::consts::ARCH;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::docker::Docker;
use crate::{cargo, files, image, licenses, package, releases};

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

pub fn build(tag: Option<&str>) -> Result<()> {
    if let Some(tag) = tag {
        ensure!(
            tag == format!("v{VERSION}"),
            "the tag is {tag}, but Cargo.toml has version {VERSION}; make them agree"
        );
    }
    releases::unmodified_commit()?;
    let binary = cargo::build_release()?;
    let dir = cargo::target_dir().join("dist");
    files::fresh_dir(&dir)?;

    write_tarball(&binary, &dir)?;
    let package = package::build_from_binary(&binary)?;
    files::copy(&package, &dir.join(package.file_name().context("a package is a file")?))?;
    write_image(&binary, &dir)?;

    let written = files::below(&dir)?;
    let names = written.iter().filter_map(|file| file.file_name());
    let sums = cargo::output(Command::new("sha256sum").args(names).current_dir(&dir))?;
    files::write(&dir.join("SHA256SUMS"), &sums, 0o644)?;
    eprint!("xtask: the release is in {}:\n{sums}", dir.display());
    Ok(())
}

fn write_tarball(binary: &Path, dir: &Path) -> Result<()> {
    let name = format!("understudy-{VERSION}-linux-{ARCH}");
    let content = dir.join(&name);
    write_documents(&content)?;
    strip(binary, &content.join("understudy"))?;

    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
    cargo::checked(tar.args(["--file", &format!("{name}.tar.gz"), &name]).current_dir(dir))?;
    files::remove_dir(&content)
}

fn write_image(binary: &Path, dir: &Path) -> Result<()> {
    let docker = Docker::provide()?;
    image::build_from_binary(&docker, binary)?;

    let tag = format!("understudy:{VERSION}");
    let file = dir.join(format!("understudy-{VERSION}-image-{ARCH}.tar"));
    cargo::checked(Command::new("docker").args(["tag", image::IMAGE, &tag]))?;
    cargo::checked(Command::new("docker").args(["save", &tag, "--output"]).arg(&file))?;
    files::set_mode(&file, 0o644)?;
    cargo::checked(Command::new("gzip").arg("--no-name").arg(&file))
}

/// Writes a copy without symbols, which every user may run.
pub fn strip(binary: &Path, to: &Path) -> Result<()> {
    cargo::checked(Command::new("strip").args(["--remove-section=.comment", "-o"]).arg(to).arg(binary))?;
    files::set_mode(to, 0o755)
}

/// Writes the files that accompany every copy of the binary.
pub fn write_documents(dir: &Path) -> Result<()> {
    for name in ["CHANGELOG.md", "LICENSE", "SECURITY.md"] {
        files::write(&dir.join(name), &files::read(&cargo::workspace_root().join(name))?, 0o644)?;
    }
    files::write(&dir.join("THIRD-PARTY-LICENSES"), &licenses::third_party()?, 0o644)?;
    files::set_mode(dir, 0o755)
}
