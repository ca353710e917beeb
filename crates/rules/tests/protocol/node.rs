//! A node of the simulation: the contents of its disk, the state of its process, and its inputs for the rules.

use std::collections::BTreeMap;
use std::sync::Arc;

use understudy_rules::failover::reconcile::{FollowedUpstream, NodeState};
use understudy_rules::health::observation::{
    FetchOrder, HealthReport, NodeObservation, NodeReport, NodeRole, Observations, PeerReport, Seal, StreamState,
    WalReport,
};
use understudy_rules::reads::confirm::Confirmation;
use understudy_rules::reads::read_lease::Grants;
use understudy_rules::state::{ClusterState, SyncList};
use understudy_types::{Generation, Incarnation, Lsn, NodeId, Position, TimelineId};

/// The LSN at which the WAL begins.
const BASE: u64 = 1 << 20;
/// How long a report counts, in milliseconds.
pub const TIMEOUT_MS: u64 = 1000;

pub fn lsn(length: usize) -> Lsn {
    Lsn::new(BASE + length as u64)
}

pub fn length(lsn: Lsn) -> usize {
    usize::try_from(lsn.get() - BASE).expect("within the log")
}

/// A byte of WAL with its origin, so that no two written bytes are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Byte {
    pub timeline: TimelineId,
    pub writer: Incarnation,
    pub serial: u64,
}

/// An acknowledgement of a standby.
#[derive(Debug, Clone, Copy)]
pub struct Ack {
    pub flushed: usize,
    pub epoch: u64,
    pub incarnation: Incarnation,
}

/// A linearizable read that waits for its round.
#[derive(Debug, Clone, Copy)]
pub struct Read {
    pub round: u64,
    /// The position that the answer would show.
    pub visible: usize,
    /// How much was acknowledged, by any primary, when the read began.
    pub acknowledged: usize,
}

/// The state of an open primary.
pub struct Primary {
    pub timeline: TimelineId,
    /// The published safe LSN. Everything below it is acknowledged.
    pub published: usize,
    /// The sync list in the applied cluster state.
    pub rule: SyncList,
    /// The planned list, with the generation of its proposal if there is one.
    pub wanted: Option<(SyncList, Option<Generation>)>,
    /// The acknowledgements on the present connections.
    pub acks: BTreeMap<NodeId, Ack>,
    pub confirmation: Confirmation,
    pub round: u64,
    pub reads: Vec<Read>,
}

pub struct Node {
    pub id: NodeId,
    pub witness: bool,
    pub up: bool,
    pub incarnation: Incarnation,
    // On disk.
    /// All written WAL. A crash may lose what lies after `flushed`.
    pub wal: Vec<Byte>,
    pub flushed: usize,
    pub applied: usize,
    pub sealed: TimelineId,
    pub damaged: bool,
    pub damage_epoch: u64,
    pub promised_lease_ms: u64,
    /// The rate of the boot-time clock, in thousandths of the simulated time.
    pub clock_permille: u64,
    // In the process.
    pub grants: Grants,
    /// The index of the last applied state.
    pub raft_applied: usize,
    pub state: ClusterState,
    pub seal_complete: bool,
    /// Set by a cheat.
    pub reports_all_as_flushed: bool,
    pub opened: Option<TimelineId>,
    pub primary: Option<Primary>,
    pub following: Option<FollowedUpstream>,
    /// The process of the primary that the stream is connected to.
    pub upstream: Option<Incarnation>,
    pub fetch_order: Option<FetchOrder>,
    pub could_not_fetch: Option<TimelineId>,
    pub failed_to_open: Option<TimelineId>,
    pub stays_out: Option<String>,
    pub safe: usize,
    pub heard: BTreeMap<NodeId, NodeObservation>,
    pub primary_heard_at_ms: u64,
    pub phase_since_ms: u64,
}

impl Node {
    pub fn new(id: NodeId, witness: bool) -> Self {
        Self {
            id,
            witness,
            up: true,
            incarnation: Incarnation::default(),
            wal: Vec::new(),
            flushed: 0,
            applied: 0,
            sealed: TimelineId::NONE,
            damaged: false,
            damage_epoch: 0,
            promised_lease_ms: 0,
            clock_permille: 1_000,
            grants: Grants::default(),
            raft_applied: 0,
            state: ClusterState::default(),
            seal_complete: false,
            reports_all_as_flushed: false,
            opened: None,
            primary: None,
            following: None,
            upstream: None,
            fetch_order: None,
            could_not_fetch: None,
            failed_to_open: None,
            stays_out: None,
            safe: 0,
            heard: BTreeMap::new(),
            primary_heard_at_ms: 0,
            phase_since_ms: 0,
        }
    }

    /// Stops the process. Only the contents of the disk remain.
    pub fn crash(&mut self) {
        let disk = Node::new(self.id, self.witness);
        let disk = Node {
            up: false,
            incarnation: self.incarnation,
            wal: std::mem::take(&mut self.wal),
            flushed: self.flushed,
            applied: self.applied,
            sealed: self.sealed,
            damaged: self.damaged,
            damage_epoch: self.damage_epoch,
            promised_lease_ms: self.promised_lease_ms,
            clock_permille: self.clock_permille,
            raft_applied: self.raft_applied,
            ..disk
        };
        *self = disk;
    }

    pub fn end(&self) -> Position {
        let timeline = self.wal.last().map_or(TimelineId::NONE, |byte| byte.timeline);
        Position::new(timeline, lsn(self.wal.len()))
    }

    pub fn role(&self) -> NodeRole {
        match &self.primary {
            Some(_) => NodeRole::Primary,
            None if self.witness => NodeRole::Witness,
            None => NodeRole::Standby,
        }
    }

    /// The input of `reconcile`.
    pub fn node_state(&self) -> NodeState {
        NodeState {
            owes_reseed: false,
            can_replace_unreadable: false,
            me: self.id,
            incarnation: self.incarnation,
            role: self.role(),
            opened: self.opened,
            sealed: self.sealed,
            seal_complete: self.seal_complete,
            wal_end: self.end(),
            applied: lsn(self.applied),
            following: self.following,
            damaged: self.damaged,
            damage_epoch: self.damage_epoch,
            fetch_order: self.fetch_order,
            failed_to_open: self.failed_to_open,
            wal_gone: false,
            heard_seal: self
                .heard
                .values()
                .filter_map(|seen| seen.report.seal)
                .map(|seal| seal.timeline)
                .max()
                .unwrap_or(TimelineId::NONE),
            stays_out: self.stays_out.clone(),
            disk_refuses_wal: false,
        }
    }

    /// The content of the node's heartbeats.
    pub fn report(&self, now_ms: u64) -> NodeReport {
        let timeline = match (&self.primary, self.following) {
            (Some(primary), _) => primary.timeline,
            (None, following) => following.map_or(TimelineId::NONE, |following| following.timeline),
        };
        let hears =
            |(node, seen): (&NodeId, &NodeObservation)| (now_ms - seen.heard_at_ms <= TIMEOUT_MS).then_some(*node);
        let sealed = self.sealed > TimelineId::NONE;
        let confirmed = self.primary.as_ref().is_none_or(|p| p.confirmation.is_confirmed(now_ms, TIMEOUT_MS));
        NodeReport {
            incarnation: self.incarnation,
            role: self.role(),
            timeline,
            generation: self.state.generation,
            confirmed,
            seal: sealed.then_some(Seal { timeline: self.sealed, complete: self.seal_complete }),
            lease_left_ms: self.grants.left_ms(self.clock_ms(now_ms)),
            wal: WalReport {
                end: if self.witness { Position::default() } else { self.end() },
                flush_lsn: lsn(if self.reports_all_as_flushed { self.wal.len() } else { self.flushed }),
                apply_lsn: lsn(self.applied),
                safe_lsn: lsn(self.safe),
                ..WalReport::default()
            },
            peers: PeerReport {
                hears: self.heard.iter().filter_map(hears).collect(),
                primary_heard_ms_ago: if self.primary.is_some() { 0 } else { now_ms - self.primary_heard_at_ms },
                ..PeerReport::default()
            },
            health: HealthReport {
                damaged: self.damaged,
                damage_epoch: self.damage_epoch,
                stays_out: self.stays_out.clone(),
                failed_to_open: self.failed_to_open,
                could_not_fetch: self.could_not_fetch,
                ..HealthReport::default()
            },
            stream_state: if self.following.is_some() { StreamState::Streaming } else { StreamState::Startup },
            ..NodeReport::default()
        }
    }

    /// The boot-time clock of this node. It started at another time than those of other nodes, and has another rate.
    pub fn clock_ms(&self, now_ms: u64) -> u64 {
        self.id.get() * 1_000_000 + now_ms * self.clock_permille / 1_000
    }

    /// Persists the longest lease that the node may grant, if it has changed.
    pub fn promise_lease(&mut self, now_ms: u64) {
        if let Some(lease_ms) = self.grants.to_promise(self.clock_ms(now_ms)) {
            self.promised_lease_ms = lease_ms;
            self.grants.promised(lease_ms);
        }
    }

    /// The observations of a node that believes to be the Raft leader.
    pub fn observations(&self, now_ms: u64) -> Observations {
        let mut nodes = self.heard.clone();
        let mut report = self.report(now_ms);
        report.peers.raft_leader = Some(self.id);
        let own = NodeObservation::own(Arc::new(report), now_ms);
        nodes.insert(self.id, own);
        Observations { me: self.id, phase_since_ms: self.phase_since_ms, nodes }
    }

    /// Applies a later cluster state, like the Raft state machine.
    pub fn learn(&mut self, raft_applied: usize, state: &ClusterState, now_ms: u64) {
        let phase = |state: &ClusterState| (state.timeline(), state.newest_timeline());
        if phase(&self.state) != phase(state) {
            self.phase_since_ms = now_ms;
        }
        if self.state.timeline() != state.timeline() {
            self.primary_heard_at_ms = now_ms;
        }
        let was_voter = !self.state.is_bootstrapped() || self.state.present_voters().contains(&self.id);
        self.raft_applied = raft_applied;
        self.state = state.clone();
        self.grants.want(state.settings.wanted_lease_ms());
        if !was_voter && state.present_voters().contains(&self.id) {
            self.grants.became_voter(self.clock_ms(now_ms));
        }
        let Some(primary) = &mut self.primary else { return };
        primary.confirmation.set_voters(state.present_voters());
        if state.settings.wanted_lease_ms() == 0 {
            primary.confirmation.forget_grants();
        }
        // The outcome of a proposal is known after the generation has passed the planned one.
        let decided = |planned: &Option<Generation>| planned.is_some_and(|planned| planned < state.generation);
        if primary.timeline == state.timeline() && primary.wanted.as_ref().is_none_or(|(_, planned)| decided(planned)) {
            primary.rule = state.sync.clone();
            primary.wanted = None;
        }
    }

    /// Seals: from now on the node receives, writes and confirms nothing, and all written WAL is flushed.
    pub fn seal(&mut self, timeline: TimelineId) {
        self.sealed = timeline.max(self.sealed);
        self.following = None;
        self.upstream = None;
        self.primary = None;
        self.flushed = self.wal.len();
        self.seal_complete = true;
    }

    pub fn apply_safe(&mut self) {
        self.applied = self.applied.max(self.safe.min(self.flushed));
    }
}

impl Primary {
    /// The position up to which `list` alone allows acknowledgements, if this node has flushed up to `flushed`.
    fn yields(&self, list: &SyncList, flushed: usize) -> usize {
        if list.acks == 0 {
            return flushed;
        }
        let acked = |node: &NodeId| self.acks.get(node).map_or(0, |ack| ack.flushed);
        let mut acks: Vec<usize> = list.members.iter().map(acked).collect();
        acks.sort_unstable_by(|a, b| b.cmp(a));
        acks.get(list.acks as usize - 1).copied().unwrap_or(0).min(flushed)
    }

    /// Publishes what both rules allow.
    pub fn publish(&mut self, flushed: usize, forgets_the_old_rule: bool) {
        let mut allowed = self.yields(&self.rule, flushed);
        if let Some((wanted, planned)) = &self.wanted {
            let by_wanted = self.yields(wanted, flushed);
            allowed = if forgets_the_old_rule && planned.is_some() { by_wanted } else { allowed.min(by_wanted) };
        }
        self.published = self.published.max(allowed);
    }

    /// Whether the planned list would be correct by itself. If it is shorter than its acks, every member is needed.
    pub fn wanted_holds(&self, flushed: usize) -> bool {
        self.wanted.as_ref().is_some_and(|(wanted, _)| {
            let acks = wanted.acks.min(u32::try_from(wanted.members.len()).expect("few"));
            self.yields(&SyncList { acks, ..wanted.clone() }, flushed) >= self.published
        })
    }
}
