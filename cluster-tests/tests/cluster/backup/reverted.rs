//! A server that is reverted to a snapshot of its disk, while its repository keeps what came after the snapshot.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::view::View;

use crate::backup::archive::Archive;
use crate::backup::fences::one_node;
use crate::backup::wal::understudy;

/// The server is stopped. Its repository has the key `later`, and its data directory does not.
async fn reverted() -> Result<(Cluster, Archive)> {
    let mut cluster = Cluster::start(&one_node()).await?;
    let archive = Archive::begin(&cluster).await?;
    cluster.stop_node("n1").await?;
    cluster.take_snapshot("n1")?;

    cluster.start_node("n1")?;
    cluster.wait_settled().await?;
    understudy(&cluster, &["put", "later", "1"])?;
    understudy(&cluster, &["backup", "create"])?;
    archive.wait_complete(&cluster).await?;
    cluster.kill9("n1")?;
    cluster.revert("n1")?;
    Ok((cluster, archive))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_sole_voter_stops_until_recover_has_replayed_what_came_later() -> Result<()> {
    let (mut cluster, archive) = reverted().await?;
    cluster.start_node("n1")?;
    ensure!(!cluster.wait_exit("n1").await?.success());
    cluster.wait_for_log("n1", "to get the later commits, run: understudy recover").await?;

    // The server remembers what it has found.
    archive.take_away()?;
    cluster.start_node("n1")?;
    ensure!(!cluster.wait_exit("n1").await?.success());
    archive.bring_back()?;

    let dir = cluster.data_dir("n1").display().to_string();
    understudy(&cluster, &["recover", "--data-dir", &dir, "--replace", "--yes"])?;
    cluster.start_node("n1")?;
    cluster.wait_settled().await?;
    assert_eq!(understudy(&cluster, &["get", "later"])?["value"], "1");

    cluster.kill9("n1")?;
    cluster.start_node("n1")?;
    cluster.wait_settled().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_server_that_has_gone_on_is_refused_by_its_repository_and_continues_in_a_new_one() -> Result<()> {
    let (mut cluster, archive) = reverted().await?;
    archive.take_away()?;
    cluster.start_node("n1")?;
    cluster.wait_settled().await?;
    archive.bring_back()?;

    // It has a timeline of its own now, so the repository does not stop it.
    cluster.kill9("n1")?;
    cluster.start_node("n1")?;

    let is_reported = |view: &View| {
        let status = view.primary()?;
        let problems = [&status.archive.as_ref()?.error, &status.task_problems.first()?.problem];
        problems.iter().all(|problem| problem.contains("holds another history")).then_some(())
    };
    cluster.wait_for("the conflict to be reported", WAIT_MAX, is_reported).await?;
    let (url, restored) = (archive.url(), cluster.dir().join("restored").display().to_string());
    for (command, reason) in [
        (&["backup", "create"][..], "holds another history"),
        (&["backup", "expire", "--keep", "1"], "holds another history"),
        (&["backup", "expire", "--keep", "1", "--from", &url], "abandoned history"),
        (&["restore", "--copy", "--from", &url, "--data-dir", &restored], "--timeline 2"),
    ] {
        let refusal = understudy(&cluster, command).err().with_context(|| format!("{command:?} succeeded"))?;
        ensure!(refusal.to_string().contains(reason), "{refusal}");
    }
    understudy(
        &cluster,
        &["restore", "--copy", "--from", &url, "--data-dir", &format!("{restored}-old"), "--timeline", "2"],
    )?;

    let new = cluster.dir().join("new");
    std::fs::create_dir(&new)?;
    let new = format!("file://{}", new.display());
    understudy(&cluster, &["config", "set", &format!("archive_url={new}")])?;
    understudy(&cluster, &["backup", "create"])?;
    let last = understudy(&cluster, &["put", "new", "1"])?["position"]["lsn"].as_u64();
    archive.wait_complete(&cluster).await?;
    let is_well = |view: &View| view.primary()?.task_problems.is_empty().then_some(());
    cluster.wait_for("the problem to end", WAIT_MAX, is_well).await?;
    let done = understudy(&cluster, &["restore", "--copy", "--from", &new, "--data-dir", &restored])?;
    ensure!(done["end"]["lsn"].as_u64() >= last, "restored up to {done}, expected {last:?}");
    cluster.finish().await
}
