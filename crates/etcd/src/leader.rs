//! What etcd calls the leader is the primary here, and not the leader of our Raft.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use understudy_front::starting::Startup;
use understudy_member::view::NodeView;
use understudy_rules::health::assess::Handicap;
use understudy_types::NodeId;

/// A usual failover is shorter, and clients only see it as a pause.
const ABSENCE_MAX: Duration = Duration::from_secs(3);

/// The primary, if this node hears from it and a majority confirms it.
pub(crate) fn leader(view: &NodeView) -> Option<NodeId> {
    let is_confirmed = |primary: &NodeId| view.health.running(*primary).is_some_and(|health| health.report.confirmed);
    view.open_primary().filter(|_| view.waiting_for.is_none()).filter(is_confirmed)
}

/// The primary, if it refuses writes for lack of space. etcd raises the alarm `NOSPACE` in that state.
pub(crate) fn leader_without_space(view: &NodeView) -> Option<NodeId> {
    view.open_primary().filter(|primary| view.health.of(*primary).is_some_and(|health| health.has(Handicap::DiskFull)))
}

/// Clears `has_leader` when there has been none for [`ABSENCE_MAX`], and sets it again as soon as there is one. The startup
/// does not count as an absence. Returns when the node has ended.
pub(crate) async fn follow(
    startup: Arc<Startup>,
    mut views: watch::Receiver<Arc<NodeView>>,
    has_leader: watch::Sender<bool>,
) {
    startup.completed().await;
    while views.wait_for(|view| leader(view).is_none()).await.is_ok() {
        if timeout(ABSENCE_MAX, views.wait_for(|view| leader(view).is_some())).await.is_err() {
            has_leader.send_replace(false);
        }
        if views.wait_for(|view| leader(view).is_some()).await.is_err() {
            return;
        }
        has_leader.send_replace(true);
    }
}
