//! Converts what the agent knows for its readers: the rules, the other nodes and the services of this node.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use understudy_engine::Engine;
use understudy_rules::disk::hangs;
use understudy_rules::observation::{
    HealthReport, NodeReport, NodeRole, Observations, Observed, PeerReport, Seal, StreamState, WalReport,
};
use understudy_rules::reconcile::NodeState;
use understudy_types::{ClusterVersion, Lsn, NodeId, TimelineId, WatchExt, unix_ms};

use super::Agent;
use super::seeding::Seeding;
use super::table::differ_urgently;
use crate::freshness::boot_ms;
use crate::mesh::BEAT_INTERVAL;
use crate::view::{NodeSeen, NodeView};

/// A node that sends beats, but does not answer the Raft leader for this long, gets no Raft messages.
const DEAF_AFTER: Duration = Duration::from_millis(1_500);

/// A node whose beats arrive again may need this long until it is connected to all others. It must not lose an election for that.
const RECONNECT_TIME: Duration = Duration::from_secs(2);

impl Agent {
    /// Updates the free space and checks whether the disk hangs. Must be called often, because only a short time
    /// between two checks counts ([`understudy_rules::disk::FlushWatch`]).
    pub(super) fn update_disk(&mut self, engine: &Engine) {
        engine.set_space(self.node.space.get());
        let end = engine.wal().end().lsn;
        let flushed = engine.wal().flushed().get();
        self.flush_watch.look(end, flushed, self.now_ms());
    }

    /// Lets a primary keep history for the scans on all nodes. When a node falls silent, its scan can still continue
    /// elsewhere, because the primary keeps the history for the retention time after that.
    pub(super) fn hold_history_for_scans(&self, engine: &Engine) {
        let others = self.table.scans_from(self.primary_timeout(), Instant::now());
        engine.set_history_needed(others.into_iter().chain(engine.held_history()).min());
    }

    fn disk_refuses_wal(&self) -> bool {
        let timeout_ms = self.cluster.settings.primary_timeout_ms;
        hangs(self.flush_watch.stuck_ms(), timeout_ms) || self.node.space.get().refuses_wal
    }

    /// The input of [`understudy_rules::reconcile::reconcile`].
    pub(super) fn node_state(&self, engine: Option<&Engine>) -> NodeState {
        let applied = engine.map_or(Lsn::INVALID, |engine| engine.visible().get().lsn);
        NodeState {
            me: self.node.me.node_id,
            incarnation: self.node.me.incarnation,
            role: self.role(),
            opened: self.opened,
            sealed: self.promises.sealed,
            seal_complete: self.seal_complete,
            heard_seal: self.table.highest_seal(&self.cluster),
            wal_end: engine.map(|engine| engine.wal().end()).unwrap_or_default(),
            applied,
            following: self.follower.as_ref().map(|follower| follower.following),
            damaged: self.promises.damaged,
            damage_epoch: self.promises.damage_epoch,
            fetch_order: self.fetch_order,
            failed_to_open: self.failed_to_open,
            wal_gone: self.wal_gone,
            stays_out: self.stays_out.clone(),
            disk_refuses_wal: self.disk_refuses_wal(),
        }
    }

    fn role(&self) -> NodeRole {
        match () {
            () if self.is_witness => NodeRole::Witness,
            () if self.primary.is_some() => NodeRole::Primary,
            () => NodeRole::Standby,
        }
    }

    pub(super) fn primary_timeout(&self) -> Duration {
        Duration::from_millis(self.cluster.settings.primary_timeout_ms)
    }

    /// The time since the last beat or WAL from the current primary. Without any, the time since the promotion or the
    /// start of the process.
    fn primary_heard_ago(&self, now: Instant) -> Duration {
        let since_phase = now.saturating_duration_since(self.phase_since);
        let Some(entry) = self.cluster.primary() else { return since_phase };
        if entry.node == self.node.me.node_id {
            return if self.primary.is_some() { Duration::ZERO } else { since_phase };
        }
        let beat = self.table.heard(entry.node, now);
        let wal = self
            .follower
            .as_ref()
            .filter(|follower| follower.following.primary == entry.node && follower.relay.is_none())
            .and_then(|follower| follower.status.with(|status| status.last_received))
            .map(|at| now.saturating_duration_since(at));
        [beat, wal].into_iter().flatten().fold(since_phase, Duration::min)
    }

    pub(super) fn stream_state(&self) -> StreamState {
        self.follower.as_ref().map_or(StreamState::Startup, |follower| follower.status.with(|status| status.state))
    }

    fn report(&self, engine: Option<&Engine>, now: Instant) -> NodeReport {
        let primary_node = self.cluster.primary().map(|entry| entry.node);
        let timeline = match (&self.primary, &self.follower) {
            (Some(primary), _) => primary.timeline,
            (None, Some(follower)) => follower.following.timeline,
            (None, None) => TimelineId::NONE,
        };
        let sealed = self.promises.sealed;
        let lost = self.table.lost(self.primary_timeout(), now);
        let wal = engine.map(|engine| WalReport {
            end: engine.wal().end(),
            flush_lsn: engine.wal().flushed().get(),
            apply_lsn: engine.visible().get().lsn,
            safe_lsn: engine.safe().get(),
            needed_from: self.needs_wal_from(),
            scans_from: engine.held_history(),
        });
        NodeReport {
            incarnation: self.node.me.incarnation,
            newest_version: ClusterVersion::NEWEST,
            role: self.role(),
            timeline,
            generation: self.cluster.generation,
            confirmed: self.primary.as_ref().is_none_or(|primary| primary.is_confirmed(self.primary_timeout(), now)),
            no_sync: self.node.tags.with(|tags| tags.no_sync),
            seal: (sealed > TimelineId::NONE).then_some(Seal { timeline: sealed, complete: self.seal_complete }),
            lease_left_ms: self.node.voter_state.get().grants.left_ms(boot_ms(&*self.node.machine.clock)),
            wal: wal.unwrap_or_default(),
            peers: PeerReport {
                hears: self.table.hears(self.primary_timeout(), now),
                primary_heard_ms_ago: u64::try_from(self.primary_heard_ago(now).as_millis()).unwrap_or(u64::MAX),
                primary_refused: primary_node.is_some_and(|node| lost.contains(&node)),
                raft_leader: self.leadership.leader,
                is_deaf: false,
                lost,
            },
            health: HealthReport {
                damaged: self.promises.damaged,
                damage_epoch: self.promises.damage_epoch,
                stays_out: self.stays_out.clone(),
                failed_to_open: self.failed_to_open,
                could_not_fetch: self.could_not_fetch,
                space: self.node.space.get(),
                flush_stuck_ms: self.flush_watch.stuck_ms(),
                without_standbys: self.without_standbys,
            },
            archive: self.archive_report(engine),
            stream_state: self.stream_state(),
            is_relayed: self.follower.as_ref().is_some_and(|follower| follower.relay.is_some()),
            seed: self.seeding.as_ref().map(Seeding::progress),
        }
    }

    /// The input of [`understudy_rules::plan::plan`].
    pub(super) fn observations(&self, engine: Option<&Engine>, leader_since: Instant) -> Observations {
        let now = Instant::now();
        let mut nodes = self.table.observed(|at| self.ms_of(at));
        if now.saturating_duration_since(leader_since) >= DEAF_AFTER {
            for silent in self.node.control.silent_members(DEAF_AFTER) {
                if let Some(seen) = nodes.get_mut(&silent) {
                    seen.report.peers.is_deaf = self.table.heard_for(silent, now) >= DEAF_AFTER;
                }
            }
        }
        let own = Observed {
            heard_at_ms: self.ms_of(now),
            connected: true,
            refused: false,
            report: self.report(engine, now),
        };
        nodes.insert(self.node.me.node_id, own);
        let me = self.node.me.node_id;
        let is_back = |node: &NodeId| *node != me && self.table.heard_for(*node, now) < RECONNECT_TIME;
        // Such a primary would win again, so one election would follow the other.
        let is_running = |node: &NodeId| nodes.get(node).is_some_and(|seen| !seen.refused);
        let is_primary_back = self.cluster.primary().is_some_and(|last| is_back(&last.node) && is_running(&last.node));
        for (node, seen) in &mut nodes {
            seen.report.peers.primary_refused &= !is_primary_back;
            seen.report.peers.lost.retain(|other| !is_back(other));
            if is_back(node) {
                seen.report.peers.hears.insert(me);
            }
        }
        Observations {
            me: self.node.me.node_id,
            leader_since_ms: self.ms_of(leader_since),
            phase_since_ms: self.ms_of(self.phase_since),
            unix_time_ms: unix_ms(),
            nodes,
        }
    }

    /// Publishes the report to the other nodes and to the services: with every beat, and immediately after an urgent
    /// change.
    pub(super) fn publish_report(&mut self, engine: Option<&Engine>) {
        let now = Instant::now();
        let report = self.report(engine, now);
        let urgent = self.published.as_ref().is_none_or(|published| differ_urgently(published, &report));
        let report = Arc::new(report);
        // The services learn at once what other nodes have reported.
        self.publish_view(engine, now, Arc::clone(&report));
        if !urgent && now.saturating_duration_since(self.published_at) < BEAT_INTERVAL {
            return;
        }
        let fetch_order = self.leading.order;
        self.node.outgoing.send_modify(|outgoing| {
            outgoing.report = Some(Arc::clone(&report));
            outgoing.report_seq += 1;
            outgoing.fetch_order = fetch_order;
            // An urgent change does not wait for the next round of beats.
            if urgent {
                outgoing.round += 1;
            }
        });
        self.published = Some(report);
        self.published_at = now;
    }

    fn publish_view(&self, engine: Option<&Engine>, now: Instant, report: Arc<NodeReport>) {
        let mut nodes = self.table.seen(now);
        nodes.insert(self.node.me.node_id, NodeSeen { heard_ms_ago: 0, refused: false, report, problem: None });
        self.node.view.send_replace(Arc::new(NodeView {
            me: self.node.me.node_id,
            cluster: Arc::clone(&self.cluster),
            leadership: self.leadership.clone(),
            // A removed node answers no reads, because its data stays as it is.
            engine: engine.cloned().filter(|_| self.removed.is_none()),
            primary_of: self.primary.as_ref().map(|primary| primary.timeline),
            nodes,
            blocked: self.leading.blocked.clone(),
            archive: self.archiving.status(),
            waiting_for: self.removed.clone(),
            recovery: None,
        }));
    }
}
