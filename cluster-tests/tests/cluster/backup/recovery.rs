//! Servers with the data of a cluster to which they do not belong: a standby that follows an archive, and a paused restore.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{NodeClient, put_request, random_request_id};
use cluster_tests::process::server_binary;
use cluster_tests::view::View;
use tokio::process::Command;
use understudy_api::v1;

use crate::backup::archive::{Archive, block_backups};
use crate::replication::seeding::fill;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the command line and returns its standard output, or an error with its standard error.
pub async fn understudy(arguments: &[&str]) -> Result<String> {
    let output = Command::new(server_binary()?).args(arguments).output().await.context("cannot run understudy")?;
    let error = String::from_utf8(output.stderr)?;
    ensure!(output.status.success(), "{error}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Another place: the server s, started with `flags` instead of the initial cluster, and t, which joins it.
pub fn elsewhere(flags: &[&str]) -> Result<Cluster> {
    let names = ["s", "t"].map(str::to_owned).to_vec();
    // Without a segment size: it comes from the archive.
    let options = Options { names, joining: vec!["t".to_owned()], segment_size: None, ..Options::default() };
    let mut cluster = Cluster::prepare(&options)?;
    let arguments = &mut cluster.launch_mut("s").arguments;
    let at = arguments.iter().position(|argument| argument == "--initial-cluster").context("the initial cluster")?;
    arguments.splice(at..at + 2, flags.iter().map(|flag| (*flag).to_owned()));
    Ok(cluster)
}

fn recovery(view: &View) -> Option<&v1::RecoveryStatus> {
    view.answer("s")?.recovery.as_ref()
}

async fn wait_position(elsewhere: &Cluster, lsn: u64) -> Result<()> {
    let has_it = |view: &View| (recovery(view)?.position?.lsn >= lsn).then_some(());
    elsewhere.wait_for("s to have the data", WAIT_MAX, has_it).await
}

async fn has(client: &NodeClient, key: &str) -> Result<bool> {
    Ok(client.get(key.as_bytes(), v1::Consistency::Eventual).await?.value.is_some())
}

async fn ensure_read_only(client: &NodeClient) -> Result<()> {
    let commit = client.commit(put_request(random_request_id(), b"new", b"value")).await.map(drop);
    let read = client.get(b"new", v1::Consistency::Linearizable).await.map(drop);
    for answer in [commit, read] {
        let refusal = answer.expect_err("the server is no primary").message().to_owned();
        ensure!(refusal.contains("run: understudy promote"), "{refusal}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_an_archive_and_becomes_a_cluster_when_the_old_one_is_lost() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let obstacle = block_backups(&cluster, &cluster.dir().join("archive")).await?;
    let archive = Archive::set_up(&cluster).await?;
    let mut elsewhere = elsewhere(&["--standby-of", &archive.url()])?;
    fill(&cluster, "zero", 1).await?;
    archive.wait_complete(&cluster).await?;
    elsewhere.start_node("s")?;
    elsewhere.wait_for_log("s", "contains no backup").await?;

    fill(&cluster, "one", 5).await?;
    std::fs::remove_file(obstacle)?;
    understudy(&["--endpoints", &cluster.endpoints().join(","), "backup", "create"]).await?;
    let primary = cluster.wait_settled().await?;
    cluster.kill9(&primary)?;
    cluster.exclude(&primary);
    fill(&cluster, "two", 5).await?;
    archive.wait_complete(&cluster).await?;
    let reached = archive.status(&cluster).await?.reached_lsn;
    wait_position(&elsewhere, reached).await?;
    let standby = elsewhere.client("s", ANSWER_TIMEOUT);
    for key in ["fill-one-0", "fill-two-4"] {
        ensure!(has(&standby, key).await?, "the standby lacks {key}: {:?}", standby.status().await?.recovery);
    }
    ensure_read_only(&standby).await?;
    let endpoint = elsewhere.address("s").to_owned();
    let error = understudy(&["--endpoints", &endpoint, "get", "fill-two-4"]).await.expect_err("no primary").to_string();
    ensure!(error.contains("understudy promote"), "{error}");
    for command in [&["status", "--wait-for", "s"][..], &["restart", "s"], &["restart", "--rolling"]] {
        understudy(&[&["--endpoints", &endpoint][..], command].concat()).await?;
    }
    let found = understudy(&["--endpoints", &endpoint, "doctor"]).await?;
    ensure!(!found.contains("archived") && !found.contains("accepts no writes"), "{found}");

    // It goes on reading while the archive is away, also after a crash, and follows the archive again later.
    archive.take_away()?;
    elsewhere.kill9("s")?;
    elsewhere.start_node("s")?;
    let is_away = |view: &View| recovery(view).filter(|state| state.problem.contains("does not exist")).map(drop);
    elsewhere.wait_for("s to miss the archive", WAIT_MAX, is_away).await?;
    wait_position(&elsewhere, reached).await?;
    ensure!(has(&standby, "fill-two-4").await?, "the standby lacks commits");
    let error = understudy(&["--endpoints", &endpoint, "promote", "--replace"])
        .await
        .expect_err("commits may be missing")
        .to_string();
    ensure!(error.contains("does not exist") && error.contains("--allow-data-loss"), "{error}");
    archive.bring_back()?;
    fill(&cluster, "three", 5).await?;
    archive.wait_complete(&cluster).await?;
    let old_system_id = cluster.wait_for("a status", WAIT_MAX, |view| Some(view.latest()?.system_id.clone())).await?;
    for name in cluster.expected() {
        cluster.kill9(&name)?;
    }

    // The promotion replays what is archived.
    let promoted = understudy(&["--endpoints", &endpoint, "-o", "json", "promote", "--replace"]).await?;
    let promoted: serde_json::Value = serde_json::from_str(&promoted)?;
    ensure!(promoted["old_system_id"] == old_system_id.as_str() && promoted["problem"] == "", "{promoted}");
    ensure!(standby.get(b"fill-three-4", v1::Consistency::Linearizable).await?.value.is_some(), "a commit is lost");
    standby.commit(put_request(random_request_id(), b"new", b"value")).await?;
    elsewhere.start_node("t")?;
    elsewhere.wait_rejoined("t", WAIT_MAX).await?;
    ensure!(has(&elsewhere.client("t", ANSWER_TIMEOUT), "new").await?, "t lacks a commit");

    // The same command starts a member now.
    elsewhere.stop_node("s").await?;
    elsewhere.start_node("s")?;
    elsewhere.wait_settled().await?;
    ensure!(elsewhere.log("s").contains("--standby-of has no effect any more"), "{}", elsewhere.log("s"));
    let error = understudy(&["--endpoints", &endpoint, "promote"]).await.expect_err("it is a member").to_string();
    ensure!(error.contains("member of a cluster"), "{error}");
    elsewhere.finish().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_restore_is_looked_at_and_continued_until_it_is_promoted() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let archive = Archive::begin(&cluster).await?;
    let endpoints = cluster.endpoints().join(",");
    fill(&cluster, "one", 3).await?;
    understudy(&["--endpoints", &endpoints, "backup", "create"]).await?;
    fill(&cluster, "two", 3).await?;
    understudy(&["--endpoints", &endpoints, "restore-point", "good"]).await?;
    fill(&cluster, "three", 3).await?;
    archive.wait_complete(&cluster).await?;

    let mut elsewhere = elsewhere(&[])?;
    let (url, dir) = (archive.url(), elsewhere.data_dir("s").display().to_string());
    let restore = ["restore", "--from", &url, "--data-dir", &dir, "--then", "pause"];
    let to_good = [&restore[..], &["--to-name", "good"]].concat();
    understudy(&to_good).await?;
    let client = elsewhere.client("s", ANSWER_TIMEOUT);
    for (has_three, again) in [(false, &restore[..]), (true, &to_good[..])] {
        elsewhere.start_node("s")?;
        let is_paused = |view: &View| recovery(view).filter(|state| state.paused && state.position.is_some()).map(drop);
        elsewhere.wait_for("s to show the restored data", WAIT_MAX, is_paused).await?;
        ensure!(has(&client, "fill-two-2").await? && has(&client, "fill-three-2").await? == has_three, "other data");
        ensure_read_only(&client).await?;
        let error = understudy(again).await.expect_err("the server uses the directory").to_string();
        ensure!(error.contains("is in use"), "{error}");
        elsewhere.stop_node("s").await?;
        let restored = understudy(again).await;
        match has_three {
            false => drop(restored?),
            true => {
                let error = restored.expect_err("an earlier target").to_string();
                ensure!(error.contains("already contains") && error.contains("empty directory"), "{error}");
            }
        }
    }
    elsewhere.start_node("s")?;
    let endpoint = elsewhere.address("s").to_owned();
    let text = understudy(&["--endpoints", &endpoint, "--timeout", "60s", "promote", "--replace"]).await?;
    ensure!(text.contains("s is the primary of the new cluster") && text.contains("--join"), "{text}");
    client.commit(put_request(random_request_id(), b"new", b"value")).await?;
    elsewhere.finish().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_whose_archive_is_lost_is_promoted_with_the_consent_of_an_operator() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let archive = Archive::begin(&cluster).await?;
    fill(&cluster, "one", 1).await?;
    understudy(&["--endpoints", &cluster.endpoints().join(","), "backup", "create"]).await?;
    archive.wait_complete(&cluster).await?;
    let reached = archive.status(&cluster).await?.reached_lsn;
    let listed = understudy(&["backup", "list", "--from", &archive.url(), "--system-id", "0123456789abcdef"]).await;
    ensure!(listed.as_ref().is_err_and(|error| error.to_string().contains("has nothing of cluster")), "{listed:?}");

    let mut elsewhere = elsewhere(&["--standby-of", &archive.url()])?;
    elsewhere.start_node("s")?;
    wait_position(&elsewhere, reached).await?;
    archive.take_away()?;
    let text =
        understudy(&["--endpoints", elsewhere.address("s"), "promote", "--replace", "--allow-data-loss"]).await?;
    ensure!(text.contains("the archive may contain later commits"), "{text}");
    ensure!(has(&elsewhere.client("s", ANSWER_TIMEOUT), "fill-one-0").await?, "a commit is lost");
    elsewhere.finish().await?;
    cluster.finish().await
}
