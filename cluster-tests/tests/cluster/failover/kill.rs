//! Kills one node or all nodes with SIGKILL.

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::View;

/// Returns the standby that is the Raft leader, or the other one.
fn standby(view: &View, leads_raft: bool) -> Option<String> {
    let primary = view.primary()?;
    let leader = &primary.raft.as_ref()?.leader;
    let mut standbys = primary.members.iter().map(|member| &member.name).filter(|name| **name != primary.primary);
    standbys.find(|name| (*name == leader) == leads_raft).cloned()
}

/// Kills the primary of a settled cluster, waits until the new primary acknowledges commits, and restarts the killed
/// node.
async fn kill_the_primary(scenario: &mut Scenario) -> Result<()> {
    let primary = scenario.cluster.wait_settled().await?;
    let before = scenario.workload.progress();
    scenario.cluster.kill9(&primary)?;
    let timeline = scenario.workload.wait_timeline_after(before.timeline(), WAIT_MAX).await?;
    let after = scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    let (old, new) = (after.acknowledged[&before.timeline()], after.acknowledged[&timeline]);
    println!("write gap {} ms, timeline {timeline}", new.first.saturating_sub(old.last) / 1_000_000);
    scenario.cluster.start_node(&primary)?;
    scenario.cluster.wait_rejoined(&primary, WAIT_MAX).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_is_killed() -> Result<()> {
    // INV-DURABLE, INV-LINEAR, INV-ONE-PRIMARY: see the checker.
    let mut scenario = Scenario::start().await?;
    kill_the_primary(&mut scenario).await?;
    let logs: String = scenario.cluster.names().iter().map(|name| scenario.cluster.log(name)).collect();
    ensure!(logs.lines().any(|line| line.contains(" WARN ") && line.contains("a failover has begun")), "{logs}");
    let verdict = scenario.verdict().await?;
    ensure!(verdict.history.timelines.switches().len() >= 2, "no node was promoted");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn three_primaries_are_killed_in_a_row() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    for _ in 0..3 {
        kill_the_primary(&mut scenario).await?;
    }
    let verdict = scenario.verdict().await?;
    ensure!(verdict.history.timelines.switches().len() >= 4, "expected three promotions after the first one");
    Ok(())
}

async fn a_standby_is_killed(leads_raft: bool) -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let names = scenario.cluster.names();
    let settled = |view: &View| {
        view.settled(&names, None)?;
        Some((standby(view, leads_raft)?, view.timeline()))
    };
    let (name, timeline) = scenario.cluster.wait_for("a settled cluster", WAIT_MAX, settled).await?;
    scenario.cluster.kill9(&name)?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    scenario.cluster.start_node(&name)?;
    scenario.cluster.wait_rejoined(&name, WAIT_MAX).await?;
    let verdict = scenario.verdict().await?;
    let latest = verdict.history.timelines.latest();
    ensure!(latest == timeline, "killing a standby caused a failover from timeline {timeline} to {latest}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_standby_that_leads_raft_is_killed() -> Result<()> {
    a_standby_is_killed(true).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_follows_raft_is_killed() -> Result<()> {
    a_standby_is_killed(false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_are_killed_at_once_and_restarted() -> Result<()> {
    // INV-DURABLE, INV-REDO: the nodes recover everything from their disks.
    let mut scenario = Scenario::start().await?;
    for _ in 0..2 {
        scenario.cluster.wait_settled().await?;
        let before = scenario.workload.progress();
        scenario.cluster.kill9_all()?;
        scenario.cluster.start_all()?;
        scenario.workload.wait_timeline_after(before.timeline(), WAIT_MAX).await?;
        scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    }
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_kill_counts_as_a_recent_election() -> Result<()> {
    // A slow machine must cause no election.
    let arguments = ["--primary-timeout", "10s"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::start(&Options { arguments, ..Options::default() }).await?;
    let first = cluster.wait_settled().await?;
    let second = if first == "n1" { "n2" } else { "n1" };
    cluster.client(&first, WAIT_MAX).switchover(second).await?;

    let stopped = cluster.wait_settled().await?;
    cluster.stop_node(&stopped).await?;
    cluster.start_node(&stopped)?;

    let killed = cluster.wait_settled().await?;
    cluster.kill9(&killed)?;
    cluster.start_node(&killed)?;

    let client = cluster.client(&cluster.wait_settled().await?, WAIT_MAX);
    let entries = client.history().await?.entries;
    ensure!(entries.len() == 4, "{entries:?}");
    ensure!(client.status().await?.recent_elections == 1, "{entries:?}");
    cluster.finish().await
}
