//! An operator stops this server, unless writes depend on it.
//!
//! Several servers may get the order at once. Each first marks itself as stopping, and then asks the others whether they are. Of
//! any two, at least one therefore sees the other. Both may refuse, but they never both rely on each other.

use std::collections::BTreeSet;

use futures::future::join_all;
use understudy_api::error::RpcError;
use understudy_rules::election::after_failure;
use understudy_rules::tolerance::shortage;
use understudy_types::{NodeId, WatchExt};

use crate::mesh::bootstrap::identify;
use crate::node::{NodeHandles, StopMode, StopOrder};
use crate::switchover::missing_majority;

/// Tells the server to stop. A restart only interrupts writes, and a cluster of two nodes has no other way to be updated, so
/// it is not checked.
pub async fn order(node: &NodeHandles, order: StopOrder, is_forced: bool) -> Result<(), RpcError> {
    let _marked = node.checking_stop.write().await;
    let is_stopping = node.stop_order.get().is_some_and(|earlier| !earlier.restart);
    if !is_forced && !order.restart && !is_stopping {
        check_not_needed(node, order.mode).await?;
    }
    tracing::info!(?order, "an operator stops this server");
    node.stop_order.send_replace(Some(order));
    Ok(())
}

async fn check_not_needed(node: &NodeHandles, mode: StopMode) -> Result<(), RpcError> {
    let view = node.view.get();
    let cluster = &view.cluster;
    let mut running: BTreeSet<NodeId> = view.health.all_running().map(|(id, _)| id).collect();
    if cluster.members.len() < 2 || view.waiting_for.is_some() || missing_majority(&view).is_some() {
        return Ok(());
    }
    running.remove(&view.me);
    let others = cluster.members.iter().filter(|(id, _)| running.contains(id));
    let asked = others.map(|(id, member)| async move { (*id, identify(&node.machine.dialer, &member.address).await) });
    let mut stopping = Vec::new();
    for (id, answer) in join_all(asked).await {
        if answer.is_none_or(|answer| answer.stopping || NodeId::new(answer.node_id) != id) {
            running.remove(&id);
            stopping.push(format!("{} is stopping or does not answer; ", cluster.name_of(id)));
        }
    }
    let (name, is_crash) = (&node.config.name, mode == StopMode::Immediate && view.primary_of.is_some());
    let why = match shortage(cluster, &view.health, &running) {
        Some(shortage) => format!("{}without {name}, {shortage}", stopping.concat()),
        None if is_crash && (!cluster.settings.automatic_failover || after_failure(cluster, &view.health).is_err()) => {
            format!(
                "{name} does not hand its role over in mode immediate, and no failover would follow (see understudy why)"
            )
        }
        None => return Ok(()),
    };
    Err(RpcError::refused("a stop", &format!("{why}; to stop it nevertheless, add --force")))
}
