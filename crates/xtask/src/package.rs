//! `cargo xtask package`: builds a Debian package with the server, a systemd unit, man pages and shell completion.
//!
//! The maintainer scripts, the unit and the default settings are in `crates/xtask/package`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::cargo::{self, line, output};
use crate::dist::{self, VERSION};
use crate::files::{self, write};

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
    let package = build_from_binary(&cargo::build_release()?)?;
    eprintln!("xtask: install it with: apt install {}", package.display());
    Ok(())
}

/// Returns the path of the package.
pub fn build_from_binary(binary: &Path) -> Result<PathBuf> {
    let target = cargo::target_dir().join("package");
    let root = target.join("root");
    files::fresh_dir(&root)?;

    let program = root.join("usr/bin/understudy");
    files::fresh_dir(&root.join("usr/bin"))?;
    dist::strip(binary, &program)?;
    dist::write_documents(&root.join("usr/share/doc/understudy"))?;
    for (file, path, mode) in FILES {
        let content = files::read(&cargo::workspace_root().join("crates/xtask/package").join(file))?;
        write(&root.join(path), &content, mode)?;
    }

    let settings = FILES.iter().filter(|(_, path, _)| path.starts_with("etc/"));
    let conffiles: String = settings.map(|(_, path, _)| format!("/{path}\n")).collect();
    write(&root.join("DEBIAN/conffiles"), &conffiles, 0o644)?;
    let changes = root.join("usr/share/doc/understudy/changelog");
    write(&changes, &changelog(&line(Command::new("date").arg("-R"))?), 0o644)?;

    for (shell, path) in [
        ("bash", "usr/share/bash-completion/completions/understudy"),
        ("zsh", "usr/share/zsh/vendor-completions/_understudy"),
        ("fish", "usr/share/fish/vendor_completions.d/understudy.fish"),
    ] {
        write(&root.join(path), &output(Command::new(&program).args(["completion", shell]))?, 0o644)?;
    }
    let pages = root.join("usr/share/man/man1");
    files::fresh_dir(&pages)?;
    cargo::checked(Command::new(&program).arg("man").arg(&pages))?;
    cargo::checked(Command::new("gzip").args(["-9", "-n", "-r"]).arg(&pages).arg(&changes))?;

    // The modes must not depend on the umask of the build.
    cargo::checked(Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(root.join("usr")))?;
    cargo::checked(Command::new("find").arg(&root).args(["-type", "d", "-exec", "chmod", "00755", "{}", "+"]))?;
    let sums =
        output(Command::new("find").args(["usr", "-type", "f", "-exec", "md5sum", "{}", "+"]).current_dir(&root))?;
    write(&root.join("DEBIAN/md5sums"), &sums, 0o644)?;
    let architecture = line(Command::new("dpkg").arg("--print-architecture"))?;
    let libc = line(Command::new("dpkg-query").args(["--show", "--showformat", "${Version}", "libc6"]))?;
    write(&root.join("DEBIAN/control"), &control(&architecture, &libc), 0o644)?;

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
    let maintainer = maintainer();
    format!(
        "Package: understudy\n\
         Version: {VERSION}\n\
         Architecture: {architecture}\n\
         Maintainer: {maintainer}\n\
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
    let maintainer = maintainer();
    format!("understudy ({VERSION}) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- {maintainer}  {date}\n")
}

/// Whoever builds the package names themselves in Debian's usual variables. The project has no address of its own.
fn maintainer() -> String {
    let name = std::env::var("DEBFULLNAME").unwrap_or_else(|_| "Understudy".to_owned());
    let address = std::env::var("DEBEMAIL").unwrap_or_default();
    if address.contains('<') { address } else { format!("{name} <{address}>") }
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
