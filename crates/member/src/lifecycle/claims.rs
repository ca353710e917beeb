//! The running primary reads the claims in its repository, and turns down one that comes from a copied disk (INV-REPLACED).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use understudy_backup::repository::Repository;
use understudy_backup::repository::lifecycle::LifecycleNotes;
use understudy_rules::lifecycle::{Successor, SuccessorKind};
use understudy_types::{NodeId, WatchExt};

use crate::node::NodeHandles;
use crate::tasks::Task;
use crate::view::NodeView;

/// A replacement waits about this long for the answer to its claim. A longer time without a read is a failing task.
const UNREAD_MAX: Duration = Duration::from_secs(12);
/// A member that runs sends many heartbeats in this time.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_secs(2);

/// Returns the notes, once this node has learned from them; `None` if they cannot be read. `read_at` is the end of the
/// last read that succeeded.
pub(super) async fn read(node: &NodeHandles, repository: &Repository, read_at: &mut Instant) -> Option<LifecycleNotes> {
    const CONTEXT: &str = "the primary cannot look for claims, so it would miss a fence";
    let began = Instant::now();
    let mut reading = pin!(repository.lifecycle());
    let outcome = match timeout(UNREAD_MAX, &mut reading).await {
        Ok(outcome) => outcome,
        // A late answer still counts.
        Err(_) => {
            node.problems.set(Task::Claims, format!("{CONTEXT}: {} answers too slowly", repository.url()));
            reading.await
        }
    };
    let lifecycle = match outcome {
        Ok(lifecycle) => lifecycle,
        Err(error) => {
            if read_at.elapsed() >= UNREAD_MAX {
                node.problems.set(Task::Claims, error.problem().context(CONTEXT));
            }
            return None;
        }
    };
    let was_away = std::mem::replace(read_at, Instant::now()).elapsed() >= UNREAD_MAX;
    if began.elapsed() < UNREAD_MAX {
        node.problems.clear(Task::Claims);
    }

    for successor in lifecycle.successors.all() {
        let successor_kind = match is_of_running_member(node, repository, successor, was_away).await {
            true => SuccessorKind::Dismissed,
            false => successor.successor_kind,
        };
        node.mesh.lifecycle.learn([&Successor { successor_kind, ..successor.clone() }]);
    }
    Some(lifecycle)
}

/// Whether `successor` is a new claim of `recover` for a member that runs here. A claim whose content cannot be read fences.
/// So does one whose cluster has begun to run while this node `was_away` from the repository: that cluster has commits too.
async fn is_of_running_member(
    node: &NodeHandles,
    repository: &Repository,
    successor: &Successor,
    was_away: bool,
) -> bool {
    let claimant = successor.system_id;
    if successor.successor_kind != SuccessorKind::Replaces
        || node.mesh.lifecycle.successors().kind_of(claimant).is_some()
    {
        return false;
    }
    let Ok(Some(survivor)) = repository.impatiently(repository.survivor_of(claimant)).await else { return false };
    if survivor != node.me.node_id && !is_heard_again(node, survivor).await {
        return false;
    }
    if was_away
        && repository.impatiently(repository.of_other(claimant).whole_history()).await.is_ok_and(|it| !it.is_empty())
    {
        return false;
    }

    let member = node.view.with(|view| view.cluster.name_of(survivor));
    tracing::warn!(%claimant, %member, "turning down a claim, because it comes from a copy of a member that runs");
    true
}

/// The member may have been stopped a moment ago, so only a new heartbeat counts.
async fn is_heard_again(node: &NodeHandles, member: NodeId) -> bool {
    let mut views = node.view.subscribe();
    let report =
        |view: &NodeView| Some(Arc::clone(&view.nodes.get(&member).filter(|_| view.health.runs(member))?.report));
    let Some(last) = views.with(|view| report(view)) else { return false };
    let next = views.wait_for(|view| report(view).is_some_and(|report| !Arc::ptr_eq(&report, &last)));
    timeout(HEARTBEAT_WAIT_MAX, next).await.is_ok_and(|view| view.is_ok())
}
