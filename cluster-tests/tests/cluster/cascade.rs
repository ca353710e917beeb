//! Standbys that stream from other standbys.

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::scenario::{SOME, Scenario, caught_up};
use cluster_tests::view::{View, member};
use understudy_api::v1::MemberState;
use understudy_types::Lsn;

use crate::members::at;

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
