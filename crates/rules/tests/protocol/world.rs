//! A simulated cluster. Raft is a list of commands that every node applies at its own pace. Messages are delayed,
//! reordered and lost, processes crash, and disks lose WAL that was not flushed, and sometimes more.
//!
//! Every node may believe at any time that it is the Raft leader and propose commands based on old knowledge, and
//! commands arrive late too. `apply`, `plan`, `reconcile` and `Confirmation` are the real code; everything else is as
//! simple as possible.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use understudy_rules::failover::plan::plan;
use understudy_rules::health::assess::assess;
use understudy_rules::health::observation::{FetchOrder, NodeObservation, NodeReport};
use understudy_rules::members::membership::{MembershipStep, RaftMembers, next_step};
use understudy_rules::reads::confirm::confirms;
use understudy_rules::reads::read_lease::{Grants, counted_until_ms};
use understudy_rules::settings::LinearizableReads;
use understudy_rules::state::command::{Command, Outcome, apply};
use understudy_rules::state::{ClusterState, Member, MemberKind, Settings, Tags};
use understudy_types::{ClusterVersion, Generation, Incarnation, NodeId, SegmentSize, SyncMode, SystemId, TimelineId};

use crate::invariants::{self, Verdict};
use crate::node::{Ack, Byte, Node, Read, TIMEOUT_MS};
use crate::rng::Rng;

/// A rule that the nodes break on purpose, to test that the invariants detect it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cheat {
    Nothing,
    /// A standby continues to receive and acknowledge after its seal.
    AcknowledgesAfterSeal,
    /// A damaged node does not report its damage.
    HidesDamage,
    /// The primary uses only the new list as soon as it has proposed it.
    ForgetsTheOldRule,
    /// Any process of the promoted node opens the timeline.
    AnyProcessOpens,
    /// A node reports its seal as complete and its WAL as flushed before it has flushed the WAL.
    SealsBeforeTheFlush,
    /// A voter still confirms an older primary after its seal.
    ConfirmsAfterSeal,
    /// The leader does not wait until leases have expired.
    IgnoresLeases,
    /// A restarted voter does not know that it may have granted leases.
    ForgetsGrants,
    /// The leader adds the next voter before the primary uses the last one.
    ForgetsTheOldVoters,
}

#[derive(Debug, Clone, Copy)]
pub struct Config {
    pub seed: u64,
    pub mode: SyncMode,
    pub damage: bool,
    pub cheat: Cheat,
    /// Whether an operator changes the settings all the time, but never from or to mode `async`.
    pub operator: bool,
    /// Whether the primary reads by leases.
    pub lease: bool,
    /// Whether the cluster begins with one or three nodes, and others join it.
    pub joins: bool,
}

/// What a primary asks the voters with a heartbeat.
#[derive(Debug, Clone, Copy)]
pub struct Asked {
    pub round: u64,
    pub timeline: TimelineId,
    /// The generation of the last change of the voters that the primary has applied.
    pub voters_version: Generation,
    pub lease_ms: u64,
    /// By the clock of the primary.
    pub sent_at_ms: u64,
}

#[expect(clippy::large_enum_variant, reason = "few messages are in flight at a time")]
pub enum Message {
    Heartbeat { from: NodeId, to: NodeId, report: Box<NodeReport>, order: Option<FetchOrder>, asked: Option<Asked> },
    Confirm { from: NodeId, to: NodeId, to_incarnation: Incarnation, asked: Asked, confirmed: bool, granted_ms: u64 },
    Ack { from: NodeId, to: NodeId, to_incarnation: Incarnation, timeline: TimelineId, ack: Ack },
    Command { from: NodeId, command: Command },
}

pub struct World {
    pub config: Config,
    pub rng: Rng,
    pub now_ms: u64,
    pub nodes: BTreeMap<NodeId, Node>,
    /// The cluster state before the first command and after each command.
    pub states: Vec<ClusterState>,
    pub messages: Vec<Message>,
    pub next_number: u64,
    /// The longest prefix of WAL that was ever acknowledged. Outside mode `async`, it must never be lost.
    pub acknowledged: Vec<Byte>,
    /// The process that opened each timeline.
    pub opened: BTreeMap<TimelineId, (NodeId, Incarnation)>,
    /// Whether faults happen.
    pub faults: bool,
    /// The nodes that are disconnected from all others.
    pub isolated: BTreeSet<NodeId>,
    pub reads_answered: usize,
    pub leased_reads: usize,
}

fn member(id: NodeId, rng: &mut Rng, index: usize, of: usize) -> Member {
    // Of five nodes, the first three are always normal members, so that the cluster can work.
    let special = index >= 3 || (of == 3 && index == 2);
    let kind = if special { rng.below(6) } else { 9 };
    Member {
        name: format!("n{id}").parse().expect("a name"),
        address: String::new(),
        voter: kind != 0 || of < 5,
        kind: MemberKind::from_flags(kind == 1, false),
        tags: Tags {
            failover_priority: if kind == 2 { 0 } else { rng.between(1, 2) as u32 },
            no_sync: kind == 3,
            ..Tags::default()
        },
    }
}

impl World {
    pub fn new(config: Config) -> Self {
        let mut rng = Rng::new(config.seed);
        let count = if config.joins { [1, 1, 3] } else { [3, 3, 5] }[rng.below(3)];
        let ids: Vec<NodeId> = (1..=count as u64).map(NodeId::new).collect();
        let members: BTreeMap<NodeId, Member> =
            ids.iter().enumerate().map(|(index, id)| (*id, member(*id, &mut rng, index, count))).collect();
        let nodes = ids.iter().map(|id| (*id, Node::new(*id, !members[id].kind.has_data()))).collect();
        let settings = Settings {
            synchronous_standby_names: if count == 5 && rng.one_in(2) { "ANY 2 (*)" } else { "ANY 1 (*)" }.to_owned(),
            sync_mode: config.mode,
            primary_timeout_ms: TIMEOUT_MS,
            linearizable_reads: if config.lease { LinearizableReads::Lease } else { LinearizableReads::Quorum },
            ..Settings::default()
        };
        let mut state = ClusterState::default();
        let (system_id, segment_size, version) = (SystemId::new(7), SegmentSize::MIN, ClusterVersion::NEWEST);
        let bootstrap =
            Command::Bootstrap { system_id, members, segment_size, settings, version, origin: None, access: None };
        let outcome = apply(&mut state, &bootstrap);
        assert!(matches!(outcome, Outcome::Applied { .. }), "{outcome:?}");
        let mut world = Self {
            config,
            rng,
            now_ms: 10_000,
            nodes,
            states: vec![ClusterState::default(), state],
            messages: Vec::new(),
            next_number: 1,
            acknowledged: Vec::new(),
            opened: BTreeMap::new(),
            faults: true,
            isolated: BTreeSet::new(),
            reads_answered: 0,
            leased_reads: 0,
        };
        for id in ids.iter().filter(|_| config.lease) {
            // The rates of two clocks differ by less than the margin of 10 percent.
            let clock_permille = world.rng.between(951, 1_049) as u64;
            world.node(*id).clock_permille = clock_permille;
        }
        ids.into_iter().for_each(|id| world.start(id));
        world
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub fn latest(&self) -> &ClusterState {
        self.states.last().expect("never empty")
    }

    /// Starts a node that is no member yet.
    pub fn add_node(&mut self) -> NodeId {
        let id = NodeId::new(self.nodes.len() as u64 + 1);
        let node = Node { raft_applied: self.states.len() - 1, ..Node::new(id, false) };
        self.nodes.insert(id, node);
        if self.config.lease {
            self.node(id).clock_permille = self.rng.between(951, 1_049) as u64;
        }
        self.start(id);
        id
    }

    pub fn next_serial(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    pub fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("a node")
    }

    /// Starts a new process. Recovery finds all flushed WAL and some of the rest, or less if the disk is damaged.
    pub fn start(&mut self, id: NodeId) {
        let incarnation = Incarnation::new(self.next_serial());
        let now_ms = self.now_ms;
        let may_be_damaged = self.config.damage && self.faults;
        let (known, keeps) = {
            let node = &self.nodes[&id];
            let (flushed, written, applied) = (node.flushed, node.wal.len(), node.applied);
            let (known, damaged) = (node.raft_applied, may_be_damaged && self.rng.one_in(6));
            let keeps = if damaged { self.rng.between(applied, flushed) } else { self.rng.between(flushed, written) };
            (self.rng.between(known / 2, known).max(1), keeps)
        };
        let state = self.states[known].clone();
        let cheat = self.config.cheat;
        let node = self.node(id);
        node.up = true;
        node.incarnation = incarnation;
        if keeps < node.flushed {
            node.damage_epoch += 1;
            node.damaged = cheat != Cheat::HidesDamage;
        }
        node.wal.truncate(keeps);
        node.flushed = keeps;
        node.safe = node.applied;
        node.primary_heard_at_ms = now_ms;
        let known_ms = if cheat == Cheat::ForgetsGrants { 0 } else { node.promised_lease_ms };
        node.grants = Grants::at_start(known_ms, node.clock_ms(now_ms));
        node.learn(known, &state, now_ms);
    }

    pub fn commit(&mut self, command: &Command) -> Verdict {
        let mut state = self.latest().clone();
        if let Outcome::Applied { .. } = apply(&mut state, command) {
            self.states.push(state);
            invariants::after_commit(self, command)?;
        }
        Ok(())
    }

    pub fn connected(&self, one: NodeId, other: NodeId) -> bool {
        !self.isolated.contains(&one) && !self.isolated.contains(&other)
    }

    /// Sends a message, unless the network loses it. A sent message may arrive at any later time.
    pub fn send(&mut self, message: Message) {
        let arrives = match &message {
            Message::Heartbeat { from, to, .. } | Message::Confirm { from, to, .. } | Message::Ack { from, to, .. } => {
                self.connected(*from, *to)
            }
            Message::Command { from, .. } => self.connected(*from, *from),
        };
        if arrives && !(self.faults && self.rng.one_in(8)) {
            self.messages.push(message);
        }
    }

    pub fn deliver(&mut self, index: usize) -> Verdict {
        match self.messages.swap_remove(index) {
            Message::Heartbeat { from, to, report, order, asked } => {
                self.receive_heartbeat(from, to, *report, order, asked);
                Ok(())
            }
            Message::Confirm { from, to, to_incarnation, asked, confirmed, granted_ms } => {
                let node = self.node(to);
                let leases = node.state.settings.wanted_lease_ms() > 0;
                let Some(primary) = &mut node.primary else { return Ok(()) };
                if node.up && node.incarnation == to_incarnation && primary.timeline == asked.timeline {
                    primary.confirmation.on_reply(from, asked.round, confirmed);
                    if let Some(until_ms) = counted_until_ms(asked.sent_at_ms, granted_ms, 10).filter(|_| leases) {
                        primary.confirmation.on_grant(from, until_ms);
                    }
                }
                self.answer_reads(to)
            }
            Message::Ack { from, to, to_incarnation, timeline, ack } => {
                let node = self.node(to);
                let Some(primary) = &mut node.primary else { return Ok(()) };
                let connected = primary.acks.get(&from).is_some_and(|known| known.incarnation == ack.incarnation);
                if node.up && node.incarnation == to_incarnation && primary.timeline == timeline && connected {
                    primary.acks.insert(from, ack);
                }
                Ok(())
            }
            Message::Command { command, .. } => self.commit(&command),
        }
    }

    fn receive_heartbeat(
        &mut self,
        from: NodeId,
        to: NodeId,
        report: NodeReport,
        order: Option<FetchOrder>,
        asked: Option<Asked>,
    ) {
        let now_ms = self.now_ms;
        let cheats = self.config.cheat == Cheat::ConfirmsAfterSeal;
        let node = self.node(to);
        if !node.up {
            return;
        }
        let is_primary = node.state.primary().is_some_and(|primary| primary.node == from);
        if is_primary && report.timeline == node.state.timeline() {
            node.primary_heard_at_ms = now_ms;
        }
        node.fetch_order = order.or(node.fetch_order);
        let to_incarnation = report.incarnation;
        node.heard.insert(from, NodeObservation::own(Arc::new(report), now_ms));
        if let Some(asked) = asked {
            let knows_the_voters =
                node.state.members.contains_key(&to) && node.state.voters_generation == asked.voters_version;
            let confirmed = cheats || (confirms(node.sealed, asked.timeline) && knows_the_voters);
            let clock_ms = node.clock_ms(now_ms);
            let granted_ms = if confirmed { node.grants.grant(asked.lease_ms, clock_ms) } else { 0 };
            self.send(Message::Confirm { from: to, to: from, to_incarnation, asked, confirmed, granted_ms });
        }
    }

    pub fn heartbeat(&mut self, from: NodeId, order: Option<FetchOrder>) -> Verdict {
        let now_ms = self.now_ms;
        let acknowledged = self.acknowledged.len();
        let reads = self.rng.one_in(2);
        let node = self.node(from);
        let (lease_ms, sent_at_ms) = (node.state.settings.wanted_lease_ms(), node.clock_ms(now_ms));
        let voters_version = node.state.voters_generation;
        let mut asked = None;
        if let Some(primary) = &mut node.primary {
            if reads && primary.reads.len() < 4 {
                let (round, visible) = (primary.round + 1, primary.published);
                primary.reads.push(Read { round, visible, acknowledged });
            }
            primary.round += 1;
            primary.confirmation.start_round(primary.round, now_ms);
            asked =
                Some(Asked { round: primary.round, timeline: primary.timeline, voters_version, lease_ms, sent_at_ms });
        }
        let mut report = node.report(now_ms);
        if self.config.cheat == Cheat::IgnoresLeases {
            report.lease_left_ms = 0;
        }
        for to in self.ids().into_iter().filter(|to| *to != from) {
            self.send(Message::Heartbeat { from, to, report: Box::new(report.clone()), order, asked });
        }
        self.answer_reads(from)
    }

    fn answer_reads(&mut self, id: NodeId) -> Verdict {
        let Some(primary) = &mut self.node(id).primary else { return Ok(()) };
        let Some(confirmed) = primary.confirmation.confirmed_round() else { return Ok(()) };
        let (answered, waiting): (Vec<Read>, Vec<Read>) =
            primary.reads.iter().partition(|read| read.round <= confirmed);
        primary.reads = waiting;
        self.reads_answered += answered.len();
        answered.into_iter().try_for_each(|read| invariants::invariant_linear(self, id, read))
    }

    /// Answers a read without asking the voters, if the primary holds a lease.
    pub fn read_by_lease(&mut self, id: NodeId) -> Verdict {
        let acknowledged = self.acknowledged.len();
        let node = &self.nodes[&id];
        let Some(primary) = &node.primary else { return Ok(()) };
        let until_ms = primary.confirmation.leased_until_ms();
        if until_ms.is_none_or(|until_ms| node.clock_ms(self.now_ms) >= until_ms) {
            return Ok(());
        }
        let read = Read { round: 0, visible: primary.published, acknowledged };
        self.leased_reads += 1;
        invariants::invariant_linear(self, id, read)
    }

    /// The next change of the voters. Raft itself has changed its own already.
    fn change_members(&self, id: NodeId) -> Option<Command> {
        let node = &self.nodes[&id];
        let mut observations = node.observations(self.now_ms);
        if self.config.cheat == Cheat::ForgetsTheOldVoters {
            observations
                .nodes
                .values_mut()
                .for_each(|seen| Arc::make_mut(&mut seen.report).generation = Generation::new(u64::MAX));
        }
        let voters = node.state.present_voters().into_iter().chain(node.state.joining).collect();
        let raft =
            RaftMembers { voters, learners: node.state.members.keys().copied().collect(), ..RaftMembers::default() };
        match next_step(&node.state, &raft, &assess(&node.state, &observations, self.now_ms))? {
            MembershipStep::Propose(command) => Some(*command),
            MembershipStep::AddLearner { .. } | MembershipStep::SetVoters(_) | MembershipStep::Forget(_) => None,
        }
    }

    /// Acts as the Raft leader. Any node may believe that it is the leader.
    pub fn lead(&mut self, id: NodeId) -> Verdict {
        let node = &self.nodes[&id];
        let planned =
            plan(&node.state, &assess(&node.state, &node.observations(self.now_ms), self.now_ms), self.now_ms, 0);
        let step = if self.config.joins { self.change_members(id) } else { None };
        for command in planned.command.into_iter().chain(step) {
            self.send(Message::Command { from: id, command });
        }
        if planned.fetch_order.is_some_and(|order| order.winner == id) {
            self.node(id).fetch_order = planned.fetch_order;
        }
        planned.fetch_order.map_or(Ok(()), |order| self.heartbeat(id, Some(order)))
    }
}
