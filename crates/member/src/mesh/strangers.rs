//! Beats of a cluster that expects one of its members at the address of this node.
//!
//! A cluster may have grown beyond its initial members. If those lose their data directories, these beats are the only sign
//! that the cluster exists (INV-IDENTITY).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use understudy_backup::repository::lineage::parent_in;
use understudy_rules::state::ClusterState;
use understudy_types::{SystemId, WatchExt, WatchReceiverExt};

use crate::node::NodeHandles;
use crate::tasks::Task;

/// The header of a beat stream with the address that the sender has for the member. Older servers do not send it.
pub(super) const ADDRESS_HEADER: &str = "understudy-target-address";
/// A cluster that has not called for this time is not reported any more.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The cluster that has called last. The process never forgets it, because silence may be a partition.
#[derive(Debug, Clone, Default)]
pub struct Strangers(watch::Sender<SystemId>);

impl Strangers {
    pub(super) fn record(&self, cluster: SystemId) {
        if cluster != SystemId::default() {
            self.0.send_replace(cluster);
        }
    }

    /// Zero if no cluster has called.
    pub(crate) fn cluster(&self) -> SystemId {
        self.0.get()
    }
}

/// Reports a cluster that calls although this node belongs to another one. The node keeps running, because it cannot tell
/// which of the two the operator wants.
pub(crate) async fn report(node: Arc<NodeHandles>) {
    let mut calls = node.mesh.strangers.0.subscribe();
    loop {
        let has_called = timeout(SILENCE_MAX, calls.changed()).await.is_ok();
        let caller = calls.get_and_update();
        if has_called && !is_self_or_ancestor(&node.control.state().get().state, caller) {
            let problem = format!(
                "cluster {caller} expects one of its members at {}, so clients may reach two different clusters",
                node.config.address
            );
            node.problems.set(Task::Identity, problem);
        } else {
            node.problems.clear(Task::Identity);
        }
    }
}

fn is_self_or_ancestor(state: &ClusterState, cluster: SystemId) -> bool {
    let pending = state.election.as_ref().map(|election| &election.reason);
    let mut reasons = state.history.iter().map(|entry| &entry.reason).chain(pending);
    cluster == state.system_id || reasons.any(|reason| parent_in(reason) == Some(cluster))
}
