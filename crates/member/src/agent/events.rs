//! What the agent learns: heartbeats and connections, the cluster state, and who leads Raft.

use std::sync::Arc;

use tokio::time::Instant;
use understudy_raft::{AppliedState, Leadership};
use understudy_rules::health::observation::NodeRole;
use understudy_rules::state::ClusterState;

use super::Agent;
use super::lead::Leader;
use crate::mesh::freshness::boot_ms;
use crate::mesh::{Link, MeshEvent, RemovedNodes};
use crate::trace::ElectionTraceId;

impl Agent {
    /// Returns whether the event asks for a step at once.
    pub(super) fn on_event(&mut self, event: &MeshEvent) -> bool {
        // What is heard before this node knows the members is kept: they are on their way.
        if self.storage.takes_part() && !self.cluster.members.contains_key(&event.node()) {
            return false;
        }
        if let MeshEvent::Link { link: Link::Removed { why }, .. } = event
            && self.orders.removed.is_none()
        {
            tracing::error!(%why, "this node does not belong to the cluster any more");
            self.orders.removed = Some(why.clone());
        }
        if let MeshEvent::Report { from, report, at, .. } = event
            && let Some(gap_ms) = self.table.gap_of_primary_ms(*from, report, *at)
            && self.silence.on_heartbeat(&self.cluster.settings, gap_ms, self.table.ms_of(*at))
        {
            let node = self.cluster.name_of(*from);
            tracing::warn!(%node, gap_ms, "a suspected primary was only late, so the adaptive timeout is raised");
        }
        let mut is_urgent = self.table.handle(event, &self.cluster, self.node.me.node_id);
        let mut is_ordered = false;
        if let MeshEvent::Report { from, report, fetch_order, .. } = event {
            if report.role == NodeRole::Primary {
                self.outage.heard_open = self.outage.heard_open.max(Some(report.timeline));
            }
            is_urgent |= self.node.mesh.lifecycle.learn(report.successors.all());
            if let Some(primary) = self.role.primary() {
                primary.sync.on_report(*from, report);
            }
            // Only the leader that this node follows gives orders.
            if self.orders.leadership.leader == Some(*from) && *fetch_order != self.orders.fetch {
                self.orders.fetch = *fetch_order;
                is_ordered = true;
            }
        }
        is_ordered || is_urgent
    }

    pub(super) async fn on_state(&mut self, applied: &AppliedState) {
        let new = &applied.state;
        let is_first = !self.settings.has_applied();
        if new.timeline() != self.cluster.timeline() || new.election != self.cluster.election {
            self.orders.phase_since = Instant::now();
            self.silence.restart();
            self.orders.fetch = None;
            // The next primary may have what the last one has removed.
            self.repair.is_wal_gone = false;
            self.repair.postponed = None;
            log_phase(new, self.outage.heard_open == Some(new.timeline()));
            self.trace_phase(new, self.primary_heard_at());
            self.outage.phase_changed(new, self.primary_heard_at());
        }
        let was_voter = self.cluster.present_voters().contains(&self.node.me.node_id);
        let voters_changed = new.voters_generation != self.cluster.voters_generation;
        self.cluster = Arc::new(new.clone());
        let removed = RemovedNodes::of(new);
        self.node.mesh.removed.send_if_modified(|known| std::mem::replace(known, removed) != *known);
        self.archiving.learn(&self.cluster, &self.node.config);
        // In this order: a new voter counts as having granted what the settings allow, and so does one that was a voter
        // before this process started.
        self.settings.apply(&self.node, &self.cluster, self.storage.engine());
        if is_first {
            self.publish_voter_state();
            self.assume_full_lease();
        }
        if voters_changed {
            self.on_voters(was_voter).await;
        }
        let names = new.members.iter().map(|(id, member)| (*id, (member.name.clone(), member.kind)));
        self.node.upstream.learn(new.timeline_history(), names.collect());
        if let Some(primary) = self.role.primary() {
            primary.sync.on_cluster_state(&self.cluster);
        }
        // Heartbeats begin when the data is open for the first time.
        if self.storage.takes_part() || self.table.is_dialing() {
            self.table.dial(&self.node, &self.cluster);
        }
    }

    /// When this process last heard the current primary; `None` for never.
    fn primary_heard_at(&self) -> Option<Instant> {
        let (entry, now) = (self.cluster.primary()?, Instant::now());
        if entry.node == self.node.me.node_id {
            return self.role.primary().map(|_| now);
        }
        now.checked_sub(self.table.heard(entry.node, now)?)
    }

    /// Takes over new voters. Returns only after the confirmer counts majorities among them: from then on the reports
    /// of this node contain the new generation, and the Raft leader may make the next change (INV-LINEAR).
    async fn on_voters(&self, was_voter: bool) {
        let names: Vec<String> = self.cluster.present_voters().iter().map(|id| self.cluster.name_of(*id)).collect();
        tracing::info!(voters = names.join(","), "the voters changed");
        self.publish_voter_state();
        if !was_voter {
            self.assume_full_lease();
        }
        self.node.confirmer.set_voters(self.cluster.present_voters()).await;
    }

    /// INV-LINEAR: a voter assumes that it has just granted a full lease.
    fn assume_full_lease(&self) {
        if self.cluster.present_voters().contains(&self.node.me.node_id) {
            self.node
                .voter_state
                .send_modify(|voter_state| voter_state.grants.became_voter(boot_ms(&*self.node.machine.clock)));
        }
    }

    pub(super) fn on_leadership(&mut self, now: Leadership) {
        if now.is_leader != self.orders.leadership.is_leader {
            self.leader = now.is_leader.then(Leader::new);
            self.node.outgoing.send_modify(|outgoing| outgoing.fetch_order = None);
        }
        if now.leader != self.orders.leadership.leader {
            self.orders.fetch = None;
        }
        self.orders.leadership = now;
    }

    /// Publishes the persisted seal and the generation of the voters, which decide how this node answers heartbeats.
    pub(super) fn publish_voter_state(&self) {
        let sealed = self.fencing.promises.sealed;
        let is_member = self.cluster.members.contains_key(&self.node.me.node_id);
        let voters_version = self.cluster.voters_generation.get();
        self.node.voter_state.send_modify(|voter_state| {
            // The seal that is being persisted may be there already.
            voter_state.sealed = voter_state.sealed.max(sealed);
            voter_state.voters_version = is_member.then_some(voters_version);
        });
        self.node.outgoing.send_modify(|outgoing| outgoing.voters_version = voters_version);
    }
}

/// A switchover prefers a node, and at the start of a cluster no node `had_primary`. Neither deserves a warning.
fn log_phase(new: &ClusterState, had_primary: bool) {
    let trace_id = ElectionTraceId::new(new.system_id, new.newest_timeline());
    match (&new.election, new.primary()) {
        (Some(election), _) if had_primary && election.preferred.is_none() => {
            tracing::warn!(timeline = %election.timeline, reason = %election.reason, %trace_id, "a failover has begun");
        }
        (Some(election), _) => {
            tracing::info!(timeline = %election.timeline, reason = %election.reason, %trace_id, "an election has begun");
        }
        (None, Some(entry)) => tracing::info!(
            timeline = %entry.switch.timeline, primary = %new.name_of(entry.node), switch_lsn = %entry.switch.switch_lsn,
            safe_lsn = %entry.safe_lsn, reason = %entry.reason, %trace_id, "a primary was promoted"
        ),
        (None, None) => {}
    }
}
