//! When a primary that runs is replaced because of a handicap.
//!
//! There is one rule: a rehearsed election without the primary must choose a node whose handicaps are all lighter. Otherwise the
//! next primary would have the same problem and would be replaced again, while the present one may still answer reads, or be the
//! only node with all acknowledged commits.

use understudy_types::NodeId;

use super::suspect::Suspicion;
use crate::failover::election::{primary_end, rehearse, successor};
use crate::failover::tolerance::standbys_for_lag;
use crate::health::assess::{Assessment, Handicap, Health};
use crate::health::observation::StreamState;
use crate::health::slow_disk::faster_standbys;
use crate::members::sources::{Trust, trust};
use crate::state::ClusterState;
use crate::sync::StandbysNeeded;
use crate::sync::async_lag::{LagLimit, surviving_rule};

/// How long after a promotion a primary is not replaced for lack of space, in milliseconds. The election has just
/// preferred nodes with more space, so another one would give the same result.
const FULL_MS_MIN: u64 = 5_000;

/// The reason to replace `primary`, which runs; `None` if it stays.
pub(super) fn replacement(state: &ClusterState, nodes: &Assessment, primary: NodeId) -> Option<Suspicion> {
    let health = nodes.running(primary)?;
    let case = Case { state, nodes, primary, health };
    let mut faults = health.handicaps.iter().copied().filter(|handicap| handicap.effects().deposes);
    faults.find(|fault| case.would_end(*fault)).map(|fault| case.suspicion(fault))
}

/// The standby to prefer if `fault` is one that not every winner would mend.
pub(super) fn preferred_successor(state: &ClusterState, nodes: &Assessment, fault: Handicap) -> Option<NodeId> {
    let able: Vec<NodeId> = if fault == Handicap::Unreadable {
        // A node that is behind may need the WAL that is unreadable.
        let is_able = |health: &Health| health.is_sound() && health.report.stream_state == StreamState::Streaming;
        nodes.all_running().filter(|(_, health)| is_able(health)).map(|(node, _)| node).collect()
    } else if fault == Handicap::SlowDisk && may_leave_slow_disk(state) {
        faster_standbys(state, nodes, nodes.running(state.primary()?.node)?.report.health.flush_ms?).collect()
    } else {
        return None;
    };

    able.into_iter()
        .filter(|node| state.members.get(node).is_some_and(|member| member.is_eligible()))
        .filter(|node| trust(state, nodes, *node) == Trust::Sound && state.leaving != Some(*node))
        .filter(|node| successor(state, &nodes.reports(), Some(*node), false, nodes).is_ok())
        .max_by_key(|node| {
            (
                state.members[node].tags.failover_priority,
                state.is_on_primary_site(*node),
                nodes.raft_leader != Some(*node),
            )
        })
}

/// The election does not wait for a slow seal, so it must not be one that can lose acknowledged commits.
fn may_leave_slow_disk(state: &ClusterState) -> bool {
    let is_wanted = state.settings.slow_disk_failover && state.settings.automatic_failover;
    is_wanted && !state.may_lose_commits()
}

struct Case<'a> {
    state: &'a ClusterState,
    nodes: &'a Assessment,
    primary: NodeId,
    health: &'a Health,
}

impl Case<'_> {
    /// Whether an election would put an end to `fault`.
    fn would_end(&self, fault: Handicap) -> bool {
        if matches!(fault, Handicap::Unreadable | Handicap::SlowDisk) {
            return preferred_successor(self.state, self.nodes, fault).is_some();
        }

        let Some((next, health)) = self.next().and_then(|next| Some((next, self.nodes.running(next)?))) else {
            return false;
        };
        let is_lighter = health.handicaps.iter().all(|handicap| *handicap > fault);
        // Nodes that share a disk or a load reach a limit one after the other, so the next primary must be far from it.
        let (stuck_ms_max, own) = (self.state.settings.primary_timeout_ms / 2, &health.report.health);
        let margins = [
            (Handicap::DiskHangs, own.flush_stuck_ms < stuck_ms_max),
            (Handicap::ApplierStalled, own.apply_stuck_ms < stuck_ms_max),
            (Handicap::DiskFull, self.nodes.phase_ms >= FULL_MS_MIN && self.is_there_more_space()),
            (Handicap::WithoutStandbys, self.would_have_standbys(next)),
        ];
        is_lighter && !margins.contains(&(fault, false))
    }

    /// The winner of an election that begins now. It can count on the primary's seal and WAL only if the primary merely lacks
    /// space.
    fn next(&self) -> Option<NodeId> {
        let (state, nodes) = (self.state, self.nodes);
        let mut reports = nodes.reports();
        if self.health.handicaps.first() == Some(&Handicap::DiskFull) {
            return successor(state, &reports, None, false, nodes).ok().map(|ranking| ranking.winner);
        }
        reports.remove(&self.primary);
        let decision = rehearse(state, &reports, None, false, primary_end(state, nodes), nodes);
        decision.ok().map(|decision| decision.into_ranking().winner)
    }

    fn is_there_more_space(&self) -> bool {
        let candidates = self.state.members.iter().filter(|(_, member)| member.is_eligible());
        let mut sound = candidates.filter_map(|(node, _)| self.nodes.of(*node)).filter(|health| health.is_sound());
        sound.any(|other| other.report.health.space.has_clearly_more_than(&self.health.report.health.space))
    }

    /// Heartbeats may arrive although streams do not work, for example behind a firewall.
    fn would_have_standbys(&self, next: NodeId) -> bool {
        let could_stream = |node: &NodeId| *node != self.primary && self.nodes.is_ready_standby(*node);
        let suits_lag = standbys_for_lag(self.state, next, could_stream).map(|(able, needed)| able >= needed);
        let suits_commits =
            StandbysNeeded::of(self.state, next).count(could_stream).map(|(able, needed)| able >= needed);
        let would_help = match (suits_commits, suits_lag) {
            // The primary goes on alone, unless it cannot learn from Raft that the sync list has changed.
            (None, None) => self.health.has(Handicap::BehindInRaft),
            _ => suits_commits != Some(false) && suits_lag != Some(false),
        };
        would_help && could_stream(&next)
    }

    /// Only displayed.
    fn acks_needed(&self) -> u32 {
        match StandbysNeeded::of(self.state, self.primary).acks {
            0 if LagLimit::in_force(self.state).is_some() => surviving_rule(self.state, self.primary).acks,
            0 => self.state.sync.acks.max(1),
            needed => needed,
        }
    }

    fn suspicion(&self, fault: Handicap) -> Suspicion {
        let primary = self.state.name_of(self.primary);
        match fault == Handicap::WithoutStandbys {
            true => Suspicion::WithoutStandbys { primary, needed: self.acks_needed() },
            false => Suspicion::Handicapped { primary, handicap: fault },
        }
    }
}
