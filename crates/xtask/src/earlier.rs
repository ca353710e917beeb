//! Builds the server of the last release, so that the test of an update runs two versions side by side.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::cargo;

/// The last release.
const COMMIT: &str = "b976c22d2c58ff6cb7123159d3544effe83064f6";

/// The path of the earlier server, which is built once for each target directory. `None` if this clone has no history.
pub fn server() -> Result<Option<PathBuf>> {
    let dir = cargo::target_dir().join("earlier");
    let server = dir.join(COMMIT);
    if server.exists() {
        return Ok(Some(server));
    }
    let source = dir.join("source");
    fs::create_dir_all(&source).with_context(|| format!("cannot create {}", source.display()))?;
    let archive = dir.join("source.tar");
    let mut git = Command::new("git");
    git.args(["archive", "--output"]).arg(&archive).arg(COMMIT).current_dir(cargo::workspace_root());
    if let Err(error) = cargo::checked(&mut git) {
        eprintln!("xtask: the update of a cluster is tested with the present server alone: {error:#}");
        return Ok(None);
    }
    cargo::checked(Command::new("tar").arg("-x").arg("-f").arg(&archive).arg("-C").arg(&source))?;
    // It links the same RocksDB as the workspace. The rest needs no optimization for this test.
    let mut build = cargo::command(["build", "--package", "understudy", "--config", "profile.dev.debug=false"]);
    build.args(["--config", "profile.dev.package.'*'.opt-level=0"]).current_dir(&source);
    build.env("CARGO_TARGET_DIR", dir.join("target")).env("CARGO_PROFILE_DEV_OPT_LEVEL", "0");
    cargo::checked(&mut build)?;
    fs::rename(dir.join("target/debug/understudy"), &server).context("cannot keep the earlier server")?;
    for used in [source, dir.join("target")] {
        fs::remove_dir_all(&used).with_context(|| format!("cannot remove {}", used.display()))?;
    }
    fs::remove_file(&archive).with_context(|| format!("cannot remove {}", archive.display()))?;
    Ok(Some(server))
}
