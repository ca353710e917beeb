//! A sole voter swaps its role with a spare.
//!
//! ```text
//! BeginSwap     the spare joins the voters
//! a switchover  between two voters, like any other
//! EndSwap       the node that is not the primary leaves the voters, and stays as the spare
//! ```
//!
//! One rule finishes a swap and takes it back: a primary that is not switching over ends it. That is the new primary after a
//! success, and otherwise the old one, or whichever node is elected when both run again.

use std::sync::Arc;

use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep, timeout};
use understudy_api::error::RpcError;
use understudy_member::node::NodeHandles;
use understudy_member::view::NodeView;
use understudy_rules::health::observation::StreamState;
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::Command;
use understudy_types::{Generation, NodeId, TimelineId, WatchExt};

use super::{ASKED, CATCH_UP_MAX, SwitchoverResult, check_timeline, exchange_max};
use crate::members::{RETRY_TIMEOUT, check_answers, propose, wait_for_voters};
use crate::permit::Permit;

/// The spare with which a switchover to `requested` swaps roles; `None` for a switchover among voters.
pub(super) fn spare_of(cluster: &ClusterState, requested: Option<NodeId>) -> Result<Option<NodeId>, RpcError> {
    match (requested, cluster.spares()) {
        (Some(node), _) if cluster.is_non_voter(node) => {
            cluster.can_swap_with(node).map_err(|why| RpcError::refused(ASKED, &why.to_string()))?;
            Ok(Some(node))
        }
        (None, Some(spares)) if cluster.has_sole_voter() => {
            let why = format!("the primary is the only voter; to swap its role with a spare, add --to {spares}");
            Err(RpcError::refused(ASKED, &why))
        }
        _ => Ok(None),
    }
}

/// Lets `spare` vote, awaits `switchover`, and returns when one voter is left. This node is the primary of timeline `from`.
pub(super) async fn around(
    node: &NodeHandles,
    permit: &Permit,
    switching_over: MutexGuard<'_, ()>,
    (from, spare): (TimelineId, NodeId),
    switchover: impl Future<Output = Result<SwitchoverResult, RpcError>>,
) -> Result<SwitchoverResult, RpcError> {
    let begun = begin(node, permit, from, spare).await?;
    let outcome = async {
        wait_for_vote(node, begun, from, spare).await?;
        switchover.await
    };
    let outcome = outcome.await;
    drop(switching_over);

    let ended = wait_for_voters(node, begun, |cluster| !cluster.is_swapping).await;
    match (outcome, ended) {
        (Ok(done), Some(view)) => {
            let spare = [done.from, spare].into_iter().find(|node| view.cluster.is_non_voter(*node));
            Ok(SwitchoverResult { spare, ..done })
        }
        (Err(error), Some(_)) => Err(error),
        (outcome, None) => {
            let happened = outcome.map_or_else(|error| error.message, |_| "the election has ended".to_owned());
            Err(RpcError::internal(format!(
                "{happened}; writes need both nodes until the swap has ended, which it does by itself when both run; see \
                 understudy status"
            )))
        }
    }
}

/// From here on writes need the spare, so it must be streaming. It may have been started only a moment ago.
async fn begin(node: &NodeHandles, permit: &Permit, from: TimelineId, spare: NodeId) -> Result<Generation, RpcError> {
    let streams = |view: &Arc<NodeView>| {
        // Without a connection, the last heartbeat may be that of a process that has ended.
        let health = view.health.running(spare).filter(|it| it.is_responsive);
        health.is_some_and(|it| it.is_sound() && it.report.stream_state == StreamState::Streaming)
    };
    if timeout(CATCH_UP_MAX / 2, node.view.subscribe().wait_for(streams)).await.is_err() {
        let view = node.view.get();
        let why = if view.health.runs(spare) { "does not stream".to_owned() } else { view.absence_of(spare) };
        return Err(RpcError::refused(ASKED, &format!("{} {why}; see understudy status", view.cluster.name_of(spare))));
    }
    check_answers(node, spare, ASKED).await?;

    let until = Instant::now() + RETRY_TIMEOUT;
    loop {
        let view = node.view.get();
        check_timeline(&view, ASKED, Some(from))?;
        permit.check(&view.cluster)?;
        let command = Command::BeginSwap { generation: view.cluster.generation, spare };
        if let Some(generation) = propose(node, ASKED, command, until).await? {
            return Ok(generation);
        }
    }
}

async fn wait_for_vote(node: &NodeHandles, begun: Generation, from: TimelineId, spare: NodeId) -> Result<(), RpcError> {
    let is_decided = |view: &Arc<NodeView>| {
        let has_joined = view.cluster.generation >= begun && view.cluster.joining.is_none();
        has_joined || view.cluster.newest_timeline() > from || !view.health.runs(spare)
    };
    timeout(CATCH_UP_MAX, node.view.subscribe().wait_for(is_decided)).await.ok();

    let view = node.view.get();
    check_timeline(&view, ASKED, Some(from))?;
    if view.cluster.generation < begun || view.cluster.joining.is_some() {
        let why = format!("{} has not become a voter", view.cluster.name_of(spare));
        return Err(RpcError::refused(ASKED, &why));
    }
    Ok(())
}

/// Ends each swap that this node finds as the primary, once it is not switching over. Runs until the node stops.
pub async fn end_swaps(node: Arc<NodeHandles>) {
    let is_due =
        |view: &NodeView| view.cluster.must_end_swap() && view.cluster.election.is_none() && view.primary_of.is_some();
    let mut views = node.view.subscribe();
    let ending = async {
        while views.wait_for(|view| is_due(view)).await.is_ok() {
            let _not_switching_over = node.switching_over.lock().await;
            let view = node.view.get();
            if !is_due(&view) {
                continue;
            }

            if let Err(error) = node.control.propose(Command::EndSwap { generation: view.cluster.generation }).await {
                tracing::info!(%error, "cannot end the swap of the roles yet");
                sleep(exchange_max(&view)).await;
            } else {
                let is_newer = |newer: &Arc<NodeView>| newer.cluster.generation > view.cluster.generation;
                drop(views.wait_for(is_newer).await);
            }
        }
    };
    node.stop.run_until_cancelled(ending).await;
}
