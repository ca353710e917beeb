//! `understudy wal receive`: a copy of the WAL that is as new as the cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::process::server_binary;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::backup::wal::understudy;
use crate::replication::seeding::{fill, segments};

const POLL: Duration = Duration::from_millis(100);

fn start(cluster: &Cluster, to: &Path) -> Result<Child> {
    copy_from(&cluster.endpoints().join(","), to)
}

pub fn copy_from(endpoints: &str, to: &Path) -> Result<Child> {
    command(endpoints, to)?.spawn().context("cannot run understudy")
}

fn command(endpoints: &str, to: &Path) -> Result<Command> {
    let mut command = Command::new(server_binary()?);
    command.args(["--endpoints", endpoints, "wal", "receive", "--to"]).arg(to).kill_on_drop(true);
    Ok(command)
}

/// Commits, and waits until the copy contains the commit. Returns its LSN.
async fn commit(cluster: &Cluster, copy: &Path, key: &str) -> Result<u64> {
    let put = understudy(cluster, &["put", key, "value"])?;
    let received = copy.join("received");
    let is_there = || {
        // The directory may not exist yet, or its log may just begin.
        let mut dump = std::process::Command::new(server_binary()?);
        let output = dump.args(["wal", "dump", "--prefix", key]).arg(&received).output()?;
        anyhow::Ok(output.status.success() && !output.stdout.is_empty())
    };
    let waited = async {
        while !is_there()? {
            tokio::time::sleep(POLL).await;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(WAIT_MAX, waited).await.with_context(|| format!("the copy lacks {key}"))??;
    put["position"]["lsn"].as_u64().context("no position")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_the_wal_has_the_latest_commits_after_failovers_and_interruptions() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let system_id = cluster.wait_for("a status", WAIT_MAX, |view| Some(view.latest()?.system_id.clone())).await?;
    let dir = tempfile::tempdir()?;
    let (to, copy) = (dir.path().join("to"), dir.path().join("to").join(&system_id));
    fill(&cluster, "before", 5).await?;
    let mut receiver = start(&cluster, &to)?;
    commit(&cluster, &copy, "one").await?;
    understudy(&cluster, &["backup", "create", "--to", &to.to_string_lossy()])?;
    let error = start(&cluster, &to)?.wait_with_output().await?;
    ensure!(!error.status.success(), "two copies in one directory");

    let primary = cluster.wait_settled().await?;
    cluster.kill9(&primary)?;
    cluster.exclude(&primary);
    fill(&cluster, "failover", 5).await?;
    commit(&cluster, &copy, "two").await?;
    receiver.kill().await?;
    fill(&cluster, "interrupted", 5).await?;
    let _receiver = start(&cluster, &to)?;
    let last = commit(&cluster, &copy, "three").await?;
    for name in cluster.expected() {
        cluster.kill9(&name)?;
    }

    let (from, restored) = (format!("file://{}", to.display()), dir.path().join("restored"));
    let done =
        understudy(&cluster, &["restore", "--copy", "--from", &from, "--data-dir", &restored.to_string_lossy()])?;
    ensure!(done["end"]["lsn"].as_u64() == Some(last), "restored up to {done}, the last commit is at {last}");
    Ok(())
}

/// Waits until `slot list` shows the slot `name` as wanted.
async fn wait_for_slot(cluster: &Cluster, name: &str, wanted: impl Fn(&Value) -> bool) -> Result<()> {
    let is_wanted = |_: &_| {
        let slots = understudy(cluster, &["slot", "list"]).ok()?;
        slots.as_array()?.iter().any(|slot| slot["name"] == name && wanted(slot)).then_some(())
    };
    cluster.wait_for(&format!("slot {name}"), WAIT_MAX, is_wanted).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_with_a_slot_begins_at_it_and_confirms_it_over_a_failover() -> Result<()> {
    let mut cluster = Cluster::start(&Options { segment_size: Some(1 << 20), ..Options::default() }).await?;
    let system_id = cluster.wait_for("a status", WAIT_MAX, |view| Some(view.latest()?.system_id.clone())).await?;
    let (dir, endpoints) = (tempfile::tempdir()?, cluster.endpoints().join(","));
    let (to, copy) = (dir.path().join("to"), dir.path().join("to").join(&system_id));
    understudy(&cluster, &["put", "early", "value"])?;
    understudy(&cluster, &["wal", "switch"])?;
    understudy(&cluster, &["slot", "create", "copy"])?;
    let _receiver = command(&endpoints, &to)?.args(["--slot", "copy"]).spawn()?;
    let confirms = |lsn| move |slot: &Value| slot["active"] == true && slot["confirmed"]["lsn"].as_u64() >= Some(lsn);
    wait_for_slot(&cluster, "copy", confirms(commit(&cluster, &copy, "one").await?)).await?;
    let first = segments(&copy.join("received"))?.into_iter().next().context("no segment")?;
    ensure!(first.ends_with("000000010000000000000002"), "the copy continues with {}", first.display());
    ensure!(!copy.join("wal/00000001/000000010000000000000001.zst").exists(), "the copy begins before the slot");
    understudy(&cluster, &["backup", "create", "--to", &to.to_string_lossy()])?;

    let other_dir = dir.path().join("other");
    let refuses = async |slot: &str, code: i32, expected: &str| {
        let output = command(&endpoints, &other_dir)?.args(["--slot", slot]).output().await?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(code), "{slot}: {}: {errors}", output.status);
        ensure!(errors.contains(expected) && !other_dir.exists(), "{slot}: {errors}");
        Ok(())
    };
    understudy(&cluster, &["slot", "create", "keys", "--logical"])?;
    refuses("copy", 3, "slot copy is in use by").await?;
    refuses("keys", 2, "slot keys is logical").await?;
    refuses("none", 3, "there is no slot none").await?;

    let primary = cluster.wait_settled().await?;
    cluster.kill9(&primary)?;
    cluster.exclude(&primary);
    fill(&cluster, "failover", 3).await?;
    wait_for_slot(&cluster, "copy", confirms(commit(&cluster, &copy, "two").await?)).await?;
    understudy(&cluster, &["config", "set", "idle_replication_slot_timeout=1s"])?;
    wait_for_slot(&cluster, "keys", |slot| slot["wal_status"] == "lost").await?;
    refuses("keys", 1, "slot keys is lost").await?;

    let (from, restored) = (format!("file://{}", to.display()), dir.path().join("restored"));
    let done =
        understudy(&cluster, &["restore", "--copy", "--from", &from, "--data-dir", &restored.to_string_lossy()])?;
    ensure!(done["slots"] == json!(["copy", "keys"]) && done["subscriptions"] == json!([]), "{done}");
    Ok(())
}
