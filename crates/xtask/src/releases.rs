//! Records a release, and builds the server of the last one for the tests of an upgrade.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};

use crate::cargo::{self, Profile};
use crate::{files, prerequisites, test};

/// The commit of the last release, whose server runs beside this version.
const COMMITS: &str = "released/commits.txt";
const DEV_PROFILE: &str = "\n[profile.dev]\n";
/// Pathspecs of git for the files whose behaviour is recorded.
const PRODUCT: [&str; 11] = [
    "Cargo.lock",
    "crates",
    "proto",
    "clients/python/src",
    "docker/chart",
    ":!crates/sim",
    ":!crates/testkit",
    ":!crates/xtask",
    ":!*/tests/*",
    ":!*tests.rs",
    ":!*.md",
];

/// `cargo xtask record`: adds the interfaces and the stored data of a commit to `released/`. The tests of the checkout do that, so
/// they can record more than the commit's own tests knew.
pub fn record(name: &str) -> Result<()> {
    let root = cargo::workspace_root();
    let commit = cargo::line(&mut git(&["rev-parse", "--verify", "--end-of-options", &format!("{name}^{{commit}}")]))?;
    let data = format!("released/data/{commit:.7}.tar.zst");
    ensure!(!root.join(&data).exists(), "{name} is recorded already; its data must stay as it was stored");

    let changed = cargo::output(git(&["diff", "--name-only", &commit, "--"]).args(PRODUCT))?;
    let added = cargo::output(git(&["ls-files", "--others", "--exclude-standard", "--"]).args(PRODUCT))?;
    ensure!(
        changed.is_empty() && added.is_empty(),
        "the product differs from {name}; record the release in a checkout without these changes:\n{changed}{added}"
    );
    prerequisites::program("age", "--version")?;
    prerequisites::program("zstd", "--version")?;

    let options = test::Options { filters: vec!["released".to_owned()], ..test::Options::default() };
    let code = test::run(&options, &[("UNDERSTUDY_RELEASE", "1")])?;
    ensure!(code == ExitCode::SUCCESS, "this commit breaks an earlier release; mend that first");

    let mut script = Command::new(root.join("released/write-data.sh"));
    cargo::checked(script.arg(options.profile().binary("understudy")).arg(root.join(&data)))?;
    files::write(&root.join(COMMITS), &format!("{commit}\n"), 0o644)?;

    let options = test::Options { filters: vec!["released::data::replay".to_owned()], ..options };
    ensure!(
        test::run(&options, &[("UNDERSTUDY_RELEASE", "1")])? == ExitCode::SUCCESS,
        "cannot record the cluster states"
    );

    eprintln!("xtask: recorded {commit:.7}; add a test for {data}, as docs/internals/contributing.md says, and commit");
    Ok(())
}

/// The commit that is checked out. Fails if a file differs from it.
pub fn unmodified_commit() -> Result<String> {
    let changes = cargo::output(&mut git(&["status", "--porcelain"]))?;
    ensure!(changes.is_empty(), "a release is made from a commit; commit or remove these changes:\n{changes}");
    cargo::line(&mut git(&["rev-parse", "HEAD"]))
}

fn git(arguments: &[&str]) -> Command {
    let mut git = Command::new("git");
    git.args(arguments).current_dir(cargo::workspace_root());
    git
}

/// The server of the last release. It is built once for a target directory and a profile.
pub fn last_server(profile: Profile) -> Result<PathBuf> {
    let commit = files::read(&cargo::workspace_root().join(COMMITS))?;
    let commit = commit.trim();
    let dir = cargo::target_dir().join("earlier").join(profile.name());
    let server = dir.join(commit);
    if server.exists() {
        return Ok(server);
    }

    let source = dir.join("source");
    unpack(commit, &source)?;
    let present = files::read(&cargo::workspace_root().join("Cargo.toml"))?;
    let manifest = source.join("Cargo.toml");
    files::write(&manifest, &adapt_manifest(&files::read(&manifest)?, &present, commit)?, 0o644)?;

    // The shared build directory has most dependencies already. The binary goes elsewhere, so the present one stays.
    let mut build = profile.build_command(&["understudy"]);
    build.env("CARGO_BUILD_BUILD_DIR", cargo::target_dir()).env("CARGO_TARGET_DIR", source.join("target"));
    // A release cannot be corrected for the lints of a later toolchain.
    build.env_remove(cargo::WORKSPACE_WRAPPER);
    cargo::checked(build.env("CARGO_INCREMENTAL", "0").current_dir(&source))?;

    files::copy(&source.join("target").join(profile.directory()).join("understudy"), &server)?;
    files::remove_dir(&source)?;
    Ok(server)
}

fn unpack(commit: &str, dir: &Path) -> Result<()> {
    files::fresh_dir(dir)?;
    let archive = dir.join("source.tar");
    cargo::checked(git(&["archive", commit, "--output"]).arg(&archive))
        .context("this clone lacks a released commit; run `git fetch --unshallow`")?;
    cargo::checked(Command::new("tar").arg("-x").arg("-f").arg(&archive).arg("-C").arg(dir))
}

/// Gives the dependencies of an earlier workspace the present profile, and leaves its own crates unoptimized. The commit
/// becomes part of their version, because cargo would otherwise mistake them for those of another commit.
fn adapt_manifest(earlier: &str, present: &str, commit: &str) -> Result<String> {
    let (earlier, _) = earlier.split_once(DEV_PROFILE).context("the earlier manifest has no dev profile")?;
    let (_, profiles) = present.split_once(DEV_PROFILE).context("Cargo.toml has no dev profile")?;
    let profiles: Vec<&str> = profiles.lines().filter(|line| !line.starts_with("understudy")).collect();

    let version = earlier.lines().find(|line| line.starts_with("version = ")).context("the manifest has no version")?;
    let marked = format!("{}+{commit:.7}\"", version.trim_end_matches('"'));
    Ok(format!("{}{DEV_PROFILE}{}\n", earlier.replacen(version, &marked, 1), profiles.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_workspace_shares_only_its_dependencies() {
        let earlier = "version = \"0.1.0\"\n[profile.dev]\nopt-level = 3\n";
        let present = "version = \"0.2.0\"\n[profile.dev]\ntokio.opt-level = 1\nunderstudy-wal.opt-level = 1\n";

        let adapted = adapt_manifest(earlier, present, "0123456789").unwrap();
        assert_eq!(adapted, "version = \"0.1.0+0123456\"\n[profile.dev]\ntokio.opt-level = 1\n");
    }
}
