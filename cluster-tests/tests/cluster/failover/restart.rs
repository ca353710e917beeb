//! Kills all nodes and restarts only some of them at first. The failover rules decide which node becomes the primary,
//! not the order of the restarts.
//!
//! | restarted first | result |
//! |---|---|
//! | one node of three, even if it is the old primary | there is no majority: the cluster waits |
//! | the old primary and one standby | the cluster continues: the old primary has flushed everything that it acknowledged |
//! | the whole sync list, without the old primary | the cluster continues: these nodes together have every acknowledged commit |
//! | three nodes of five, without the old primary and the only sync standby | the election is blocked, and the reason names the missing node |

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::View;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a test observes a cluster that must not accept writes: several times `primary_timeout`.
const WATCH: Duration = Duration::from_secs(4);

/// Checks for [`WATCH`] that no node accepts writes.
async fn stays_read_only(cluster: &Cluster) -> Result<()> {
    let begin = Instant::now();
    while begin.elapsed() < WATCH {
        let view = cluster.view().await;
        ensure!(view.writable_primary().is_none(), "a node accepts writes:\n{view}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Kills all nodes of a settled cluster under load and returns the name of the old primary.
async fn kill_all(scenario: &mut Scenario) -> Result<String> {
    let primary = scenario.cluster.wait_settled().await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    scenario.cluster.kill9_all()?;
    Ok(primary)
}

/// Waits until commits are acknowledged again, restarts the remaining nodes `later`, and checks the history.
async fn recovers(mut scenario: Scenario, later: &[&str]) -> Result<()> {
    let old = scenario.workload.progress().timeline();
    scenario.workload.wait_timeline_after(old, WAIT_MAX).await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    for name in later {
        scenario.cluster.start_node(name)?;
    }
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_waits_even_if_it_was_the_primary() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let primary = kill_all(&mut scenario).await?;
    scenario.cluster.start_node(&primary)?;
    stays_read_only(&scenario.cluster).await?;
    let others: Vec<String> = scenario.cluster.names().into_iter().filter(|name| *name != primary).collect();
    scenario.cluster.start_node(&others[0])?;
    recovers(scenario, &[&others[1]]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_held_back() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let primary = kill_all(&mut scenario).await?;
    let standbys: Vec<String> = scenario.cluster.names().into_iter().filter(|name| *name != primary).collect();
    // The standby starts first but must not become the primary alone.
    scenario.cluster.start_node(&standbys[0])?;
    scenario.cluster.start_node(&primary)?;
    recovers(scenario, &[&standbys[1]]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_most_advanced_node_is_held_back() -> Result<()> {
    // INV-DURABLE: the old primary has the most WAL, but with `ANY 1` of two standbys, both together have every
    // acknowledged commit.
    let mut scenario = Scenario::start().await?;
    let primary = kill_all(&mut scenario).await?;
    let standbys: Vec<String> = scenario.cluster.names().into_iter().filter(|name| *name != primary).collect();
    for standby in &standbys {
        scenario.cluster.start_node(standby)?;
    }
    recovers(scenario, &[&primary]).await
}

/// The node that unblocks the election. The other one restarts last.
enum First {
    Primary,
    SyncStandby,
}

/// Uses five nodes, of which only the primary and the only sync standby are certain to have every acknowledged commit.
async fn blocked_until(first: First) -> Result<()> {
    // INV-DURABLE: three of five nodes are a majority, but none of them may become the primary.
    let names = ["n1", "n2", "n3", "n4", "n5"].map(str::to_owned).to_vec();
    let options = Options { names, listed: Some(1), ..Options::default() }.sync("FIRST 1 (*)", "required");
    let mut scenario = Scenario::start_with(&options).await?;
    let primary = scenario.cluster.wait_settled().await?;
    let others: Vec<String> = scenario.cluster.names().into_iter().filter(|name| *name != primary).collect();
    let (standby, behind) = others.split_first().context("four standbys")?;
    let rule = format!("FIRST 1 ({standby}, {primary}, {})", behind.join(", "));
    let client = scenario.cluster.client(&primary, ANSWER_TIMEOUT);
    client.set_settings(&[("synchronous_standby_names", &rule)]).await?;
    let as_planned = |view: &View| {
        let answer = view.primary()?;
        (answer.primary == primary && answer.sync.as_ref()?.members.iter().eq([standby])).then_some(())
    };
    let what = format!("{standby} to be the one sync standby of {primary}");
    scenario.cluster.wait_for(&what, WAIT_MAX, as_planned).await?;
    let killed = kill_all(&mut scenario).await?;
    ensure!(killed == primary, "there was a failover from {primary} to {killed}");
    for name in behind {
        scenario.cluster.start_node(name)?;
    }
    let text = scenario.cluster.wait_for("the election to be blocked", WAIT_MAX, |view| view.blocked()).await?;
    println!("blocked: {text}");
    ensure!(text.contains(standby), "the reason does not name the missing node: {text}");
    stays_read_only(&scenario.cluster).await?;
    let (first, last) = match first {
        First::Primary => (&primary, standby),
        First::SyncStandby => (standby, &primary),
    };
    scenario.cluster.start_node(first)?;
    recovers(scenario, &[last]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_until_the_sync_standby_returns() -> Result<()> {
    blocked_until(First::SyncStandby).await.context("the old primary returns last")
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_until_the_old_primary_returns() -> Result<()> {
    blocked_until(First::Primary).await.context("the sync standby returns last")
}
