//! Converts what the agent knows for its readers: the rules, the other nodes and the services of this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use understudy_engine::Engine;
use understudy_rules::failover::reconcile::NodeState;
use understudy_rules::health::assess::{Assessment, raft_silence_ms};
use understudy_rules::health::observation::{
    HealthReport, NodeObservation, NodeReport, NodeRole, Observations, PeerReport, Seal, WalReport,
};
use understudy_rules::health::progress::ProgressWatch;
use understudy_rules::members::seeding::has_healthy_source;
use understudy_rules::resources::disk::hangs;
use understudy_rules::retention::feedback::lowest_hold;
use understudy_rules::retention::{HeardWal, members_need};
use understudy_rules::writes::pace::standby_rate;
use understudy_types::{ClusterVersion, Lsn, NodeId, SyncMode, TimelineId, WatchExt, millis};

use super::Agent;
use super::standby::Standby;
use crate::mesh::freshness::boot_ms;
use crate::view::{NodeSeen, NodeView};

/// Whether the parts of this node do their work.
#[derive(Debug, Default)]
pub(super) struct ProgressWatches {
    flush: ProgressWatch,
    raft: ProgressWatch,
}

impl ProgressWatches {
    /// Must be called often, because only a short time between two checks counts.
    pub fn check(&mut self, engine: Option<&Engine>, raft_applied: u64, nodes: &Assessment, now_ms: u64) {
        if let Some(wal) = engine.map(Engine::wal) {
            self.flush.check(wal.end().lsn.get(), wal.flushed().get().get(), now_ms);
        }
        let furthest = nodes.all_running().map(|(_, health)| health.report.raft_applied).max();
        self.raft.check(furthest.unwrap_or_default(), raft_applied, now_ms);
    }
}

impl Agent {
    /// Lets a primary keep history for the scans on all nodes. When a node ends, its scan can still continue elsewhere,
    /// because the primary keeps the history for the retention time after that.
    pub(super) fn hold_history_for_scans(&self, engine: &Engine) {
        let by_standbys = lowest_hold(&self.cluster, &self.health, engine.horizon().get());
        engine.set_history_needed(engine.held_history(), by_standbys);

        // Any node may be the next primary, and continues the retention times then.
        let primary = self.cluster.primary().and_then(|entry| self.health.running(entry.node));
        let primary = primary.map(|health| &health.report).filter(|report| report.role == NodeRole::Primary);
        let by_primary = primary.and_then(|report| report.wal.scans_from);
        let scans_from = [engine.held_history(), by_standbys, by_primary].into_iter().flatten().min();
        engine.age_history(primary.is_some_and(|report| report.confirmed), scans_from);
    }

    /// INV-RETAIN: a member that is away or behind can stream again.
    pub(super) fn keep_wal_for_members(&self, engine: &Engine) {
        let heard = |node| {
            let (_, report) = self.table.reports().find(|(reporter, _)| *reporter == node)?;
            Some(HeardWal { wal: &report.wal, is_away: !self.health.runs(node) })
        };
        engine.set_members_need(members_need(&self.cluster, self.node.me.node_id, engine.wal().first(), heard));
    }

    pub(super) fn disk_refuses_wal(&self) -> bool {
        let timeout_ms = self.cluster.settings.primary_timeout_ms;
        hangs(self.progress.flush.stuck_ms(), timeout_ms)
            || (self.conditions.space.refuses_wal && !self.follows_full_primary())
    }

    fn follows_full_primary(&self) -> bool {
        let primary = self.cluster.primary().and_then(|entry| self.health.running(entry.node));
        let Some((primary, wal)) = primary.zip(self.storage.engine().map(Engine::wal)) else { return false };
        let lag_bytes = primary.report.wal.end.lsn.saturating_since(wal.end().lsn);
        self.conditions.space.follows_full_primary(&primary.report.health.space, lag_bytes, wal.segment_size())
    }

    /// The input of [`understudy_rules::failover::reconcile::reconcile`].
    pub(super) fn node_state(&self, engine: Option<&Engine>) -> NodeState {
        let applied = engine.map_or(Lsn::INVALID, |engine| engine.visible().get().lsn);
        NodeState {
            me: self.node.me.node_id,
            incarnation: self.node.me.incarnation,
            role: self.node_role(),
            opened: self.attempts.opened,
            sealed: self.fencing.promises.sealed,
            seal_complete: self.fencing.is_seal_complete,
            heard_seal: self.table.highest_seal(&self.cluster),
            wal_end: engine.map(|engine| engine.wal().end()).unwrap_or_default(),
            applied,
            following: self.role.standby().map(|standby| standby.following),
            damaged: self.fencing.promises.damaged,
            damage_epoch: self.fencing.promises.damage_epoch,
            fetch_order: self.orders.fetch,
            failed_to_open: self.attempts.failed_to_open,
            wal_gone: self.repair.is_wal_gone,
            owes_reseed: self.repair.owed_order(&self.cluster, self.node.me.node_id).is_some(),
            can_replace_unreadable: self.can_replace_unreadable(),
            stays_out: self.out_of_service(),
            disk_refuses_wal: self.disk_refuses_wal(),
        }
    }

    fn out_of_service(&self) -> Option<String> {
        self.storage.fault(self.node.tags.with(|tags| tags.apply_delay_ms > 0)).or_else(|| self.repair.out_of_service())
    }

    fn can_replace_unreadable(&self) -> bool {
        self.storage.engine().and_then(Engine::unreadable).is_some()
            && has_healthy_source(&self.cluster, &self.health, self.node.me.node_id)
    }

    fn node_role(&self) -> NodeRole {
        match () {
            () if self.storage.is_witness() => NodeRole::Witness,
            () if self.role.primary().is_some() => NodeRole::Primary,
            () => NodeRole::Standby,
        }
    }

    fn primary_timeout(&self) -> Duration {
        Duration::from_millis(self.cluster.settings.primary_timeout_ms)
    }

    /// The time since the last heartbeat or WAL from the current primary. Without any, the time since the promotion or the
    /// start of the process.
    fn primary_heard_ago(&self, now: Instant) -> Duration {
        let since_phase = now.saturating_duration_since(self.orders.phase_since);
        let Some(entry) = self.cluster.primary() else { return since_phase };
        if entry.node == self.node.me.node_id {
            // The promoted process hears itself, also while it opens its timeline.
            return if entry.incarnation == self.node.me.incarnation { Duration::ZERO } else { since_phase };
        }
        let heartbeat = self.table.heard(entry.node, now);
        let wal = self.role.standby().and_then(|standby| standby.received_ago(entry.node, now));
        [heartbeat, wal].into_iter().flatten().fold(since_phase, Duration::min)
    }

    /// How much longer the primary may be silent by the short timeout; `None` without one, or if it has passed.
    pub(super) fn until_overdue(&self) -> Option<Duration> {
        let peers = &self.health.of(self.node.me.node_id)?.report.peers;
        let left_ms = peers.short_timeout_ms?.saturating_sub(peers.primary_heard_ms_ago);
        (left_ms > 0).then(|| Duration::from_millis(left_ms))
    }

    /// Empty until this node has led Raft for long enough to tell.
    fn raft_silent(&self) -> BTreeSet<NodeId> {
        let limit = Duration::from_millis(raft_silence_ms(self.cluster.settings.primary_timeout_ms));
        let can_tell = self.leader.as_ref().is_some_and(|leader| leader.since.elapsed() >= limit);
        if can_tell { self.node.control.silent_members(limit).into_iter().collect() } else { BTreeSet::new() }
    }

    pub(super) fn report(&mut self, engine: Option<&Engine>, now: Instant) -> NodeReport {
        let (timeout_ms, now_ms) = (self.cluster.settings.primary_timeout_ms, self.table.ms_of(now));
        let primary_heard_ms_ago = millis(self.primary_heard_ago(now));
        let short_timeout_ms = self.silence.check(&self.cluster, primary_heard_ms_ago, now_ms);
        let sealed = self.fencing.promises.sealed;
        let lost = self.table.lost(self.primary_timeout(), now);
        let receiver = self.role.standby().map(|standby| standby.receiver_status(self.node.me.node_id, &self.cluster));
        let wal = engine.map(|engine| WalReport {
            end: engine.wal().end(),
            flush_lsn: engine.wal().flushed().get(),
            apply_lsn: engine.visible().get().lsn,
            safe_lsn: engine.safe().get(),
            needed_from: self.repair.needs_wal_from(),
            // The horizon that ends a scan on a delayed standby is in the WAL already.
            scans_from: engine.held_history().filter(|_| !self.cluster.is_delayed(self.node.me.node_id)),
            received_bytes: Some(self.role.standby().map_or(0, Standby::received_bytes)),
            padding: if self.cluster.sync.mode == SyncMode::Async {
                engine.recent_padding()
            } else {
                Default::default()
            },
        });
        NodeReport {
            incarnation: self.node.me.incarnation,
            newest_version: ClusterVersion::NEWEST,
            trial_left_ms: self.node.trial.left_ms(),
            role: self.node_role(),
            timeline: self.role.timeline(),
            generation: self.cluster.generation,
            raft_applied: self.orders.leadership.last_applied,
            confirmed: self
                .role
                .primary()
                .is_none_or(|primary| primary.primary_health.is_confirmed(timeout_ms, now_ms)),
            no_sync: self.node.tags.with(|tags| tags.no_sync) || self.can_replace_unreadable(),
            seal: (sealed > TimelineId::NONE)
                .then_some(Seal { timeline: sealed, complete: self.fencing.is_seal_complete }),
            lease_left_ms: self.node.voter_state.get().grants.left_ms(boot_ms(&*self.node.machine.clock)),
            wal: wal.unwrap_or_default(),
            peers: PeerReport {
                hears: self.table.recent(self.primary_timeout(), now).map(|(node, _)| node).collect(),
                primary_heard_ms_ago,
                short_timeout_ms,
                raft_leader: self.orders.leadership.leader,
                raft_silent: self.raft_silent(),
                lost,
            },
            health: HealthReport {
                damaged: self.fencing.promises.damaged,
                damage_epoch: self.fencing.promises.damage_epoch,
                stays_out: self.out_of_service().or_else(|| self.repair.postponed.clone()),
                failed_to_open: self.attempts.failed_to_open,
                could_not_fetch: self.attempts.could_not_fetch,
                space: self.conditions.space,
                flush_stuck_ms: self.progress.flush.stuck_ms(),
                apply_stuck_ms: engine.map_or(0, |engine| millis(engine.applier_stalled_for())),
                raft_stuck_ms: self.progress.raft.stuck_ms(),
                // Set after the agent has ended; see `vanish`.
                directory_gone: false,
                has_copy: self.node.peer_filter.has_copy(self.node.me.node_id),
                without_standbys: self.attempts.without_standbys,
                unreadable: engine.and_then(Engine::unreadable),
                flush_ms: engine.map(|engine| engine.wal().sync_time()).filter(|time| !time.is_zero()).map(millis),
                store_rate: engine.and_then(|engine| engine.store().pace()),
                slow_disk: self.attempts.slow_disk,
            },
            archive: self.archive_report(engine),
            stream_state: self.role.standby().map(Standby::stream_state).unwrap_or_default(),
            is_relayed: self.role.standby().is_some_and(|standby| standby.relay.is_some()),
            seed: self.repair.progress(),
            facts: crate::facts::own(&self.node, &self.cluster, engine, receiver),
            successors: self.conditions.successors.clone(),
            is_stopping: self.node.stop_order.get().is_some(),
            passed_over: self.passed_over.clone(),
        }
    }

    /// Assesses all nodes. `report` is that of this node.
    pub(super) fn assess(&mut self, engine: Option<&Engine>, report: Arc<NodeReport>, now: Instant) {
        let (me, now_ms) = (self.node.me.node_id, self.table.ms_of(now));
        let mut nodes = self.table.observed();
        nodes.insert(me, NodeObservation::own(report, now_ms));
        let observations = Observations { me, phase_since_ms: self.table.ms_of(self.orders.phase_since), nodes };
        self.health = Arc::new(self.health.next(&self.cluster, &observations, now_ms));
        self.publisher.log_handicaps(&self.cluster, &self.health);
        if let Some(engine) = engine {
            engine.set_standby_rate(standby_rate(&self.cluster, &observations, now_ms));
        }
    }

    fn why_removed(&self) -> Option<String> {
        let fence = self.conditions.fence.as_ref().filter(|fence| fence.ends_membership());
        fence.map(|fence| fence.describe(self.cluster.system_id)).or_else(|| self.orders.removed.clone())
    }

    fn is_member(&self) -> bool {
        self.why_removed().is_none() && self.cluster.members.contains_key(&self.node.me.node_id)
    }

    /// Keeps the users in the view current while the data is not open, and the rest of the view is not published.
    pub(super) fn publish_users(&self) {
        if self.cluster.is_bootstrapped() {
            self.node.publish_access(&self.cluster.access);
        }
        // After the users, because it puts them in force.
        if self.node.view.with(|view| view.is_member) != self.is_member() {
            self.node.change_view(|view| view.is_member = self.is_member());
        }
    }

    pub(super) fn publish_view(&mut self, engine: Option<&Engine>, report: Arc<NodeReport>, now: Instant) {
        let mut nodes = self.table.seen(now);
        nodes.insert(self.node.me.node_id, NodeSeen { heard_ms_ago: 0, report, problem: None });
        let mut waiting = self.node.mesh.last_replies.waiting();
        waiting.retain(|node, _| self.cluster.members.contains_key(node) && !self.health.runs(*node));
        let fence = self.conditions.fence.clone().filter(|it| it.lasting().is_some() || self.role.primary().is_some());
        let mut view = NodeView {
            me: self.node.me.node_id,
            cluster: Arc::clone(&self.cluster),
            is_member: self.is_member(),
            leadership: self.orders.leadership.clone(),
            // A removed node answers no reads, because its data stays as it is.
            engine: engine.cloned().filter(|_| self.why_removed().is_none()),
            primary_of: self.role.primary().map(|primary| primary.timeline),
            nodes,
            health: Arc::clone(&self.health),
            waiting,
            blocked: self.leader.as_ref().and_then(|leader| leader.blocked.clone()),
            fetch: self.orders.fetch,
            archive: self.archiving.status(),
            archive_key_file: self.node.config.archive_key_file.clone(),
            waiting_for: self.why_removed(),
            fence,
            recovery: None,
            has_lost_users: false,
            gate: self.node.view.with(|view| view.gate.clone()),
            shown_before: self.storage.shown().and_then(|shown| shown.lacking()),
        };
        view.lift_gate();
        self.node.view.send_replace(Arc::new(view));
    }
}
