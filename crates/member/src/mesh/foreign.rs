//! Heartbeats of a cluster that expects one of its members at the address of this node.
//!
//! A cluster may have grown beyond its initial members. If those lose their data directories, these heartbeats are the only sign
//! that the cluster exists (INV-IDENTITY).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use understudy_rules::state::ClusterState;
use understudy_types::limits::MEMBERS_MAX;
use understudy_types::{SystemId, WatchExt, WatchReceiverExt, address};

use crate::node::NodeHandles;
use crate::tasks::Task;

/// The header of a heartbeat stream with the address that the sender has for the member.
pub(super) const ADDRESS_HEADER: &str = "understudy-target-address";
/// The header with the address of the sender itself.
pub(super) const SENDER_HEADER: &str = "understudy-sender-address";
/// A cluster that has not called for this time is not reported any more.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Who has called. The process never forgets a call, because silence may be a partition.
#[derive(Debug, Clone, Default)]
pub struct ForeignHeartbeats {
    /// The cluster that has called last.
    cluster: watch::Sender<SystemId>,
    /// At most [`MEMBERS_MAX`].
    addresses: Arc<Mutex<BTreeSet<String>>>,
}

impl ForeignHeartbeats {
    pub(super) fn record(&self, cluster: SystemId, sender: &str) {
        if cluster == SystemId::default() {
            return;
        }
        self.cluster.send_replace(cluster);

        let mut addresses = self.addresses.lock();
        if addresses.len() < MEMBERS_MAX {
            addresses.extend(address::parse(sender).map(str::to_owned));
        }
    }

    /// Zero if no cluster has called.
    pub(crate) fn cluster(&self) -> SystemId {
        self.cluster.get()
    }

    /// The peer addresses of the members that have called.
    pub(crate) fn addresses(&self) -> BTreeSet<String> {
        self.addresses.lock().clone()
    }
}

/// Reports a cluster that calls although this node belongs to another one. The node keeps running, because it cannot tell
/// which of the two the operator wants.
pub(crate) async fn report(node: Arc<NodeHandles>) {
    let mut calls = node.mesh.foreign_heartbeats.cluster.subscribe();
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

pub fn is_self_or_ancestor(state: &ClusterState, cluster: SystemId) -> bool {
    cluster == state.system_id || state.ancestors().any(|ancestor| ancestor == cluster)
}
