//! Standbys that stream from other standbys; see [`understudy_rules::cascade`].

use std::time::Duration;

use tokio::time::Instant;
use understudy_engine::Engine;
use understudy_rules::cascade::relay_of;
use understudy_rules::observation::StreamState;
use understudy_types::{NodeId, WatchExt};

use super::Agent;

/// A relay has failed if it reports that it works, but there is no stream from it for this long.
const CONNECT_MAX: Duration = Duration::from_secs(3);
/// How long a standby streams from the primary after that.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The standby from which this one streams.
#[derive(Clone, Copy)]
pub(super) struct Relay {
    pub node: NodeId,
    /// When it was chosen, or last had an open stream.
    worked_at: Instant,
}

impl Agent {
    /// `None` if this standby should stream from the primary.
    pub(super) fn wanted_relay(&self) -> Option<Relay> {
        let now = Instant::now();
        let report_of = |node| self.table.recent_report(node, self.primary_timeout(), now).map(AsRef::as_ref);
        let node = relay_of(&self.cluster, self.node.me.node_id, report_of)?;
        let has_failed = self.failed_relay.is_some_and(|(failed, at)| failed == node && now < at + RETRY_INTERVAL);
        let hears_primary = report_of(self.cluster.primary()?.node).is_some();
        (!has_failed || !hears_primary).then_some(Relay { node, worked_at: now })
    }

    /// Stops a walreceiver that should stream from another node. A later step starts the next one.
    pub(super) fn update_relay(&mut self) {
        let Some(follower) = self.follower.as_mut().filter(|_| self.busy.is_none()) else { return };
        if let Some(relay) = &mut follower.relay {
            let status = follower.status.get();
            if status.state != StreamState::Startup {
                (relay.worked_at, self.failed_relay) = (Instant::now(), None);
            } else if status.wal_gone.is_some() || relay.worked_at.elapsed() >= CONNECT_MAX {
                self.failed_relay = Some((relay.node, Instant::now()));
            }
        }
        if follower.relay.map(|relay| relay.node) != self.wanted_relay().map(|relay| relay.node) {
            self.stop_following_and_wait();
        }
    }

    /// Lets other standbys stream from this one once its WAL is on the timeline that it follows. This ends with the walreceiver,
    /// before the WAL can be truncated (INV-BYTES).
    pub(super) fn serve_other_standbys(&mut self, engine: &Engine) {
        let Some(follower) = self.follower.as_mut().filter(|follower| !follower.is_serving) else { return };
        let timeline = follower.following.timeline;
        if engine.wal().end().timeline == timeline {
            follower.is_serving = true;
            self.node.upstream.serve(self.cluster.timeline_history().up_to(timeline), None);
        }
    }
}
