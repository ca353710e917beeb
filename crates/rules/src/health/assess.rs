//! The health of the nodes: which ones run, and what is wrong with them.
//!
//! The agent of every node assesses the cluster in each of its steps. [`assess`] turns raw [`Observations`] into a
//! [`Liveness`] and a set of [`Handicap`]s for each node. The suspicion of the primary, the ranking of candidates, Raft
//! leadership, `status`, `why`, `doctor`, probes and metrics all read this one [`Assessment`], so they cannot contradict
//! each other.
//!
//! A handicap comes from the node's own report, or from what other nodes report about the node. The reports of others
//! count only while the node is [`Liveness::Up`]: the others need a moment to reconnect to a node that has just
//! returned, and the node must not lose an election for that.

mod handicap;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use understudy_types::{Lsn, NodeId};

pub use self::handicap::{Effects, Handicap};
use crate::failover::election::Reports;
use crate::failover::exchange_ms_max;
use crate::health::observation::{InboundStream, NodeObservation, NodeReport, Observations, StreamState};
use crate::health::primary::connect_ms;
use crate::health::silence::timeout_ms_min;
use crate::health::starvation::Starvation;
use crate::state::{ClusterState, majority};

/// How long a node that has started or returned may need until all others are connected to it, in milliseconds. If
/// [`exchange_ms_max`] is longer, that time applies.
const SETTLING_MS: u64 = 2_000;
/// The time to connect for a standby that has used up its whole time without success, and returns once more.
///
/// A standby that has some time left keeps only that rest, even a smaller one, or short visits would never use it up.
/// This time does not grow with `primary_timeout`: if it is too short, the cost is one failover without loss, while
/// writes have stood still anyway.
const RETURN_MS: u64 = 1_000;
/// A node is cut off after this time without a confirmed primary, or after `primary_timeout` if that is longer. A
/// failover takes less time.
const CUT_OFF_MS_MIN: u64 = 5_000;

/// Whether a node runs, as far as the observing node can tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// The node was connected and now refuses connections: its process has ended, even if its last heartbeat is recent.
    Ended,
    /// No heartbeat has arrived for `primary_timeout`.
    Silent,
    /// The node's heartbeats have just begun to arrive again, so other nodes may not be connected to it yet.
    Settling,
    /// The node's heartbeats have been arriving for a while.
    Up,
}

/// The assessment of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    pub liveness: Liveness,
    /// What is wrong with the node, gravest first. A node that does not run keeps the handicaps of its last report.
    pub handicaps: BTreeSet<Handicap>,
    /// The age of `report`; zero for the observing node.
    pub age_ms: u64,
    /// The node is connected and has missed few heartbeats, so it is worth waiting for and can take over a task. This is stricter
    /// than [`Health::runs`], so that a node that is about to fall silent is not chosen.
    pub is_responsive: bool,
    pub inbound: InboundStream,
    /// The last report of the node.
    pub report: Arc<NodeReport>,
}

impl Health {
    pub fn runs(&self) -> bool {
        matches!(self.liveness, Liveness::Settling | Liveness::Up)
    }

    pub fn has(&self, handicap: Handicap) -> bool {
        self.handicaps.contains(&handicap)
    }

    /// The gravest of the node's handicaps whose effects satisfy `matches`.
    pub fn gravest(&self, matches: impl Fn(Effects) -> bool) -> Option<Handicap> {
        self.handicaps.iter().copied().find(|handicap| matches(handicap.effects()))
    }

    /// Whether an election can rely on the node's seal and on its vote in Raft.
    pub fn votes(&self) -> bool {
        self.runs() && self.gravest(Effects::prevents_voting).is_none()
    }

    /// Whether the node can receive and acknowledge WAL.
    pub fn takes_wal(&self) -> bool {
        self.runs() && self.gravest(|effects| effects.no_wal).is_none() && !self.report.health.space.refuses_wal
    }

    /// Whether the node would accept writes if it was promoted.
    pub fn is_sound(&self) -> bool {
        self.runs() && !self.handicaps.iter().any(|handicap| handicap.hinders())
    }
}

/// Whether the observing node is, or reaches, a primary that a majority confirms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum PrimaryContact {
    /// No assessment was made yet.
    #[default]
    Unknown,
    Present,
    /// The contact was lost so recently that a failover may be in progress.
    Missing {
        since_ms: u64,
    },
    /// The node has had no contact since its start, or for longer than a failover takes.
    CutOff,
}

impl PrimaryContact {
    /// The state after one more assessment. A missing contact counts as cut off after `limit_ms`.
    fn next(self, is_present: bool, limit_ms: u64, now_ms: u64) -> Self {
        if is_present {
            return Self::Present;
        }
        match self {
            Self::Present => Self::Missing { since_ms: now_ms },
            Self::Missing { since_ms } if now_ms.saturating_sub(since_ms) < limit_ms => self,
            Self::Unknown | Self::Missing { .. } | Self::CutOff => Self::CutOff,
        }
    }
}

/// What the observing node concludes about all nodes that it has ever heard, and about itself.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Assessment {
    /// The observing node.
    pub me: NodeId,
    /// The Raft leader that the observing node knows.
    pub raft_leader: Option<NodeId>,
    /// How long the observing node has known the current timeline or election.
    pub phase_ms: u64,
    nodes: BTreeMap<NodeId, Health>,
    /// The time that each node still has to connect to the primary; no entry if the time is over. A node gets this
    /// time when it is new, when it was unready, and when the rules for the sync list change.
    connect_ms_left: BTreeMap<NodeId, u64>,
    assessed_at_ms: u64,
    starvation: Starvation,
    /// The standbys that starved when a primary was last open. An election needs them when that primary is gone.
    last_starving: BTreeSet<NodeId>,
    primary_contact: PrimaryContact,
    /// The cluster state of this assessment, from which [`Self::next`] sees whether the rules for the sync list change.
    state: Option<Arc<ClusterState>>,
}

/// Assesses all nodes from `observations` alone; [`Assessment::next`] adds what depends on earlier assessments.
/// `now_ms` uses the same clock as the times in `observations`.
pub fn assess(state: &ClusterState, observations: &Observations, now_ms: u64) -> Assessment {
    // First, each node is assessed by its own heartbeats.
    let me = observations.me;
    let nodes = observations
        .nodes
        .iter()
        .map(|(node, observation)| (*node, own_health(state, *node, observation, *node == me, now_ms)))
        .collect();
    let mut assessment = Assessment {
        me,
        raft_leader: observations.nodes.get(&me).and_then(|own| own.report.peers.raft_leader),
        phase_ms: now_ms.saturating_sub(observations.phase_since_ms),
        nodes,
        ..Assessment::default()
    };

    // Then each node gets the handicaps that the other nodes report about it.
    for node in observations.nodes.keys() {
        let is_unreachable = assessment.is_lost(state, *node);
        let is_behind_in_raft = assessment.misses_raft_leader(*node);
        let Some(health) = assessment.nodes.get_mut(node) else { continue };
        if health.liveness != Liveness::Up {
            continue;
        }
        if is_unreachable {
            health.handicaps.insert(Handicap::Unreachable);
        }
        if is_behind_in_raft {
            health.handicaps.insert(Handicap::BehindInRaft);
        }
    }
    assessment
}

/// The health of `node` as far as it follows from the node's own heartbeats.
fn own_health(state: &ClusterState, node: NodeId, observation: &NodeObservation, is_me: bool, now_ms: u64) -> Health {
    let timeout_ms = state.settings.primary_timeout_ms;
    let age_ms = if is_me { 0 } else { now_ms.saturating_sub(observation.heard_at_ms) };
    let heard_for_ms = now_ms.saturating_sub(observation.heard_since_ms);
    let liveness = if is_me {
        Liveness::Up
    } else if observation.refused {
        Liveness::Ended
    } else if age_ms > timeout_ms {
        Liveness::Silent
    } else if heard_for_ms < SETTLING_MS.max(exchange_ms_max(timeout_ms)) {
        Liveness::Settling
    } else {
        Liveness::Up
    };

    // An election waits for responsive nodes, but must not wait for the primary whose silence has caused it.
    let is_primary = state.primary().is_some_and(|primary| primary.node == node);
    let may_be_overdue = is_primary && timeout_ms_min(state).is_some_and(|min_ms| age_ms >= min_ms);
    let is_connected = observation.connected && !observation.refused;
    let is_responsive = is_me || (is_connected && age_ms <= timeout_ms / 2 && !may_be_overdue);

    Health {
        liveness,
        handicaps: Handicap::ALL.into_iter().filter(|handicap| handicap.is_in(&observation.report, state)).collect(),
        age_ms,
        is_responsive,
        inbound: observation.inbound,
        report: Arc::clone(&observation.report),
    }
}

/// The time without an answer after which the Raft leader reports a member as silent. This time grows with
/// `primary_timeout`, which operators match to the round trips of their network.
pub fn raft_silence_ms(primary_timeout_ms: u64) -> u64 {
    primary_timeout_ms.max(1_000).saturating_mul(3) / 2
}

impl Assessment {
    /// The assessment by a node that knows no others.
    pub fn alone(state: &ClusterState, me: NodeId, report: Arc<NodeReport>) -> Self {
        let nodes = BTreeMap::from([(me, NodeObservation::own(report, 0))]);
        assess(state, &Observations { me, phase_since_ms: 0, nodes }, 0)
    }

    /// The assessment that follows this one. It adds to [`assess`] what needs a memory: which standbys starve, whether
    /// the observing node is cut off, and how long each node still has to connect.
    #[must_use]
    pub fn next(&self, state: &Arc<ClusterState>, observations: &Observations, now_ms: u64) -> Self {
        let mut next = assess(state, observations, now_ms);
        next.assessed_at_ms = now_ms;
        next.state = Some(Arc::clone(state));

        if let Some((_, primary)) = next.open_primary(state) {
            next.starvation = self.starvation.next(&state.settings, primary, &next.nodes, now_ms);
            next.last_starving = next.starving().map(|(node, _)| node).collect();
        } else {
            next.last_starving.clone_from(&self.last_starving);
        }

        let limit_ms = state.settings.primary_timeout_ms.max(CUT_OFF_MS_MIN);
        next.primary_contact = self.primary_contact.next(next.reaches_confirmed_primary(state), limit_ms, now_ms);

        // This comes last, because it depends on which standbys starve.
        next.connect_ms_left = self.next_connect_ms_left(&next, state);
        next
    }

    /// The time that each node still has to connect to the primary, as of the assessment `next`.
    fn next_connect_ms_left(&self, next: &Self, state: &Arc<ClusterState>) -> BTreeMap<NodeId, u64> {
        let whole_ms = connect_ms(state.settings.primary_timeout_ms);
        let elapsed_ms = next.assessed_at_ms.saturating_sub(self.assessed_at_ms);
        let has_same_rules = self.has_same_sync_rules(state);
        let still_lacks_standbys = self.primary_lacks_standbys(state) && next.primary_lacks_standbys(state);

        let mut connect_ms_left = BTreeMap::new();
        for (node, health) in &next.nodes {
            let is_new = !self.nodes.contains_key(node);
            let is_unready = next.is_unready(*node, health);
            // While the primary lacks standbys or the node starves, the node's time is not reset. Otherwise a node that
            // keeps reconnecting would hide that lack.
            let has_tried = still_lacks_standbys || next.starves(*node);

            let before_ms = self.connect_ms_left.get(node).copied().unwrap_or(0);
            let left_ms = if !has_same_rules || is_new || (is_unready && !has_tried) {
                whole_ms
            } else if is_unready && before_ms == 0 {
                RETURN_MS
            } else if is_unready || !health.is_responsive {
                // The time runs only while the node is able to connect.
                before_ms
            } else {
                before_ms.saturating_sub(elapsed_ms)
            };
            if left_ms > 0 {
                connect_ms_left.insert(*node, left_ms);
            }
        }
        connect_ms_left
    }

    /// Whether `state` has the same sync list, settings and members as the state of this assessment.
    fn has_same_sync_rules(&self, state: &Arc<ClusterState>) -> bool {
        let Some(old) = &self.state else { return false };
        Arc::ptr_eq(old, state)
            || (old.sync == state.sync && old.settings == state.settings && old.members == state.members)
    }

    fn primary_lacks_standbys(&self, state: &ClusterState) -> bool {
        let primary = state.primary().and_then(|primary| self.running(primary.node));
        primary.is_some_and(|health| health.has(Handicap::WithoutStandbys))
    }

    /// The primary, if it runs and has opened its timeline.
    fn open_primary(&self, state: &ClusterState) -> Option<(NodeId, &NodeReport)> {
        let node = state.primary()?.node;
        let report = &*self.running(node)?.report;
        report.has_opened(state.timeline()).then_some((node, report))
    }

    fn reaches_confirmed_primary(&self, state: &ClusterState) -> bool {
        let Some((primary, report)) = self.open_primary(state) else { return false };
        let has_lost_primary = self.of(self.me).is_some_and(|own| own.report.peers.lost.contains(&primary));
        report.confirmed && !has_lost_primary
    }

    /// Whether the observing node has neither been nor reached a confirmed primary since its start, or for longer than
    /// a failover takes.
    pub fn is_cut_off(&self) -> bool {
        self.primary_contact == PrimaryContact::CutOff
    }

    /// The standbys that have received nothing for `wal_sender_timeout` although WAL is due, each with the end of its WAL.
    pub fn starving(&self) -> impl Iterator<Item = (NodeId, Lsn)> {
        self.starvation.starving()
    }

    /// Whether `node` is one of the [starving](Self::starving) standbys.
    pub fn starves(&self, node: NodeId) -> bool {
        self.starving().any(|(starving, _)| starving == node)
    }

    /// Whether `node` [starves](Self::starves), or did so until the last primary was lost.
    pub fn has_starved(&self, node: NodeId) -> bool {
        self.last_starving.contains(&node)
    }

    /// Whether commits can rely on `node`: the node takes WAL, and does not starve.
    pub fn receives_wal(&self, node: NodeId) -> bool {
        self.of(node).is_some_and(Health::takes_wal) && !self.starves(node)
    }

    /// Whether `node` starves through the fault of `relay`, the standby from which it streams.
    pub fn starves_behind(&self, node: NodeId, relay: NodeId) -> bool {
        if !self.starves(node) {
            return false;
        }

        // A relay cannot pass on a record that it is still receiving. So a relay is not at fault if it has no more WAL
        // than `node`, and does not starve itself.
        let wal_end = |node| self.of(node).map(|health| health.report.wal.end.lsn);
        wal_end(relay) > wal_end(node) || self.starves(relay)
    }

    /// Whether the node's own state explains why it acknowledges no commits: it takes no WAL, or is catching up.
    fn is_unready(&self, node: NodeId, health: &Health) -> bool {
        !health.takes_wal() || (health.report.stream_state == StreamState::Catchup && !self.starves(node))
    }

    /// Whether a node runs whose WAL is damaged or out of service, so that an election cannot end just by waiting for seals.
    pub fn has_unusable_wal(&self) -> bool {
        self.all_running().any(|(_, health)| !health.report.has_usable_wal())
    }

    /// Whether `node` has been able to acknowledge commits for so long that it has had time to connect to the primary, and the
    /// primary has had time to report that.
    pub fn is_ready_standby(&self, node: NodeId) -> bool {
        let is_ready = |health: &Health| health.is_responsive && !self.is_unready(node, health);
        self.of(node).is_some_and(is_ready) && !self.connect_ms_left.contains_key(&node)
    }

    /// The health of `node`; `None` if the node was never heard.
    pub fn of(&self, node: NodeId) -> Option<&Health> {
        self.nodes.get(&node)
    }

    /// The health of `node`; `None` unless the node runs.
    pub fn running(&self, node: NodeId) -> Option<&Health> {
        self.of(node).filter(|health| health.runs())
    }

    pub fn runs(&self, node: NodeId) -> bool {
        self.running(node).is_some()
    }

    /// The nodes that run, including the observing node.
    pub fn all_running(&self) -> impl Iterator<Item = (NodeId, &Health)> {
        self.nodes.iter().filter(|(_, health)| health.runs()).map(|(node, health)| (*node, health))
    }

    /// The reports of the nodes that run.
    pub fn reports(&self) -> Reports<'_> {
        self.all_running().map(|(node, health)| (node, &*health.report)).collect()
    }

    /// Whether the heartbeats of `sender` reach `listener`.
    pub fn hears(&self, listener: NodeId, sender: NodeId) -> bool {
        let Some(health) = self.running(listener) else { return false };

        // A listener that has just returned has not reported yet that it hears the observing node. It will do so,
        // because one connection carries the heartbeats of both nodes.
        let will_hear = sender == self.me && health.liveness == Liveness::Settling;
        sender == listener || will_hear || health.report.peers.hears.contains(&sender)
    }

    /// How many running voters have lost their connections to `node` and cannot reconnect.
    pub fn lost_by(&self, state: &ClusterState, node: NodeId) -> usize {
        let voters = state.present_voters().into_iter().filter_map(|voter| self.running(voter));
        voters.filter(|voter| voter.report.peers.lost.contains(&node)).count()
    }

    /// Whether a majority of voters has [lost](Self::lost_by) its connections to `node`.
    pub fn is_lost(&self, state: &ClusterState, node: NodeId) -> bool {
        self.lost_by(state, node) >= majority(state.present_voters().len())
    }

    /// Whether `node` does not answer the Raft leader, or does not hear it.
    fn misses_raft_leader(&self, node: NodeId) -> bool {
        let Some(leader) = self.raft_leader else { return false };
        let Some(leader_health) = self.of(leader) else { return false };
        if leader_health.liveness != Liveness::Up {
            return false;
        }

        leader_health.report.peers.raft_silent.contains(&node) || !self.hears(node, leader)
    }
}

#[cfg(test)]
mod tests;
