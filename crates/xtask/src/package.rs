//! `cargo xtask package`: builds a Debian package with the server, a systemd unit, man pages and shell completion.
//!
//! The maintainer scripts, the unit and the default settings are in `crates/xtask/package`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::{cargo, prerequisites};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The format requires an address. The project has none, so this one is in a domain that is reserved for examples.
const MAINTAINER: &str = "The Understudy maintainers <understudy@example.org>";

/// The files of `crates/xtask/package`, with their paths and modes in the package.
const FILES: [(&str, &str, u32); 8] = [
    ("postinst", "DEBIAN/postinst", 0o755),
    ("prerm", "DEBIAN/prerm", 0o755),
    ("postrm", "DEBIAN/postrm", 0o755),
    ("understudy.service", "usr/lib/systemd/system/understudy.service", 0o644),
    ("understudy.toml", "etc/understudy/understudy.toml", 0o644),
    ("default", "etc/default/understudy", 0o600),
    ("copyright", "usr/share/doc/understudy/copyright", 0o644),
    ("lintian-overrides", "usr/share/lintian/overrides/understudy", 0o644),
];

/// Builds the binary and the package.
pub fn build() -> Result<()> {
    prerequisites::for_building()?;
    let package = build_from_binary(&cargo::build_release()?)?;
    eprintln!("xtask: install it with: apt install {}", package.display());
    Ok(())
}

/// Returns the path of the package.
pub fn build_from_binary(binary: &Path) -> Result<PathBuf> {
    let target = cargo::target_dir().join("package");
    let root = target.join("root");
    if root.exists() {
        fs::remove_dir_all(&root).with_context(|| format!("cannot remove {}", root.display()))?;
    }
    let program = root.join("usr/bin/understudy");
    parent_of(&program)?;
    cargo::checked(Command::new("strip").args(["--remove-section=.comment", "-o"]).arg(&program).arg(binary))?;
    for (file, path, mode) in FILES {
        let from = cargo::workspace_root().join("crates/xtask/package").join(file);
        let content = fs::read(&from).with_context(|| format!("cannot read {}", from.display()))?;
        write(&root.join(path), &content, mode)?;
    }
    let settings = FILES.iter().filter(|(_, path, _)| path.starts_with("etc/"));
    let conffiles: String = settings.map(|(_, path, _)| format!("/{path}\n")).collect();
    write(&root.join("DEBIAN/conffiles"), conffiles.as_bytes(), 0o644)?;
    let changes = root.join("usr/share/doc/understudy/changelog");
    write(&changes, changelog(&text(Command::new("date").arg("-R"))?).as_bytes(), 0o644)?;
    for (shell, path) in [
        ("bash", "usr/share/bash-completion/completions/understudy"),
        ("zsh", "usr/share/zsh/vendor-completions/_understudy"),
        ("fish", "usr/share/fish/vendor_completions.d/understudy.fish"),
    ] {
        write(&root.join(path), &output(Command::new(&program).args(["completion", shell]))?, 0o644)?;
    }
    let pages = root.join("usr/share/man/man1");
    fs::create_dir_all(&pages).context("cannot make the directory of the man pages")?;
    cargo::checked(Command::new(&program).arg("man").arg(&pages))?;
    cargo::checked(Command::new("gzip").args(["-9", "-n", "-r"]).arg(&pages).arg(&changes))?;
    // The modes must not depend on the umask of the build.
    cargo::checked(Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(root.join("usr")))?;
    cargo::checked(Command::new("find").arg(&root).args(["-type", "d", "-exec", "chmod", "00755", "{}", "+"]))?;
    let sums =
        output(Command::new("find").args(["usr", "-type", "f", "-exec", "md5sum", "{}", "+"]).current_dir(&root))?;
    write(&root.join("DEBIAN/md5sums"), &sums, 0o644)?;
    let architecture = text(Command::new("dpkg").arg("--print-architecture"))?;
    let libc = text(Command::new("dpkg-query").args(["--show", "--showformat", "${Version}", "libc6"]))?;
    write(&root.join("DEBIAN/control"), control(&architecture, &libc).as_bytes(), 0o644)?;
    let package = target.join(format!("understudy_{VERSION}_{architecture}.deb"));
    let mut pack = Command::new("dpkg-deb");
    // Debian does not allow zstd, and higher levels of xz take long.
    pack.args(["--root-owner-group", "-Zxz", "-z1", "--build"]).arg(&root).arg(&package);
    cargo::checked(pack.stdout(std::io::stderr()))?;
    Ok(package)
}

/// `libc` is the version of the package that the binary was linked with.
fn control(architecture: &str, libc: &str) -> String {
    let libc = libc.split('-').next().unwrap_or(libc);
    format!(
        "Package: understudy\n\
         Version: {VERSION}\n\
         Architecture: {architecture}\n\
         Maintainer: {MAINTAINER}\n\
         Depends: adduser, ca-certificates, libc6 (>= {libc}), libgcc-s1, libstdc++6\n\
         Section: database\n\
         Priority: optional\n\
         Description: replicated, transactional key-value database with automatic failover\n \
         One node writes a write-ahead log, the others receive it and answer reads.\n \
         When the primary fails, the cluster promotes the best standby.\n"
    )
}

/// Every package needs a changelog. `date` is in the format of RFC 5322.
fn changelog(date: &str) -> String {
    format!("understudy ({VERSION}) unstable; urgency=medium\n\n  * Version {VERSION}.\n\n -- {MAINTAINER}  {date}\n")
}

fn parent_of(path: &Path) -> Result<()> {
    let dir = path.parent().context("a file in a directory")?;
    fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))
}

fn write(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    parent_of(path)?;
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
        .with_context(|| format!("cannot change {}", path.display()))
}

/// The single line that a command prints.
fn text(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8(output(command)?)?.trim().to_owned())
}

fn output(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    anyhow::ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_package_needs_the_c_library_that_it_was_linked_with() {
        let control = control("amd64", "2.36-9+deb12u13");
        assert!(control.contains("\nArchitecture: amd64\n") && control.contains("libc6 (>= 2.36),"), "{control}");
        assert!(control.contains("\n One node") && control.ends_with("standby.\n"), "{control}");
    }
}
