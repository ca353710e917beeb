//! A sole voter whose commits wait for its spare. The simulation has this under faults.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::node_client::{NodeClient, put_request, random_request_id};
use cluster_tests::view::View;
use cluster_tests::wait;
use understudy_api::v1::Consistency;
use understudy_backup::repository::lifecycle::EndReason;
use understudy_backup::repository::{Encryption, Repository};
use understudy_rules::lifecycle::SuccessorKind;
use understudy_types::SystemId;

use super::members::{at, refused_at};
use super::non_voters::{put, two_machines, wait_for_key};
use crate::backup::archive::Archive;
use crate::backup::recovery::understudy;

const RELEASE: [&str; 3] = ["config", "set", "synchronous_standby_names="];

/// The primary a, whose commits wait for b.
async fn synchronous(mode: &str) -> Result<Cluster> {
    let cluster = two_machines().await?;
    let settings = [("synchronous_standby_names", "a, b"), ("sync_mode", mode)];
    let done = cluster.client("a", WAIT_MAX).set_settings(&settings).await?;
    assert_eq!(done.warning, "");
    cluster.wait_rejoined("b", WAIT_MAX).await?;
    Ok(cluster)
}

async fn ensure_commits_wait(cluster: &Cluster, primary: &str) -> Result<()> {
    let says_so = |view: &View| {
        let why = &view.answer(primary)?.not_writable_reason;
        why.contains("config set synchronous_standby_names=''").then_some(())
    };
    cluster.wait_for("commits to wait", WAIT_MAX, says_so).await?;

    let client = cluster.client(primary, Duration::from_millis(500));
    let commit = client.commit(put_request(random_request_id(), b"waiting", b"1")).await;
    ensure!(commit.is_err(), "a commit was acknowledged without the spare");
    Ok(())
}

/// Writes keys until a commit fails. Returns those that were acknowledged.
async fn write_until_failure(client: NodeClient, writer: usize) -> Vec<String> {
    let mut acknowledged = Vec::new();
    loop {
        let key = format!("load/{writer}/{}", acknowledged.len());
        if client.commit(put_request(random_request_id(), key.as_bytes(), b"1")).await.is_err() {
            return acknowledged;
        }
        acknowledged.push(key);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_under_load_loses_no_acknowledged_commit() -> Result<()> {
    let mut cluster = synchronous("required").await?;
    at(&cluster, &["slot", "create", "own", "--prefix", "k/"]).await?;
    let writers = (0..8).map(|writer| tokio::spawn(write_until_failure(cluster.client("a", WAIT_MAX), writer)));
    let writers = Vec::from_iter(writers);
    wait_for_key(&cluster, "a", "load/0/50", Consistency::Linearizable).await?;

    // An asynchronous spare would now miss commits.
    cluster.freeze("b")?;
    let is_waiting = |view: &View| (view.answer("a")?.waiting_commits >= 8).then_some(());
    cluster.wait_for("all writers to wait", WAIT_MAX, is_waiting).await?;
    cluster.thaw("b")?;
    wait_for_key(&cluster, "a", "load/0/100", Consistency::Linearizable).await?;
    cluster.kill9("a")?;
    cluster.exclude("a");

    let said = understudy(&["promote", "--replace", "--endpoints", cluster.address("b"), "--timeout=60s"]).await?;
    ensure!(said.contains("'a, b' with sync_mode=required; unless a has changed that alone"), "{said}");
    ensure!(said.contains("to release them, run: understudy config set synchronous_standby_names=''"), "{said}");
    ensure!(!said.contains("inert"), "the slot goes on: {said}");
    ensure_commits_wait(&cluster, "b").await?;
    wait_for_key(&cluster, "b", "load/0/0", Consistency::Linearizable).await?;
    let client = cluster.client("b", WAIT_MAX);
    for writer in writers {
        for key in writer.await? {
            ensure!(client.get(key.as_bytes(), Consistency::Linearizable).await?.value.is_some(), "{key} is lost");
        }
    }

    at(&cluster, &RELEASE).await?;
    put(&cluster, "b", "after").await?;
    cluster.kill9("b")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_alone_turns_the_waiting_off_also_after_a_restart() -> Result<()> {
    let mut cluster = synchronous("required").await?;
    put(&cluster, "a", "before").await?;
    refused_at(&cluster, &["stop", "b"], "commits would wait").await?;
    cluster.kill9("b")?;
    cluster.exclude("b");
    ensure_commits_wait(&cluster, "a").await?;

    cluster.kill9("a")?;
    cluster.start_node("a")?;
    ensure_commits_wait(&cluster, "a").await?;
    wait_for_key(&cluster, "a", "before", Consistency::Linearizable).await?;

    let client = cluster.client("a", WAIT_MAX);
    let held = tokio::spawn(async move { client.commit(put_request(random_request_id(), b"held", b"1")).await });
    cluster
        .wait_for("a waiting commit", WAIT_MAX, |view| (view.answer("a")?.waiting_commits > 0).then_some(()))
        .await?;
    at(&cluster, &RELEASE).await?;
    held.await??;

    ensure_a_restore_gets_an_archived_end(&mut cluster).await?;
    cluster.kill9_all()
}

/// The spare b is down at first. A restore has only the archive, so its claim is answered in full when b has returned.
async fn ensure_a_restore_gets_an_archived_end(cluster: &mut Cluster) -> Result<()> {
    let archive = Archive::begin(cluster).await?;
    archive.wait_complete(cluster).await?;
    at(cluster, &["config", "set", "synchronous_standby_names=b", "archive_timeout=0"]).await?;
    ensure_commits_wait(cluster, "a").await?;

    let old = cluster.client("a", WAIT_MAX).status().await?.system_id.parse()?;
    let repository = Repository::open(&archive.url(), old, Encryption::default())?;
    let claimant = SystemId::new(1);
    repository.note_successor(claimant, SuccessorKind::Replaces).await?;
    wait::eventually("the answer", async || {
        ensure!(repository.lifecycle().await?.answered.contains(&claimant));
        Ok(())
    })
    .await?;

    cluster.start_node("b")?;
    wait::eventually("an archived end", async || {
        let ended = repository.end_of(EndReason::Claim(claimant)).await?.context("no end is recorded")?;
        ensure!(!ended.is_partial, "{ended:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn mode_preferred_goes_on_without_the_spare_and_says_so() -> Result<()> {
    let mut cluster = synchronous("preferred").await?;
    cluster.kill9("b")?;
    put(&cluster, "a", "alone").await?;

    let client = cluster.client("a", WAIT_MAX);
    wait::eventually("doctor to report it", async || {
        let findings = client.doctor().await?.findings;
        ensure!(findings.iter().any(|it| it.problem.contains("commits wait for no standby")), "{findings:?}");
        Ok(())
    })
    .await?;

    cluster.start_node("b")?;
    cluster.wait_rejoined("b", WAIT_MAX).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_need_both_disks_throughout_a_swap_and_the_change_of_a_vote() -> Result<()> {
    let cluster = synchronous("required").await?;
    let before = at(&cluster, &["events"]).await?.matches("commits wait for no standby").count();

    at(&cluster, &["switchover", "--to", "b"]).await?;
    put(&cluster, "b", "swapped").await?;
    at(&cluster, &["members", "set-vote", "a", "yes"]).await?;
    let said = at(&cluster, &["members", "set-vote", "a", "no"]).await?;
    ensure!(said.contains("commits still wait for a"), "{said}");
    cluster.wait_rejoined("a", WAIT_MAX).await?;

    let events = at(&cluster, &["events"]).await?;
    ensure!(events.matches("commits wait for no standby").count() == before, "{events}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listed_spare_is_replaced_and_removed() -> Result<()> {
    let mut cluster = synchronous("required").await?;
    refused_at(&cluster, &["members", "remove", "b"], "commits would wait for the spare b").await?;

    cluster.kill9("b")?;
    cluster.empty("b")?;
    cluster.start_node("b")?;
    at(&cluster, &["members", "replace", "b"]).await?;
    put(&cluster, "a", "replaced").await?;
    wait_for_key(&cluster, "b", "replaced", Consistency::Eventual).await?;

    cluster.kill9("b")?;
    cluster.exclude("b");
    wait::eventually("the removal", async || at(&cluster, &["members", "remove", "b"]).await.map(drop)).await?;
    ensure_commits_wait(&cluster, "a").await?;
    at(&cluster, &["config", "set", "sync_mode=preferred"]).await?;
    put(&cluster, "a", "alone").await?;
    cluster.kill9("a")
}
