//! The role of a standby: a walreceiver that streams from the primary, or from a relay ([`understudy_rules::cascade`]).

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use understudy_engine::Engine;
use understudy_replication::ReceiverStatus;
use understudy_rules::observation::StreamState;
use understudy_rules::reconcile::Following;
use understudy_rules::state::ClusterState;
use understudy_types::{NodeId, WatchExt};

use super::follow::WalSources;
use crate::agent::upstream::Upstream;

pub(super) struct Standby {
    pub following: Following,
    /// `None` if the WAL comes from the primary itself.
    pub relay: Option<NodeId>,
    /// Other standbys can stream from this one.
    is_serving: bool,
    stop: CancellationToken,
    status: watch::Receiver<ReceiverStatus>,
    task: JoinHandle<()>,
}

impl Standby {
    pub fn start(following: Following, relay: Option<NodeId>, sources: WalSources) -> Self {
        let stop = sources.node.stop.child_token();
        let (sender, status) = watch::channel(ReceiverStatus::default());
        let task = tokio::spawn(sources.receive(stop.clone(), sender));
        Self { following, relay, is_serving: false, stop, status, task }
    }

    /// Returns the task of the walreceiver, which ends soon.
    pub fn stop(self) -> JoinHandle<()> {
        self.stop.cancel();
        self.task
    }

    /// Whether the walreceiver has ended although it was not stopped.
    pub fn has_failed(&self) -> bool {
        self.task.is_finished() && !self.stop.is_cancelled()
    }

    pub fn stream_state(&self) -> StreamState {
        self.status.with(|status| status.state)
    }

    /// Whether the upstream does not have the WAL that comes next.
    pub fn is_wal_gone(&self) -> bool {
        self.status.with(|status| status.wal_gone.is_some())
    }

    /// The time since the last message of a stream from `primary` itself.
    pub fn received_ago(&self, primary: NodeId, now: Instant) -> Option<Duration> {
        let is_direct = self.following.primary == primary && self.relay.is_none();
        let at = self.status.with(|status| status.last_received).filter(|_| is_direct)?;
        Some(now.saturating_duration_since(at))
    }

    /// Lets other standbys stream from this one once its WAL is on the timeline that it follows. This ends with the walreceiver,
    /// before the WAL can be truncated (INV-BYTES).
    pub fn serve_others(&mut self, engine: &Engine, cluster: &ClusterState, upstream: &Upstream) {
        let timeline = self.following.timeline;
        if !self.is_serving && engine.wal().end().timeline == timeline {
            self.is_serving = true;
            upstream.serve(cluster.timeline_history().up_to(timeline), None);
        }
    }
}
