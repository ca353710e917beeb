//! Members that never vote: read replicas, and the spare of a single primary. The simulation has them under faults.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::view::{View, member};
use cluster_tests::wait;
use understudy_api::v1::Consistency;

use super::members::{at, refused_at};
use crate::backup::recovery::understudy;

pub(super) fn sole_voter() -> Options {
    Options { names: vec!["a".to_owned()], ..Options::default() }
}

/// The primary a, and its spare b.
pub async fn two_machines() -> Result<Cluster> {
    let mut cluster = Cluster::start(&sole_voter().non_voter("b")).await?;
    cluster.start_node("b")?;
    cluster.wait_settled().await?;
    Ok(cluster)
}

pub async fn put(cluster: &Cluster, primary: &str, key: &str) -> Result<()> {
    let request = put_request(random_request_id(), key.as_bytes(), b"1");
    let client = cluster.client(primary, WAIT_MAX);
    wait::eventually("a commit", async || Ok(client.commit(request.clone()).await.map(drop)?)).await
}

pub async fn wait_for_key(cluster: &Cluster, name: &str, key: &str, consistency: Consistency) -> Result<()> {
    let client = cluster.client(name, WAIT_MAX).forwarded();
    let has_key = async || client.get(key.as_bytes(), consistency).await?.value.map(drop).context("no such key");
    wait::eventually(&format!("{key} on {name}"), has_key).await
}

pub(super) async fn recover(cluster: &mut Cluster, spare: &str) -> Result<()> {
    cluster.stop_node(spare).await?;
    understudy(&["recover", "--data-dir", &cluster.data_dir(spare).display().to_string(), "--replace", "--yes"])
        .await?;
    cluster.start_node(spare)
}

#[tokio::test(flavor = "multi_thread")]
async fn read_replicas_follow_a_failover_and_their_loss_stops_nothing() -> Result<()> {
    let options = Options::default().non_voter("r1").non_voter("r2").non_voter("r3").node("r3", &["--upstream", "r1"]);
    let mut cluster = Cluster::start(&options).await?;
    // The voters need both walsenders.
    at(&cluster, &["config", "set", "max_wal_senders=2"]).await?;
    for name in ["r1", "r2", "r3"] {
        cluster.start_node(name)?;
    }
    at(&cluster, &["status", "--wait-for", "r3", "--timeout", "60s"]).await?;
    let old = cluster.wait_settled().await?;

    let (status, members) = (at(&cluster, &["status"]).await?, at(&cluster, &["members", "list"]).await?);
    ensure!(status.matches("non-voter").count() == 3 && members.matches("never").count() == 3, "{status}{members}");
    refused_at(&cluster, &["switchover", "--to", "r1"], "non-voter").await?;

    cluster.kill9(&old)?;
    let next = cluster.wait_for("a failover", WAIT_MAX, |view| view.writable_primary().filter(|it| *it != old)).await?;
    put(&cluster, &next, "after").await?;
    for name in ["r1", "r2", "r3"] {
        wait_for_key(&cluster, name, "after", Consistency::Linearizable).await?;
        cluster.kill9(name)?;
    }

    // Two of six members run.
    put(&cluster, &next, "alone").await?;
    at(&cluster, &["members", "remove", "r3"]).await?;

    // The setting does not give a member a vote.
    cluster.launch_mut("r1").arguments.retain(|argument| argument != "--non-voter");
    cluster.start_node("r1")?;
    wait_for_key(&cluster, "r1", "alone", Consistency::Linearizable).await?;
    let status = cluster.client(&next, WAIT_MAX).status().await?;
    ensure!(member(&status, "r1").is_some_and(|r1| r1.non_voter && !r1.voter), "{status:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_finds_its_recovered_spare_acknowledges_nothing() -> Result<()> {
    let mut cluster = two_machines().await?;
    at(&cluster, &["config", "set", "sync_mode=async", "max_async_lag=1MiB"]).await?;
    let findings = at(&cluster, &["doctor", "-o", "json"]).await?;
    ensure!(findings.contains("no automatic failover") && findings.contains("only_non_voters"), "{findings}");
    put(&cluster, "a", "early").await?;
    wait_for_key(&cluster, "b", "early", Consistency::Eventual).await?;

    cluster.kill9("a")?;
    recover(&mut cluster, "b").await?;
    put(&cluster, "b", "late").await?;
    wait_for_key(&cluster, "b", "early", Consistency::Linearizable).await?;

    cluster.start_node("a")?;
    let old = cluster.client("a", WAIT_MAX);
    let is_fenced = async || {
        let commit = old.commit(put_request(random_request_id(), b"lost", b"1")).await;
        ensure!(commit.is_err(), "the old primary has acknowledged a commit");
        Ok(old.status().await.ok().filter(|status| !status.fenced.is_empty()))
    };
    wait::until("the old primary to be fenced", is_fenced).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_voter_that_has_gone_back_stays_out_and_names_the_spare() -> Result<()> {
    let mut cluster = two_machines().await?;
    cluster.kill9("a")?;
    cluster.take_snapshot("a")?;
    cluster.start_node("a")?;
    put(&cluster, "a", "late").await?;
    cluster.wait_settled().await?;
    wait_for_key(&cluster, "b", "late", Consistency::Eventual).await?;

    cluster.kill9("a")?;
    cluster.revert("a")?;
    cluster.start_node("a")?;
    let advises = |view: &View| view.answer("a")?.not_writable_reason.contains("on the spare b").then_some(());
    cluster.wait_for("the advice", WAIT_MAX, advises).await?;

    cluster.kill9("a")?;
    recover(&mut cluster, "b").await?;
    wait_for_key(&cluster, "b", "late", Consistency::Linearizable).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_spare_does_not_follow_a_sole_voter_that_has_gone_back_and_on_without_it() -> Result<()> {
    let mut cluster = two_machines().await?;
    cluster.kill9("a")?;
    cluster.take_snapshot("a")?;
    cluster.start_node("a")?;
    put(&cluster, "a", "lost").await?;
    wait_for_key(&cluster, "b", "lost", Consistency::Eventual).await?;

    cluster.kill9("b")?;
    cluster.kill9("a")?;
    cluster.revert("a")?;
    for key in ["first", "second", "third"] {
        cluster.start_node("a")?;
        put(&cluster, "a", key).await?;
        cluster.kill9("a")?;
    }
    cluster.start_node("a")?;
    put(&cluster, "a", "fourth").await?;

    cluster.start_node("b")?;
    cluster.wait_for_log("b", "a has gone back to an earlier state while this node was away").await?;
    put(&cluster, "a", "fifth").await?;

    cluster.kill9("a")?;
    recover(&mut cluster, "b").await?;
    wait_for_key(&cluster, "b", "lost", Consistency::Linearizable).await
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_non_voters_answer_eventual_reads_without_a_primary() -> Result<()> {
    let mut cluster = Cluster::start(&sole_voter().non_voter("b").non_voter("c")).await?;
    at(&cluster, &["config", "set", "sync_mode=async"]).await?;
    put(&cluster, "a", "key").await?;
    for name in ["b", "c"] {
        cluster.start_node(name)?;
        wait_for_key(&cluster, name, "key", Consistency::Eventual).await?;
    }
    cluster.wait_settled().await?;
    refused_at(&cluster, &["members", "remove", "a"], "no other member can be promoted").await?;

    for name in ["b", "c", "a"] {
        cluster.stop_node(name).await?;
    }
    cluster.start_node("b")?;
    cluster.start_node("c")?;
    wait_for_key(&cluster, "b", "key", Consistency::Eventual).await?;
    wait_for_key(&cluster, "c", "key", Consistency::Eventual).await
}
