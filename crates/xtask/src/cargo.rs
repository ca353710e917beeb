//! Runs cargo and the built binaries, with one shared target directory.
//!
//! RocksDB takes minutes to build. All tasks and all clones of the repository therefore share one target directory:
//! `CARGO_TARGET_DIR`, or else a directory in the user's cache.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, bail};

use crate::{prerequisites, rocksdb};

/// The root of the workspace for which cargo runs this binary. It is determined at run time, because clones share a
/// target directory, and this binary may have been built from another clone.
pub fn workspace_root() -> PathBuf {
    let manifest =
        std::env::var_os("CARGO_MANIFEST_DIR").map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
    manifest.ancestors().nth(2).expect("this crate is two levels below the root").to_path_buf()
}

/// The target directory: `CARGO_TARGET_DIR`, else in the user's cache, else `target` in the workspace.
pub fn target_dir() -> PathBuf {
    target_dir_from(
        std::env::var_os("CARGO_TARGET_DIR").as_deref(),
        std::env::var_os("HOME").as_deref(),
        &workspace_root(),
    )
}

fn target_dir_from(set: Option<&OsStr>, home: Option<&OsStr>, root: &Path) -> PathBuf {
    match (set, home) {
        (Some(dir), _) if !dir.is_empty() => root.join(dir),
        (_, Some(home)) if !home.is_empty() => Path::new(home).join(".cache/understudy/target"),
        (_, _) => root.join("target"),
    }
}

/// The crate `etcd-client` is optional, because its build needs protoc.
pub const ETCD_CLIENT: &str = "--features=cluster-tests/etcd-client";

pub const WORKSPACE_WRAPPER: &str = "RUSTC_WORKSPACE_WRAPPER";

/// The profiles of `Cargo.toml` in which tests run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    Dev,
    Heavy,
}

impl Profile {
    pub fn name(self) -> &'static str {
        match self {
            Self::Dev => "dev",
            Self::Heavy => "heavy",
        }
    }

    /// The name of its directory within a target directory.
    pub fn directory(self) -> &'static str {
        if self == Self::Dev { "debug" } else { self.name() }
    }

    pub fn binary(self, name: &str) -> PathBuf {
        target_dir().join(self.directory()).join(name)
    }

    /// Installs what a build needs. Commands must be made after this, because it chooses their RocksDB.
    pub fn prepare(self) -> Result<()> {
        prerequisites::compilers()?;
        if self == Self::Heavy {
            prerequisites::etcd::protoc()?;
            prerequisites::for_linting()?;
        }
        rocksdb::download_or_compile()
    }

    /// All builds of a profile have the same features, so that they share their dependencies.
    ///
    /// Clippy compiles the workspace for the heavy profile. A run of its own would check all crates and dependencies a second time.
    pub fn configure(self, command: &mut Command) {
        set_test_environment(command);
        if self == Self::Heavy {
            command.arg("--all-features");
            command.env(WORKSPACE_WRAPPER, "clippy-driver").env("CLIPPY_ARGS", "-Dwarnings");
        }
    }

    pub fn cargo(self, action: &str) -> Command {
        let mut cargo = command([action, "--profile", self.name()]);
        self.configure(&mut cargo);
        cargo
    }

    /// The command that builds only these binaries.
    ///
    /// Tests enable more features of some dependencies. So does an example, and naming a small one lets the binaries and the
    /// tests share one build of the dependencies.
    pub fn build_command(self, binaries: &[&str]) -> Command {
        let mut build = self.cargo("build");
        build.args(["--workspace", "--example", "counter"]).args(binaries.iter().flat_map(|name| ["--bin", name]));
        build
    }

    pub fn build(self, binaries: &[&str]) -> Result<()> {
        self.prepare()?;
        checked(&mut self.build_command(binaries))
    }
}

/// The cargo that runs this task, so that one toolchain builds everything.
pub fn path() -> PathBuf {
    std::env::var_os("CARGO").map_or_else(|| "cargo".into(), PathBuf::from)
}

/// Creates a cargo command that runs in the workspace.
pub fn command<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Command {
    let mut command = Command::new(path());
    set_environment(command.args(arguments));
    command
}

fn set_environment(command: &mut Command) {
    command.current_dir(workspace_root()).env("CARGO_TARGET_DIR", target_dir());
    rocksdb::link(command);
}

/// Gives a command of cargo or nextest the environment in which every [`Profile`] is built.
pub fn set_test_environment(command: &mut Command) {
    set_environment(command);
    rocksdb::prefer_download(command);
}

/// Runs cargo in the workspace.
pub fn run<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Result<()> {
    checked(&mut command(arguments))
}

/// Builds the server as users run it, and returns its path.
pub fn build_release() -> Result<PathBuf> {
    prerequisites::for_shipping()?;
    run(["build", "--release", "--locked", "--package", "understudy"])?;
    Ok(target_dir().join("release/understudy"))
}

/// Builds the benchmark with the profile of [`build_release`], and returns its path.
pub fn build_benchmark() -> Result<PathBuf> {
    prerequisites::for_shipping()?;
    run(["build", "--release", "--locked", "--package", "understudy", "--package", "benches"])?;
    Ok(target_dir().join("release/understudy-bench"))
}

/// The command that builds `understudy-sim` for long runs, in a profile of `Cargo.toml`, and the path of that binary.
pub fn simulation_build(profile: &str) -> (Command, PathBuf) {
    let build = command(["build", "--package", "understudy-sim", "--profile", profile]);
    (build, target_dir().join(profile).join("understudy-sim"))
}

/// Runs a command, and returns its standard output. Fails if the command fails.
pub fn output(command: &mut Command) -> Result<String> {
    let text = shown(command);
    let output = command.stderr(Stdio::inherit()).output().with_context(|| format!("cannot run {text}"))?;
    if !output.status.success() {
        bail!("{text} failed: {}", output.status);
    }
    String::from_utf8(output.stdout).with_context(|| format!("the output of {text} is not UTF-8"))
}

/// The single line that a command prints.
pub fn line(command: &mut Command) -> Result<String> {
    Ok(output(command)?.trim().to_owned())
}

/// Prints and runs a command. Fails if the command fails.
pub fn checked(command: &mut Command) -> Result<()> {
    let text = shown(command);
    eprintln!("xtask: {text}");
    let status = command.status().with_context(|| format!("cannot run {text}"))?;
    if !status.success() {
        bail!("{text} failed: {status}");
    }
    Ok(())
}

/// Prints and runs a command, and returns its exit code.
pub fn exit_code_of(command: &mut Command) -> Result<ExitCode> {
    let text = shown(command);
    eprintln!("xtask: {text}");
    let status = command.status().with_context(|| format!("cannot run {text}"))?;
    // A command that was ended by a signal has no exit code and counts as failed.
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

fn shown(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name().unwrap_or(command.get_program());
    let words = std::iter::once(program).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_directory_is_shared_unless_one_is_set() {
        let root = Path::new("/src");
        let of =
            |set: Option<&str>, home: Option<&str>| target_dir_from(set.map(OsStr::new), home.map(OsStr::new), root);
        assert_eq!(of(None, Some("/home/me")), Path::new("/home/me/.cache/understudy/target"));
        assert_eq!(of(Some("/big/target"), Some("/home/me")), Path::new("/big/target"));
        assert_eq!(of(Some("out"), Some("/home/me")), Path::new("/src/out"));
        assert_eq!(of(Some(""), None), Path::new("/src/target"));
    }

    #[test]
    fn a_command_is_printed_as_typed() {
        let mut command = Command::new("/usr/bin/cargo");
        command.args(["build", "--bins"]);
        assert_eq!(shown(&command), "cargo build --bins");
    }

    #[test]
    fn the_workspace_root_contains_the_lock_file() {
        assert!(workspace_root().join("Cargo.lock").is_file());
    }
}
