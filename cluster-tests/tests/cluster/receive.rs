//! `understudy wal receive`: a copy of the WAL that is as new as the cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::process::server_binary;
use tokio::process::{Child, Command};

use crate::seeding::fill;
use crate::wal::understudy;

const POLL: Duration = Duration::from_millis(100);

fn start(cluster: &Cluster, to: &Path) -> Result<Child> {
    copy_from(&cluster.endpoints().join(","), to)
}

pub fn copy_from(endpoints: &str, to: &Path) -> Result<Child> {
    let mut command = Command::new(server_binary()?);
    command.args(["--endpoints", endpoints, "wal", "receive", "--to"]).arg(to).kill_on_drop(true);
    command.spawn().context("cannot run understudy")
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
    let done = understudy(&cluster, &["restore", "--from", &from, "--data-dir", &restored.to_string_lossy()])?;
    ensure!(done["end"]["lsn"].as_u64() == Some(last), "restored up to {done}, the last commit is at {last}");
    Ok(())
}
