//! Clones of a node's machine, and disks that go back to a snapshot.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Options, WAIT_MAX};
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::{View, member};
use understudy_api::v1::MemberStatus;

/// Two nodes with data and a witness, so that the only standby has every acknowledged commit. Returns the primary and the
/// standby, too.
async fn pair_with_witness() -> Result<(Scenario, String, String)> {
    let scenario = Scenario::start_with(&Options::default().node("n3", &["--witness"])).await?;
    let primary = scenario.cluster.wait_settled().await?;
    let standby = scenario.cluster.with_data().into_iter().find(|name| *name != primary).context("a standby")?;
    Ok((scenario, primary, standby))
}

/// The snapshot of a running machine. Its clients have written more since.
async fn take_live_snapshot(scenario: &mut Scenario, name: &str) -> Result<()> {
    scenario.cluster.freeze(name)?;
    scenario.cluster.take_snapshot(name)?;
    scenario.cluster.thaw(name)?;
    scenario.cluster.wait_settled().await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn clones_are_refused_and_a_failover_loses_nothing() -> Result<()> {
    // INV-ONE-PROCESS.
    let (mut scenario, primary, standby) = pair_with_witness().await?;
    let mut clones = Vec::new();
    for name in [&primary, &standby] {
        take_live_snapshot(&mut scenario, name).await?;
    }
    let primary = scenario.cluster.wait_settled().await?;
    let timeline = scenario.cluster.view().await.timeline();
    for name in scenario.cluster.with_data() {
        clones.push(scenario.cluster.start_clone(&name)?);
    }
    for clone in &clones {
        scenario.cluster.wait_for_log_file(&clone.log, "another process runs as member").await?;
    }
    let both_are_named = |view: &View| {
        let named = |member: &&MemberStatus| member.handicaps.iter().any(|handicap| handicap.name == "duplicated");
        (view.answer("n3")?.members.iter().filter(named).count() == 2).then_some(())
    };
    scenario.cluster.wait_for("status to name the cloned members", WAIT_MAX, both_are_named).await?;
    ensure!(scenario.cluster.view().await.timeline() == timeline, "a clone has caused an election");

    scenario.cluster.kill9(&primary)?;
    scenario.workload.wait_timeline_after(timeline, WAIT_MAX).await?;
    scenario.cluster.start_node(&primary)?;
    scenario.cluster.wait_settled().await?;
    ensure!(!scenario.cluster.log(&primary).contains("gone back"), "a clone has taken the place of {primary}");
    clones.into_iter().try_for_each(|clone| scenario.cluster.kill_clone(clone))?;
    scenario.verdict().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_standby_is_not_promoted_and_comes_back_with_the_primary() -> Result<()> {
    // INV-NO-REVERT. Only the witness knows that the standby has acknowledged more than it has now.
    let (mut scenario, _, standby) = pair_with_witness().await?;
    take_live_snapshot(&mut scenario, &standby).await?;
    let primary = scenario.primary().await?;
    let snapshot_is_old = scenario.cluster.client(&primary, WAIT_MAX).replication().await?.end_lsn;
    let witness_knows = |view: &View| {
        let seen = member(view.answer("n3")?, &standby)?;
        (seen.apply_lsn >= snapshot_is_old).then_some(())
    };
    scenario.cluster.wait_for("the witness to hear of the standby", WAIT_MAX, witness_knows).await?;
    let other = scenario.cluster.with_data().into_iter().find(|name| *name != standby).context("two nodes")?;
    scenario.cluster.kill9(&other)?;
    scenario.cluster.kill9(&standby)?;
    scenario.cluster.revert(&standby)?;
    scenario.cluster.start_node(&standby)?;
    scenario.cluster.exclude(&other);
    let log = scenario.cluster.launch(&standby).log.clone();
    scenario.cluster.wait_for_log_file(&log, &format!("it waits for {other},")).await?;
    ensure!(scenario.cluster.view().await.writable_primary().is_none(), "the reverted node was promoted");

    scenario.cluster.start_node(&other)?;
    scenario.cluster.wait_settled().await?;
    // It counts again: the next failover needs its vote and its data.
    let (primary, timeline) = (scenario.primary().await?, scenario.cluster.view().await.timeline());
    scenario.cluster.kill9(&primary)?;
    scenario.workload.wait_timeline_after(timeline, WAIT_MAX).await?;
    scenario.cluster.start_node(&primary)?;
    scenario.verdict().await.map(drop)
}
