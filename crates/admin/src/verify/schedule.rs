//! Scheduled verifications. The time of the last one is in the cluster state, so a failover does not postpone the next.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use understudy_member::node::NodeHandles;
use understudy_rules::members::verification::due_in_ms;
use understudy_types::{WatchExt, WatchReceiverExt, unix_ms};

use super::WAIT_DEFAULT;
use super::run::{Options, Run};

/// A gentle run may take hours, and must not keep the history of that time (INV-NO-COST).
const OPTIONS: Options = Options { wait: WAIT_DEFAULT, is_gentle: true, hold_max: Duration::from_secs(60) };
/// The pause after a run that could not begin or end, unless `verify_interval` is shorter.
const RETRY_MS: u64 = 60_000;

/// Runs until the node stops.
pub async fn run_scheduled_verifications(node: Arc<NodeHandles>) {
    node.stop.run_until_cancelled(follow_schedule(&node)).await;
}

async fn follow_schedule(node: &Arc<NodeHandles>) {
    let mut states = node.control.state();
    loop {
        let applied = states.get_and_update();
        let is_primary = applied.state.primary().is_some_and(|entry| entry.node == node.me.node_id);
        let mut pause_ms = due_in_ms(&applied.state, unix_ms()).filter(|_| is_primary);
        if pause_ms == Some(0) {
            verify(node).await;
            pause_ms = Some(RETRY_MS.min(applied.state.settings.verify_interval_ms));
        }

        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            () = sleep(Duration::from_millis(pause_ms.unwrap_or_default())), if pause_ms.is_some() => {}
        }
    }
}

async fn verify(node: &Arc<NodeHandles>) {
    // This node may not have opened its timeline yet.
    let Ok(run) = Run::begin(node, OPTIONS) else { return };

    let progress = watch::Sender::default();
    let mut states = node.control.state();
    let turned_off = async { states.wait_for(|applied| applied.state.settings.verify_interval_ms == 0).await.is_ok() };
    let outcome = tokio::select! {
        outcome = run.finish(&progress) => outcome,
        _ = turned_off => return,
    };
    if let Err(error) = outcome {
        tracing::info!(%error, keys = progress.get().keys, "the scheduled verification was interrupted, and begins again later");
    }
}
