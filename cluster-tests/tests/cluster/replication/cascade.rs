//! Standbys that stream from other standbys.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::network::{Fault, Network};
use cluster_tests::scenario::{SOME, Scenario, caught_up};
use cluster_tests::view::{View, member};
use understudy_api::v1::MemberState;
use understudy_types::Lsn;

use crate::backup::archive::Archive;
use crate::membership::members::at;
use crate::replication::seeding::fill;

async fn wait_source(cluster: &Cluster, is_relayed: bool) -> Result<()> {
    let streams = |view: &View| {
        let n4 = member(view.primary()?, "n4")?;
        (n4.relayed == is_relayed && n4.state() == MemberState::Streaming).then_some(())
    };
    cluster.wait_for(&format!("n4 to stream (relayed: {is_relayed})"), WAIT_MAX, streams).await
}

/// Waits until n4 has new commits, from its relay or from the primary.
async fn wait_commits(scenario: &Scenario, is_relayed: bool) -> Result<()> {
    let cluster = &scenario.cluster;
    wait_source(cluster, is_relayed).await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    let replication = cluster.client(&scenario.primary().await?, WAIT_MAX).replication().await?;
    ensure!(replication.standbys.iter().any(|standby| standby.name == "n4") != is_relayed, "{replication:?}");
    caught_up(cluster, Lsn::new(replication.safe_lsn)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cascading_standby_outlives_its_relay_and_the_primary_and_can_take_over() -> Result<()> {
    // INV-BYTES: see the audit.
    let names = ["n1", "n2", "n3", "n4"].map(str::to_owned).to_vec();
    let preferred = &["--failover-priority", "2"];
    let options = Options { names, ..Options::default() }.node("n1", preferred).node("n2", preferred);
    let options = options.node("n3", &["--failover-priority", "0"]).node("n4", &["--upstream", "n3"]);
    let mut scenario = Scenario::start_with(&options).await?;
    wait_commits(&scenario, true).await?;
    let status = at(&scenario.cluster, &["status"]).await?;
    ensure!(status.contains("streaming from n3"), "{status}");
    let receivers = scenario.cluster.client(&scenario.primary().await?, WAIT_MAX).replication().await?.receivers;
    let n4 = receivers.iter().find(|receiver| receiver.name == "n4").context("the receiver of n4")?;
    ensure!(n4.sender == "n3" && n4.sender_address == scenario.cluster.peer_address("n3"), "{n4:?}");
    ensure!(n4.start.is_some_and(|start| start.lsn < n4.sender_end_lsn), "{n4:?}");
    ensure!(n4.last_message_ago.is_some() && n4.last_reply_ago.is_some() && n4.problem.is_empty(), "{n4:?}");

    scenario.cluster.freeze("n3")?;
    scenario.cluster.exclude("n3");
    wait_commits(&scenario, false).await?;
    scenario.cluster.kill9("n3")?;
    scenario.cluster.start_node("n3")?;
    wait_commits(&scenario, true).await?;

    let (primary, timeline) = (scenario.cluster.wait_settled().await?, scenario.workload.progress().timeline());
    scenario.cluster.kill9(&primary)?;
    scenario.workload.wait_timeline_after(timeline, WAIT_MAX).await?;
    scenario.cluster.start_node(&primary)?;
    wait_commits(&scenario, true).await?;

    scenario.cluster.wait_settled().await?;
    at(&scenario.cluster, &["switchover", "--to", "n4"]).await?;
    ensure!(scenario.cluster.wait_settled().await? == "n4", "another primary");
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_do_not_count_a_cascading_standby() -> Result<()> {
    let never = &["--failover-priority", "0"];
    let options = Options::default().node("n2", never).node("n3", never).node("n3", &["--upstream", "n2"]);
    let cluster = Cluster::start(&options).await?;
    at(&cluster, &["config", "set", "sync_mode=required", "synchronous_standby_names=n3"]).await?;
    let waits =
        |view: &View| view.primary().filter(|primary| !primary.writable && !primary.sync_problem.is_empty()).map(drop);
    cluster.wait_for("commits to wait", WAIT_MAX, waits).await?;
    ensure!(at(&cluster, &["put", "key", "value", "--timeout", "1s"]).await.is_err(), "it was acknowledged");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_standby_that_is_cut_off_follows_the_archive_and_relays_its_wal() -> Result<()> {
    let nodes = ["n1", "n2", "w", "relay", "leaf"];
    let network = Network::for_test(&nodes)?;
    let never = &["--failover-priority", "0"];
    let options = Options { names: nodes.map(str::to_owned).to_vec(), ..Options::default() }.network(&network);
    let options = options.node("w", &["--witness"]).node("relay", never).node("leaf", never);
    let cluster = Cluster::start(&options.node("leaf", &["--upstream", "relay"])).await?;
    let archive = Archive::begin(&cluster).await?;
    let cut = Fault::isolated("relay", &nodes[..3]).and(Fault::isolated("leaf", &nodes[..3]));
    network.apply(&cut)?;
    fill(&cluster, "cut", 5).await?;
    archive.wait_complete(&cluster).await?;
    let reached = archive.status(&cluster).await?.reached_lsn;
    let has_all = |view: &View| {
        let leaf = member(view.answer("leaf")?, "leaf")?;
        (leaf.apply_lsn >= reached && leaf.receiver.as_ref()?.sender == "relay").then_some(())
    };
    cluster.wait_for("the leaf to have the archived WAL", WAIT_MAX, has_all).await?;
    network.heal(&cut)?;
    cluster.wait_settled().await?;
    let has_read = |name| cluster.log(name).contains("read wal from the archive");
    ensure!(has_read("relay") && !has_read("leaf"), "{}", cluster.log_ends());
    cluster.finish().await
}
