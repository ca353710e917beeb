//! A server that is reverted to a snapshot of its disk, while its repository keeps what came after the snapshot.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::view::View;

use crate::backup::archive::Archive;
use crate::backup::wal::understudy;

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_server_is_refused_by_its_repository_and_continues_in_a_new_one() -> Result<()> {
    let mut cluster = Cluster::start(&Options { names: vec!["n1".to_owned()], ..Options::default() }).await?;
    let archive = Archive::begin(&cluster).await?;
    let (data, snapshot) = (cluster.data_dir("n1").to_owned(), cluster.dir().join("snapshot"));
    cluster.stop_node("n1").await?;
    ensure!(Command::new("cp").arg("-a").args([&data, &snapshot]).status()?.success());
    cluster.start_node("n1")?;
    cluster.wait_settled().await?;
    understudy(&cluster, &["put", "abandoned", "1"])?;
    understudy(&cluster, &["backup", "create"])?;
    archive.wait_complete(&cluster).await?;
    cluster.kill9("n1")?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&snapshot, &data)?;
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
