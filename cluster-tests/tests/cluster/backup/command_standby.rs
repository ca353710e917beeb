//! A standby that follows what `archive_command` stores, and removes what it has replayed.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::lines::blocks;
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::process::server_binary;
use cluster_tests::view::View;
use tokio::process::Command;
use understudy_api::v1;

use crate::backup::recovery::{elsewhere, understudy};
use crate::manual::languages::page;
use crate::membership::members::at;
use crate::replication::seeding::{fill, segments};

/// Waits until all commits are archived, and returns the end of their last segment.
async fn archive_all(cluster: &Cluster) -> Result<u64> {
    let switched: serde_json::Value = serde_json::from_str(&at(cluster, &["-o", "json", "wal", "switch"]).await?)?;
    let end = switched["position"]["lsn"].as_u64().context("a position")?;
    let is_complete = |view: &View| (view.primary()?.archive.as_ref()?.reached_lsn >= end).then_some(end);
    cluster.wait_for("the archive to be complete", WAIT_MAX, is_complete).await
}

async fn open_next_timeline(cluster: &mut Cluster) -> Result<()> {
    let timeline = cluster.client("n1", WAIT_MAX).status().await?.timeline;
    cluster.kill9("n1")?;
    cluster.start_node("n1")?;
    let is_open = |view: &View| view.primary().filter(|it| it.writable && it.timeline > timeline).map(drop);
    cluster.wait_for("the next timeline", WAIT_MAX, is_open).await
}

fn has_no_segment(archive: &Path) -> bool {
    segments(archive).is_ok_and(|found| found.is_empty())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_an_archive_command_over_timelines_and_is_promoted() -> Result<()> {
    let mut cluster = Cluster::start(&Options { names: vec!["n1".to_owned()], ..Options::default() }).await?;
    let [archive, mount, backups] = ["the archive", "mount", "backups"].map(|name| cluster.dir().join(name));
    std::fs::create_dir(&archive)?;
    let store = format!("archive_command=cp %p '{0}/%f.part' && mv '{0}/%f.part' '{0}/%f'", archive.display());
    at(&cluster, &["config", "set", &store]).await?;
    fill(&cluster, "one", 1).await?;
    let backups = backups.to_str().context("a path")?;
    at(&cluster, &["backup", "create", "--to", backups]).await?;

    let restore = format!("cp {}/%f %p", mount.display());
    let script = blocks(&page("operate/archive.md")?, Some("A standby with restore_command")).concat();
    let path = cluster.dir().join("remove-wal-before");
    std::fs::write(&path, script.replace("/mnt/archive", &mount.display().to_string()))?;
    let clean = format!("sh {} %r", path.display());
    let mut elsewhere =
        elsewhere(&["--standby-of", backups, "--restore-command", &restore, "--archive-cleanup-command", &clean])?;
    elsewhere.start_node("s")?;
    let endpoint = elsewhere.address("s").to_owned();
    let both_fail = |view: &View| {
        let status = view.answer("s")?;
        (!status.recovery.as_ref()?.problem.is_empty() && !status.task_problems.is_empty()).then_some(())
    };
    elsewhere.wait_for("both commands to fail", WAIT_MAX, both_fail).await?;
    for command in ["status", "doctor"] {
        let output = Command::new(server_binary()?).args(["--endpoints", &endpoint, command]).output().await?;
        let text = String::from_utf8(output.stdout)?;
        ensure!(
            text.contains("the restore command failed") && text.contains("archive_cleanup_command has failed"),
            "{text}"
        );
    }
    let error = understudy(&["--endpoints", &endpoint, "promote", "--replace"])
        .await
        .expect_err("commits may be missing")
        .to_string();
    ensure!(error.contains(".history") && error.contains("--allow-data-loss"), "{error}");

    open_next_timeline(&mut cluster).await?;
    fill(&cluster, "two", 4).await?;
    let end = archive_all(&cluster).await?;
    std::os::unix::fs::symlink(&archive, &mount)?;
    let has_cleaned = |view: &View| {
        let status = view.answer("s")?;
        let recovery = status.recovery.as_ref()?;
        let works = recovery.problem.is_empty() && status.task_problems.is_empty();
        (works && recovery.position?.lsn >= end && has_no_segment(&archive)).then_some(())
    };
    elsewhere.wait_for("s to replay and remove all WAL", WAIT_MAX, has_cleaned).await?;

    // A restart needs none of the removed files, and the promotion replays the rest.
    elsewhere.kill9("s")?;
    open_next_timeline(&mut cluster).await?;
    fill(&cluster, "three", 1).await?;
    at(&cluster, &["user", "add", "ann", "--no-password"]).await?;
    archive_all(&cluster).await?;
    elsewhere.start_node("s")?;
    understudy(&["--endpoints", &endpoint, "--timeout", "60s", "promote", "--replace"]).await?;
    let promoted = elsewhere.client("s", WAIT_MAX);
    for key in ["fill-one-0", "fill-two-3", "fill-three-0"] {
        ensure!(promoted.get(key.as_bytes(), v1::Consistency::Linearizable).await?.value.is_some(), "{key} is lost");
    }
    ensure!(understudy(&["--endpoints", &endpoint, "user", "list"]).await?.contains("ann"), "the users are outdated");
    promoted.commit(put_request(random_request_id(), b"new", b"value")).await?;
    elsewhere.finish().await?;
    cluster.finish().await
}
