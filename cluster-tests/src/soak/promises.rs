//! Checks what operators are told. No fault may be active meanwhile, and no other operator may act.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::time::sleep;
use understudy_api::v1::CommitRequest;
use understudy_testkit::random::noise;
use understudy_types::{Position, TimelineId};

use crate::cluster::{Cluster, WAIT_MAX};
use crate::node_client::{put_request, random_request_id};
use crate::scenario::{Scenario, caught_up};
use crate::wait;

/// Nearly the largest commit that fits into a segment of the tests. At 1 Mbit/s, it takes longer than `wal_sender_timeout`.
const LARGE_BYTES: usize = 1_000_000;
/// The answers of a failed node have reached their clients after this time, also by way of another node.
const LAST_ANSWERS: Duration = Duration::from_secs(1);

/// A switchover to a healthy standby reaches that standby, or is refused before any election. Returns the refusal.
pub async fn switch_over(cluster: &Cluster, primary: &str, to: &str) -> Result<Option<tonic::Status>> {
    let before = cluster.view().await.timeline();
    match cluster.client(primary, WAIT_MAX).switchover(to).await {
        Ok(done) => {
            ensure!(done.to == to, "a switchover to the healthy standby {to} has promoted {}", done.to);
            Ok(None)
        }
        Err(refusal) => {
            let checked = ensure_no_election(cluster, before).await;
            checked.with_context(|| format!("a switchover to the healthy standby {to} has failed: {refusal}"))?;
            Ok(Some(refusal))
        }
    }
}

/// Stops a node in order, and starts it again after writes have resumed. They must be able to resume after its kill.
pub async fn stop_and_start(scenario: &mut Scenario, name: &str, bound: Duration) -> Result<()> {
    let cluster = &mut scenario.cluster;
    cluster.terminate(name)?;
    wait::until(&format!("{name} to stop"), async || Ok((!cluster.is_running(name)).then_some(()))).await?;

    let resumed = writes_resume(scenario, bound).await;
    resumed.with_context(|| format!("writes would resume after a kill of {name}, but not after its orderly stop"))?;
    scenario.cluster.start_node(name)
}

/// Waits for a commit that was not already under way.
pub async fn writes_resume(scenario: &Scenario, bound: Duration) -> Result<()> {
    sleep(LAST_ANSWERS).await;
    if scenario.workload.wait_more(1, 0, bound.saturating_sub(LAST_ANSWERS)).await.is_err() {
        bail!("INV-ALIVE: no write for {bound:?}; status of the nodes:\n{}", scenario.cluster.view().await);
    }
    Ok(())
}

/// A large commit reaches all standbys, and a thin link deposes nobody.
pub async fn replicate_large_commit(cluster: &Cluster, primary: &str) -> Result<()> {
    let before = cluster.view().await.timeline();
    let done = cluster.client(primary, WAIT_MAX).commit(commit_of(LARGE_BYTES)).await;
    let position = done.context("a large commit has failed")?.position.context("a commit without a position")?;

    caught_up(cluster, Position::from(position).lsn).await.context("a large commit does not reach all standbys")?;
    ensure_no_election(cluster, before).await.context("a large commit has deposed the primary")
}

/// A commit of a value that does not compress.
pub(super) fn commit_of(bytes: usize) -> CommitRequest {
    put_request(random_request_id(), b"large", &noise(0, bytes))
}

async fn ensure_no_election(cluster: &Cluster, timeline: TimelineId) -> Result<()> {
    let view = cluster.view().await;
    let is_unchanged = view.timeline() == timeline && view.latest().is_some_and(|latest| latest.election.is_none());
    ensure!(is_unchanged, "there was an election after timeline {timeline}; status of the nodes:\n{view}");
    Ok(())
}
