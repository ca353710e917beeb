//! An operator stops this server, unless writes depend on it.
//!
//! Several servers may get the order at once. Each first marks itself as stopping, and then asks the others whether they are. Of
//! any two, at least one therefore sees the other. Both may refuse, but they never both rely on each other.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_member::lifecycle::last_wal::LeftBehind;
use understudy_member::mesh::bootstrap::identify;
use understudy_member::node::{NodeHandles, StopMode, StopOrder};
use understudy_rules::access::Caller;
use understudy_rules::failover::election::after_failure;
use understudy_rules::failover::tolerance::{Shortage, shortage};
use understudy_types::text::without_credentials;
use understudy_types::{NodeId, WatchExt, run_blocking};

use crate::Admin;
use crate::permit::Permit;
use crate::switchover::missing_majority;

impl Admin {
    pub async fn stop(&self, caller: &Caller, request: v1::StopRequest) -> Result<v1::StopResponse, RpcError> {
        let permit = self.authorizer.authorize_by_last_known(caller, "a stop")?;
        let v1::StopRequest { restart, force, .. } = request;
        let mode = match request.mode() {
            v1::StopMode::Smart => StopMode::Smart,
            v1::StopMode::Fast | v1::StopMode::Unspecified => StopMode::Fast,
            v1::StopMode::Immediate if restart => {
                let why = "a server cannot start again after an immediate stop; choose the mode fast";
                return Err(RpcError::invalid_argument(why));
            }
            v1::StopMode::Immediate => StopMode::Immediate,
        };
        let ordering = async {
            if restart {
                self.check_restart().await?;
            }
            order(&self.node, &permit, StopOrder { mode, restart }, force).await
        };
        permit.audited(format!("mode {mode:?}, restart {restart}, force {force}"), ordering.await)?;

        // In mode smart, the server first waits for this very answer.
        let mut left_behind = self.node.left_behind.subscribe();
        let has_last_wal = self.node.view.with(|view| view.archive.is_some() || view.primary_of.is_some());
        if mode == StopMode::Fast && !restart && has_last_wal {
            self.node.stop.run_until_cancelled(async { drop(left_behind.wait_for(Option::is_some).await) }).await;
        }
        let LeftBehind { unarchived_bytes, unsent } = left_behind.get().unwrap_or_default();
        let view = self.node.view.get();
        Ok(v1::StopResponse {
            name: self.node.config.name.to_string(),
            unarchived_bytes,
            standby_behind: unsent.map_or_else(String::new, |(standby, _)| view.cluster.name_of(standby)),
            unsent_bytes: unsent.map_or(0, |(_, bytes)| bytes),
        })
    }

    /// Fails if the server could not start with its configuration file as it is now.
    async fn check_restart(&self) -> Result<(), RpcError> {
        let server = Arc::clone(&self.server);
        let applied = self.authorizer.applied.get();
        let dialer = self.node.machine.dialer.clone();
        run_blocking(move || server.check_file(&applied.state, dialer.tls())).await.map_err(|errors| {
            let why = format!("the server would not start again or serve clients: {}", without_credentials(&errors));
            RpcError::refused("a restart", &why)
        })
    }
}

/// Tells the server to stop. A restart only interrupts writes, and a cluster of two nodes has no other way to be updated, so
/// it is not checked.
async fn order(node: &NodeHandles, permit: &Permit, order: StopOrder, is_forced: bool) -> Result<(), RpcError> {
    let _marked = node.checking_stop.write().await;
    let is_stopping = node.stop_order.get().is_some_and(|earlier| !earlier.restart);
    if !is_forced && !order.restart && !is_stopping {
        check_not_needed(node, order.mode).await?;
    }
    permit.check_now()?;
    tracing::info!(mode = ?order.mode, restart = order.restart, "an operator stops this server");
    node.stop_order.send_replace(Some(order));
    Ok(())
}

async fn check_not_needed(node: &NodeHandles, mode: StopMode) -> Result<(), RpcError> {
    let view = node.view.get();
    let cluster = &view.cluster;
    let mut running: BTreeSet<NodeId> =
        cluster.present_and_future_voters().chain(cluster.sync_spares()).filter(|id| view.health.runs(*id)).collect();
    let has_other_voters = !cluster.is_non_voter(view.me) && !cluster.has_sole_voter();
    let may_be_needed = has_other_voters || cluster.is_sync_spare(view.me);
    if !may_be_needed || view.waiting_for.is_some() || missing_majority(&view).is_some() {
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
    // A spare can be missed only as a standby. It may be stopped in order to take over from a primary that has just failed.
    let is_missed = |shortage: &Shortage| has_other_voters || matches!(shortage, Shortage::Standbys { .. });
    let why = match shortage(cluster, &view.health, &running).filter(is_missed) {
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
