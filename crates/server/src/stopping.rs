//! How a server stops.
//!
//! ```text
//! a signal, or Cluster.Stop
//!   -> a primary hands its role over
//!   -> mode smart: the client port takes no new requests, and the open ones end
//!   -> a primary without a successor sends its last commits to its standbys, and archives them unless it restarts
//!   -> archive_command and on_role_change end, while the node is still a standby
//!   -> a Raft leader transfers its leadership
//!   -> the etcd port takes no new requests, and the open ones end
//!   -> the node stops, then the other ports
//! ```
//!
//! An order in mode immediate ends the process at once, also if it arrives during these steps.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use understudy_admin::tasks::hand_over;
use understudy_member::lifecycle::last_wal;
use understudy_member::node::{NodeHandles, StopMode, StopOrder};
use understudy_telemetry::log;
use understudy_types::WatchExt;

use crate::exit;
use crate::grpc::{ClientPorts, Health};
use crate::hooks::Hooks;

/// How long the transfer of Raft leadership may take, in round trips. Without it, the others elect a leader a few seconds later.
const TRANSFER_ROUND_TRIPS: u32 = 4;
/// The answer only has to reach the socket, so distance does not matter.
const ANSWER_TIME: Duration = Duration::from_millis(50);
/// How long the open requests of the etcd port may keep the node running.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// Waits for `signal` or an order of an operator, prepares the node, and then cancels `stop`.
pub(crate) async fn stop_in_order(
    node: Arc<NodeHandles>,
    health: Health,
    clients: ClientPorts,
    hooks: Option<Hooks>,
    signal: CancellationToken,
    stop: CancellationToken,
) {
    let mut orders = node.stop_order.subscribe();
    let order = tokio::select! {
        () = signal.cancelled() => None,
        Ok(order) = orders.wait_for(Option::is_some) => *order,
        // The node has ended by itself.
        () = stop.cancelled() => return,
    };
    let mode = order.map_or(StopMode::Fast, |order: StopOrder| order.mode);
    if order.is_none() {
        node.stop_order.send_replace(Some(StopOrder { mode, restart: false }));
    }
    tracing::info!(?mode, "stopping");
    let is_immediate = |order: &Option<StopOrder>| order.is_some_and(|order| order.mode == StopMode::Immediate);
    let immediate = async { orders.wait_for(is_immediate).await.map(drop) };
    tokio::select! {
        biased;
        Ok(()) = immediate => {
            // The answer reaches the operator first.
            tokio::time::sleep(ANSWER_TIME).await;
            end_at_once();
        }
        () = prepare(&node, mode, health, clients, hooks, signal) => stop.cancel(),
    }
}

async fn prepare(
    node: &Arc<NodeHandles>,
    mode: StopMode,
    health: Health,
    clients: ClientPorts,
    hooks: Option<Hooks>,
    signal: CancellationToken,
) {
    let mut orders = node.stop_order.subscribe();
    let given_up = hand_over(node, None).await;
    if mode == StopMode::Smart {
        health.stopping().await;
        clients.all.stop.cancel();
        tokio::select! {
            () = clients.all.ended.cancelled() => {}
            // A second order or a signal ends the wait.
            () = signal.cancelled() => {}
            Ok(()) = orders.changed() => {}
        }
    }
    let restarts = node.stop_order.get().is_some_and(|order| order.restart);
    node.left_behind.send_replace(Some(last_wal::hand_out(node, restarts).await));
    node.archiver.stop.cancel();
    node.archiver.ended.cancelled().await;
    // Another node may have failed meanwhile.
    hand_over(node, given_up).await;
    if let Some(hooks) = hooks {
        hooks.end().await;
    }
    let transfer_max = node.machine.dialer.round_trip_max() * TRANSFER_ROUND_TRIPS;
    if timeout(transfer_max, node.control.give_up_leadership()).await.is_err() {
        tracing::warn!("stopping without transferring raft leadership, because it takes too long");
    }

    // etcd's clients repeat no write, so they must have left before the data closes. The native port stays open, because
    // `understudy stop` takes its end for that of the node.
    clients.etcd.stop.cancel();
    timeout(DRAIN_MAX, clients.etcd.ended.cancelled()).await.ok();
}

/// Ends the process without cleaning up, as a crash does, but successfully, so that service managers do not start it again.
fn end_at_once() -> ! {
    log::flush();
    exit::without_handlers(0)
}
