//! `cargo xtask image`: builds the container image of the server from a binary of this machine.
//!
//! The image is the stage `runtime` of `docker/Dockerfile` with the stripped binary, on a Debian base with the same C library
//! as this machine. The base is pulled from a registry, or else built from Debian packages by debootstrap, which needs root.
//! An existing base is reused.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::docker::Docker;
use crate::{cargo, dist, files, prerequisites, rocksdb};

pub const IMAGE: &str = "understudy:dev";
const RUNTIME: &str = "understudy-runtime:dev";
const BUILDER: &str = "understudy-builder:dev";
const MACHINE: &str = "understudy-machine:dev";
/// What the stage `runtime` installs. On a base that has these packages, the build needs no network.
const RUNTIME_PACKAGES: [&str; 3] = ["ca-certificates", "libstdc++6", "tini"];
/// After this time without a result, the registry is considered unavailable.
const PULL_TIMEOUT: Duration = Duration::from_secs(20);

/// Builds the binary, the base and the image.
pub fn build() -> Result<()> {
    let binary = cargo::build_release()?;
    build_from_binary(&Docker::provide()?, &binary)
}

/// Builds the base and the image.
pub fn build_from_binary(docker: &Docker, binary: &Path) -> Result<()> {
    let base = base(docker)?;
    let context = cargo::target_dir().join("image");
    files::fresh_dir(&context)?;
    let mut runtime = docker_build(RUNTIME, &context);
    runtime.arg("--file").arg(cargo::workspace_root().join("docker/Dockerfile"));
    cargo::checked(runtime.args(["--target", "runtime", "--build-arg"]).arg(format!("RUNTIME_BASE={base}")))?;

    dist::strip(binary, &context.join("understudy"))?;
    dist::write_documents(&context.join("doc"))?;
    let dockerfile =
        format!("FROM {RUNTIME}\nCOPY understudy /usr/local/bin/understudy\nCOPY doc /usr/share/doc/understudy\n");
    files::write(&context.join("Dockerfile"), &dockerfile, 0o644)?;
    cargo::checked(&mut docker_build(IMAGE, &context))?;
    eprintln!("xtask: built {IMAGE} on {base}; docker/README.md says how to run it");
    Ok(())
}

/// Uses the classic builder, because Debian does not package the newer one.
fn docker_build(tag: &str, context: &Path) -> Command {
    let mut build = Command::new("docker");
    build.args(["build", "--quiet", "--tag", tag]).arg(context).env("DOCKER_BUILDKIT", "0");
    build.stdout(Stdio::from(std::io::stderr()));
    build
}

/// Like [`build_from_binary`], for a binary of the tests.
pub fn build_for_tests(docker: &Docker, binary: &Path) -> Result<()> {
    build_from_binary(docker, binary)?;
    add_rocksdb(IMAGE, IMAGE)
}

/// Builds a Debian system that systemd starts, for the test of the package.
pub fn build_machine(_: &Docker) -> Result<()> {
    let codename = debian_codename();
    let debian = format!("understudy-systemd:{codename}");
    if !has_image(&debian) {
        make_base(&codename, &debian, "adduser,ca-certificates,libstdc++6,systemd,systemd-sysv")?;
    }
    add_rocksdb(&debian, MACHINE)
}

/// Gives an image the downloaded RocksDB at its path on this machine, where the binaries of the tests look for it.
fn add_rocksdb(base: &str, tag: &str) -> Result<()> {
    rocksdb::check_usable_in_containers()?;
    let context = cargo::target_dir().join("image-rocksdb");
    let root = context.join("root");
    files::fresh_dir(&root)?;
    for library in rocksdb::downloaded_libraries()? {
        cargo::output(Command::new("cp").args(["--parents", "--dereference"]).arg(library).arg(&root))?;
    }

    // The path may lead through a home directory, and the server runs as another user.
    cargo::checked(Command::new("chmod").args(["-R", "go+rX"]).arg(&root))?;
    files::write(&context.join("Dockerfile"), &format!("FROM {base}\nCOPY root /\n"), 0o644)?;
    cargo::checked(&mut docker_build(tag, &context))
}

/// Builds a base for the Dockerfile's stages that compile, which then need no network: Debian, the toolchain of this machine, and
/// the vendored crates. Returns its name.
pub fn builder_base(_: &Docker) -> Result<&'static str> {
    let codename = debian_codename();
    let debian = format!("understudy-compilers:{codename}");
    if !has_image(&debian) {
        make_base(&codename, &debian, "g++,libclang-dev")?;
    }

    let context = cargo::target_dir().join("builder-base");
    files::fresh_dir(&context)?;
    let sysroot = cargo::line(Command::new("rustc").args(["--print", "sysroot"]))?;
    cargo::checked(Command::new("cp").args(["-a", "bin", "lib"]).arg(&context).current_dir(sysroot))?;
    cargo::checked(
        cargo::command(["vendor", "--quiet", "--locked", "--respect-source-config"]).arg(context.join("vendor")),
    )?;

    let config = "source.crates-io.replace-with = 'vendor'\nsource.vendor.directory = '/opt/rust/vendor'\n";
    files::write(&context.join("config.toml"), config, 0o644)?;
    let dockerfile =
        format!("FROM {debian}\nCOPY . /opt/rust\nENV CARGO_HOME=/opt/rust PATH=/opt/rust/bin:/usr/bin:/bin\n");
    files::write(&context.join("Dockerfile"), &dockerfile, 0o644)?;
    cargo::checked(&mut docker_build(BUILDER, &context))?;

    files::remove_dir(&context)?;
    Ok(BUILDER)
}

/// Pulls or builds the base image if necessary. Returns its name.
pub fn base(_: &Docker) -> Result<String> {
    let codename = debian_codename();
    let (pulled, made) = (format!("debian:{codename}-slim"), format!("understudy-debian:{codename}"));
    if has_image(&pulled) || (!has_image(&made) && pull(&pulled)?) {
        return Ok(pulled);
    }
    if !has_image(&made) {
        make_base(&codename, &made, &RUNTIME_PACKAGES.join(","))?;
    }
    Ok(made)
}

/// The Debian release of this machine, because the binary is linked with its C library. On other systems, the release
/// on which Understudy is tested.
fn debian_codename() -> String {
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    codename_in(&release).unwrap_or_else(|| "bookworm".to_owned())
}

fn codename_in(os_release: &str) -> Option<String> {
    let field = |name: &str| {
        let value = os_release.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?;
        Some(value.trim_matches('"').to_owned())
    };
    let plain = |name: &String| !name.is_empty() && name.bytes().all(|b| b.is_ascii_lowercase());
    (field("ID")? == "debian").then(|| field("VERSION_CODENAME")).flatten().filter(plain)
}

fn has_image(name: &str) -> bool {
    let mut inspect = Command::new("docker");
    inspect.args(["image", "inspect", name]).stdout(Stdio::null()).stderr(Stdio::null());
    inspect.status().is_ok_and(|status| status.success())
}

/// Returns whether the image was pulled in time.
fn pull(name: &str) -> Result<bool> {
    eprintln!("xtask: docker pull {name}");
    let mut pull = Command::new("docker");
    let mut pull = pull.args(["pull", "--quiet", name]).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let began = Instant::now();
    while began.elapsed() < PULL_TIMEOUT {
        if let Some(status) = pull.try_wait()? {
            return Ok(status.success());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    pull.kill().context("cannot end docker pull")?;
    pull.wait().context("cannot end docker pull")?;
    Ok(false)
}

/// Builds a minimal Debian system and imports it as an image.
fn make_base(codename: &str, name: &str, packages: &str) -> Result<()> {
    prerequisites::for_debootstrap()?;
    let root = cargo::target_dir().join("image-base");
    files::fresh_dir(&root)?;
    let mut debootstrap = Command::new("debootstrap");
    debootstrap.args(["--variant=minbase", &format!("--include={packages}"), codename]).arg(&root);
    debootstrap.args(mirror()).stdout(Stdio::from(std::io::stderr()));
    cargo::checked(&mut debootstrap)?;
    // These files are only needed to install further packages.
    for unneeded in ["var/cache/apt/archives", "var/lib/apt/lists", "usr/share/doc", "usr/share/man"] {
        files::remove_dir(&root.join(unneeded))?;
    }
    eprintln!("xtask: docker import {name}");
    let mut tar = Command::new("tar").arg("-C").arg(&root).args(["-c", "."]).stdout(Stdio::piped()).spawn()?;
    let packed = tar.stdout.take().context("tar has no output")?;
    let imported = Command::new("docker").args(["import", "-", name]).stdin(packed).stdout(Stdio::null()).status()?;
    ensure!(tar.wait()?.success() && imported.success(), "cannot import the base system as an image");
    files::remove_dir(&root)
}

/// The package mirror of this machine, for debootstrap. `None` means debootstrap's default.
fn mirror() -> Option<String> {
    let asked = Command::new("apt-get")
        .args(["indextargets", "--format", "$(REPO_URI) $(COMPONENT) $(ORIGIN)", "Created-By: Packages"])
        .output();
    mirror_in(&String::from_utf8_lossy(&asked.ok()?.stdout))
}

/// The URI of Debian's main archive, from lines of the form `uri component origin`.
fn mirror_in(targets: &str) -> Option<String> {
    let lines = targets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let is_main = |words: &Vec<&str>| matches!(words[..], [uri, "main", "Debian"] if !uri.contains("security"));
    lines.filter(is_main).map(|words| words[0].to_owned()).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_is_the_debian_release_of_this_machine() {
        let bookworm = "PRETTY_NAME=\"Debian GNU/Linux 12\"\nVERSION_CODENAME=bookworm\nID=debian\n";
        assert_eq!(codename_in(bookworm).as_deref(), Some("bookworm"));
        assert_eq!(codename_in("ID=fedora\nVERSION_CODENAME=x\n"), None);
        assert_eq!(codename_in("ID=debian\nVERSION_CODENAME=\"../x\"\n"), None);
        assert_eq!(codename_in(""), None);
    }

    #[test]
    fn a_local_base_has_the_packages_that_the_dockerfile_installs() {
        let dockerfile = fs::read_to_string(cargo::workspace_root().join("docker/Dockerfile")).expect("there");
        assert!(dockerfile.contains(&format!("AS runtime\nRUN packages=\"{}\"", RUNTIME_PACKAGES.join(" "))));
    }

    #[test]
    fn the_mirror_is_debians_main_archive() {
        let targets = "http://mirror/debian-security/ main Debian\nhttp://mirror/other/ main Other\n\
                       http://mirror/debian/ contrib Debian\nhttp://mirror/debian/ main Debian\n";
        assert_eq!(mirror_in(targets).as_deref(), Some("http://mirror/debian/"));
        assert_eq!(mirror_in(""), None);
    }
}
