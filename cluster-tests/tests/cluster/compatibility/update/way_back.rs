//! An updated cluster goes back to the last release with all that it has stored, as the manual describes it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::process::server_binary;
use cluster_tests::scenario::Scenario;
use cluster_tests::view::View;
use tokio::process::Command;
use understudy_client::Client;
use understudy_types::ClusterVersion;
use understudy_types::data_dir::TRIAL;

use super::{cluster_version, crash};
use crate::backup::archive::Archive;
use crate::membership::members::at;

const PREFIX: &str = "numbered/";

/// The link from which updated servers start.
pub fn installed(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("understudy")
}

pub fn install(cluster: &Cluster, binary: &Path) -> Result<()> {
    let unpacked = cluster.dir().join("understudy.new");
    std::os::unix::fs::symlink(binary, &unpacked)?;
    Ok(std::fs::rename(unpacked, installed(cluster))?)
}

/// Runs a command of the last release.
async fn run(earlier: &Path, cluster: &Cluster, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new(earlier);
    let output = command.args(arguments).env("UNDERSTUDY_ENDPOINTS", cluster.endpoints().join(",")).output().await?;
    ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Writes until a write fails, and counts the keys that were `acknowledged`.
pub async fn write_numbered_keys(writer: &Client, acknowledged: &Cell<u64>) -> Result<()> {
    loop {
        writer.put(format!("{PREFIX}{}", acknowledged.get()), "").await?;
        acknowledged.set(acknowledged.get() + 1);
    }
}

pub async fn check_numbered_keys(cluster: &Cluster, count: u64) -> Result<()> {
    let listed = at(cluster, &["scan", "--prefix", PREFIX, "--keys-only", "--timeout", "60s"]).await?;
    let keys: BTreeSet<&str> = listed.lines().collect();
    let missing = (0..count).find(|number| !keys.contains(format!("{PREFIX}{number}").as_str()));
    ensure!(count > 0, "no key was acknowledged");
    ensure!(missing.is_none(), "key {missing:?} of {count} is lost");
    println!("all {count} acknowledged keys exist");
    Ok(())
}

pub async fn back_up_with(earlier: &Path, cluster: &Cluster) -> Result<Archive> {
    let archive = Archive::set_up(cluster).await?;
    // The checks at the end read all WAL, which short segments would push out.
    at(cluster, &["config", "set", "archive_timeout=1h", "wal_keep_size=1GiB"]).await?;
    run(earlier, cluster, &["backup", "create", "--label", "before"]).await?;
    Ok(archive)
}

/// Backs up and fails over on the new binary, returns to the `earlier` one, and lets that one read everything.
pub async fn go_back(
    scenario: &mut Scenario,
    earlier: &Path,
    archive: &Archive,
    acknowledged: &Cell<u64>,
) -> Result<()> {
    at(&scenario.cluster, &["backup", "create", "--label", "updated"]).await?;
    let primary = scenario.primary().await?;
    crash(scenario, &primary).await?;

    let cluster = &scenario.cluster;
    let trials = || cluster.names().iter().filter(|name| cluster.data_dir(name).join(TRIAL).exists()).count();
    cluster.wait_for("a member to count its trial", 2 * WAIT_MAX, |_| (trials() > 0).then_some(())).await?;
    ensure!(cluster_version(cluster).await? == ClusterVersion::OLDEST, "the way back is closed");

    println!("going back");
    restart_as(cluster, earlier, ClusterVersion::OLDEST).await?;
    ensure!(trials() == 0, "the next trial would not begin at zero");
    let primary = scenario.primary().await?;
    crash(scenario, &primary).await?;

    let cluster = &scenario.cluster;
    check_numbered_keys(cluster, acknowledged.get()).await?;
    run(earlier, cluster, &["verify"]).await?;
    check_restore(cluster, earlier, archive, acknowledged.get()).await
}

pub async fn update_and_finish(cluster: &Cluster) -> Result<()> {
    println!("updating again");
    restart_as(cluster, &server_binary()?, ClusterVersion::NEWEST).await?;
    ensure!(cluster_version(cluster).await? == ClusterVersion::OLDEST, "the way back is closed");

    at(cluster, &["finish-upgrade"]).await?;
    ensure!(cluster_version(cluster).await? == ClusterVersion::NEWEST, "the version has not risen");
    Ok(())
}

/// Installs a `binary` that supports the versions up to `newest`, and restarts the servers one after the other.
async fn restart_as(cluster: &Cluster, binary: &Path, newest: ClusterVersion) -> Result<()> {
    install(cluster, binary)?;
    run(binary, cluster, &["restart", "--rolling", "--timeout", "60s"]).await?;

    let all_run_it =
        |view: &View| view.primary()?.members.iter().all(|member| member.newest_version == newest.get()).then_some(());
    cluster.wait_for("all members to run the binary", WAIT_MAX, all_run_it).await?;
    cluster.wait_settled().await.map(drop)
}

/// The restore needs the backup of the new binary, and WAL that both binaries have archived.
async fn check_restore(cluster: &Cluster, earlier: &Path, archive: &Archive, count: u64) -> Result<()> {
    run(earlier, cluster, &["restore-point", "back"]).await?;
    let end = |view: &View| view.applied().get(&view.writable_primary()?).copied();
    let end = cluster.wait_for("the end of the WAL", WAIT_MAX, end).await?;
    run(earlier, cluster, &["wal", "switch"]).await?;
    let is_archived = |view: &View| (view.primary()?.archive.as_ref()?.reached_lsn >= end.get()).then_some(());
    cluster.wait_for("the restore point in the archive", WAIT_MAX, is_archived).await?;

    let options = Options { names: vec!["restored".to_owned()], binary: Some(earlier.into()), ..Options::default() };
    let mut restored = Cluster::prepare(&options)?;
    let dir = restored.data_dir("restored").to_str().context("a path")?;
    let url = archive.url();
    run(earlier, cluster, &["backup", "verify", "--from", &url]).await?;
    run(earlier, &restored, &["restore", "--from", &url, "--data-dir", dir, "--to-name", "back", "--copy"]).await?;

    restored.start_all()?;
    check_numbered_keys(&restored, count).await?;
    restored.finish().await
}
