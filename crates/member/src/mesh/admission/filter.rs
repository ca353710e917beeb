//! Checks the messages between members: whether their sender counts, and what they say about this process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use understudy_api::internal::{self, Greeting};
use understudy_raft::{AppliedState, DurableState};
use understudy_rules::members::roster::{HighWaterMarks, PREDECESSOR_MS_MAX, Roster, Route};
use understudy_types::{Incarnation, Lsn, NodeId, TimelineId, WatchExt, millis};

use super::Revert;
use crate::directory::promises::Promises;
use crate::mesh::{LocalNode, OutgoingHeartbeat, VoterState};

/// What this process may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum IdentityState {
    /// Nothing: it asks the other members first.
    #[default]
    Starting,
    /// Everything, as long as no member objects.
    Admitted,
    /// Nothing: another process runs as this member.
    Copy,
    /// Nothing: its disk has gone back.
    Reverted,
    /// Only Raft, under the rules for a reverted node.
    CatchingUp,
}

/// Why this process must not act as its member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum IdentityConflict {
    /// The member `by` hears another process.
    Rival {
        by: NodeId,
    },
    WentBack(Revert),
    /// This is a non-voter. While it was away, the voter `by` has gone back and has then passed its old marks.
    Forked {
        by: NodeId,
    },
}

/// Where the filter learns the members and how far this node's disk has come.
#[derive(Debug)]
pub(crate) struct Sources {
    pub raft: watch::Receiver<DurableState>,
    pub applied: watch::Receiver<Arc<AppliedState>>,
    pub voter: watch::Receiver<VoterState>,
    pub outgoing: watch::Receiver<OutgoingHeartbeat>,
}

#[derive(Debug, Default)]
struct State {
    identity_state: IdentityState,
    roster: Roster,
    /// The most that this process has had on its disk.
    had: HighWaterMarks,
    /// Until the data is open, the end of the WAL is unknown.
    has_opened: bool,
    /// The most that other members remember of this one.
    remembered: HighWaterMarks,
    /// The members that have had the chance to object.
    met: BTreeSet<NodeId>,
    /// The members that hear another process, with the times of their first and their last conflict.
    rival_heard_by: BTreeMap<NodeId, (u64, u64)>,
    /// Another member has connected to this process since the last call of [`PeerFilter::has_replaced_rival`].
    was_reached: bool,
    /// The non-voters whose history is not that of this node.
    forked: BTreeSet<NodeId>,
    /// The voter that has said that of this node.
    forked_from: Option<NodeId>,
    streams: u64,
}

#[derive(Debug)]
pub struct PeerFilter {
    me: LocalNode,
    began: Instant,
    /// Set when Raft has started, which needs the filter first.
    sources: OnceLock<Sources>,
    state: Mutex<State>,
    /// The first conflict after the admission.
    late_conflict: watch::Sender<Option<IdentityConflict>>,
}

impl PeerFilter {
    /// `known` are the marks of the other members that an earlier process has heard.
    pub(crate) fn new(me: LocalNode, known: BTreeMap<NodeId, HighWaterMarks>) -> Self {
        let mut state = State::default();
        known.into_iter().for_each(|(node, marks)| state.roster.remember(node, marks));
        let (sources, late_conflict) = Default::default();
        Self { me, began: Instant::now(), sources, state: Mutex::new(state), late_conflict }
    }

    /// Must be called before the port for other nodes is served.
    pub(crate) fn connect(&self, sources: Sources, Promises { reverts, damage_epoch, .. }: Promises) {
        self.state.lock().had = HighWaterMarks { reverts, damage_epoch, ..HighWaterMarks::default() };
        self.sources.set(sources).expect("a gate is connected once");
    }

    fn now_ms(&self) -> u64 {
        millis(self.began.elapsed())
    }

    /// Admits this process, unless a member has objected.
    pub(crate) fn open(&self) -> Result<(), IdentityConflict> {
        let mut state = self.state.lock();
        self.conflict(&mut state).map_or(Ok(()), Err)?;
        state.identity_state = IdentityState::Admitted;
        Ok(())
    }

    pub(crate) fn set_identity_state(&self, identity_state: IdentityState) {
        self.state.lock().identity_state = identity_state;
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state.lock().identity_state == IdentityState::Admitted
    }

    /// Waits until a member objects to the admitted process. The filter is closed by then.
    pub(crate) async fn late_conflict(&self) -> IdentityConflict {
        let mut conflicts = self.late_conflict.subscribe();
        let conflict = conflicts.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        conflict.expect("the gate has the sender")
    }

    /// Compares the opened WAL with what the others remember. Returns whether the node may use it.
    pub(crate) fn check_wal(&self, damage_epoch: u64, end: Lsn) -> bool {
        let mut state = self.state.lock();
        state.had = state.had.max(HighWaterMarks { damage_epoch, lsn: end, ..state.had });
        state.has_opened = true;
        self.close_on_conflict(&mut state);
        state.identity_state == IdentityState::Admitted
    }

    /// The most that other members remember of this one.
    pub(crate) fn remembered(&self) -> HighWaterMarks {
        self.state.lock().remembered
    }

    pub(crate) fn forget_rival(&self) {
        self.state.lock().rival_heard_by.clear();
    }

    /// Whether no member hears a rival any more, and one has connected to this process since the last call.
    pub(crate) fn has_replaced_rival(&self) -> bool {
        let mut state = self.state.lock();
        std::mem::take(&mut state.was_reached) && state.rival_heard_by.is_empty()
    }

    /// Whether a refused second process of `node` runs.
    pub fn has_copy(&self, node: NodeId) -> bool {
        self.state.lock().roster.has_copy(node, self.now_ms())
    }

    /// Whether a process other than this one runs as `node`.
    pub(crate) fn has_rival(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.state.lock().roster.running(node, self.now_ms()).is_some_and(|running| running != incarnation)
    }

    /// Whether `node` may get reports of this process. It first gets the chance to object.
    pub(crate) fn may_report_to(&self, node: NodeId) -> bool {
        let state = self.state.lock();
        state.identity_state == IdentityState::Admitted && state.met.contains(&node)
    }

    /// Also forgets the nodes that are no members.
    pub(crate) fn marks_of_members(&self) -> BTreeMap<NodeId, HighWaterMarks> {
        let Some(applied) = self.sources.get().map(|sources| sources.applied.get()) else { return BTreeMap::new() };
        let mut state = self.state.lock();
        // A node that has lost its Raft log does not know the members yet.
        let may_be_member = |node| !applied.state.is_bootstrapped() || applied.state.members.contains_key(&node);
        state.roster.retain(may_be_member);
        state.met.retain(|node| may_be_member(*node));
        state.forked.retain(|node| may_be_member(*node));
        state.roster.marks().filter(|(_, marks)| *marks != HighWaterMarks::default()).collect()
    }

    /// The number for a new heartbeat stream.
    pub(crate) fn begin_stream(&self) -> u64 {
        let mut state = self.state.lock();
        state.streams += 1;
        state.streams
    }

    pub(crate) fn end_stream(&self, node: NodeId, stream: u64) {
        self.state.lock().roster.close(node, stream);
    }

    /// What this process tells `node`, which may be its own member.
    pub(crate) fn greeting(&self, node: NodeId) -> Option<Greeting> {
        let applied = self.sources.get()?.applied.get();
        let cluster = &applied.state;
        let timeline = if cluster.is_non_voter(self.me.node_id) { cluster.timeline() } else { TimelineId::default() };

        let mut state = self.state.lock();
        let marks = self.own_marks(&mut state);
        let running = match node == self.me.node_id {
            true => (state.identity_state != IdentityState::Copy).then_some(self.me.incarnation),
            false => state.roster.running(node, self.now_ms()),
        };
        Some(Greeting {
            node_id: self.me.node_id.get(),
            incarnation: self.me.incarnation.get(),
            target_node_id: node.get(),
            marks: (state.identity_state == IdentityState::Admitted).then(|| marks_to_wire(marks)),
            target_marks: Some(marks_to_wire(state.roster.marks_of(node))),
            target_incarnation: running.unwrap_or_default().get(),
            is_copy: state.identity_state == IdentityState::Copy,
            target_has_copy: node != self.me.node_id && state.roster.has_copy(node, self.now_ms()),
            timeline: timeline.get(),
            history_digest: cluster.history_digest(timeline).unwrap_or_default(),
            target_has_forked: state.forked.contains(&node),
        })
    }

    /// Takes a message of a process of `node`, and returns whether that process counts as the member. The first message of a
    /// stream has a greeting.
    pub(crate) fn meet(
        &self,
        node: NodeId,
        incarnation: Incarnation,
        greeting: Option<&Greeting>,
        route: Route,
        is_answer: bool,
    ) -> bool {
        // A removed member must not be able to make this one doubt its own disk.
        let is_former =
            |sources: &Sources| sources.applied.with(|applied| applied.state.former_members.contains_key(&node));
        let greeting = greeting.filter(|_| !self.sources.get().is_some_and(is_former));
        let (mut state, now_ms) = (self.state.lock(), self.now_ms());
        let counts = node != self.me.node_id && state.roster.admit(node, incarnation, route, now_ms);
        if counts {
            state.met.insert(node);
            state.was_reached |= !route.is_at_address && greeting.is_none_or(|greeting| !greeting.is_copy);
        }
        let Some(greeting) = greeting.filter(|greeting| greeting.target_node_id == self.me.node_id.get()) else {
            return counts;
        };
        if greeting.is_copy && incarnation != self.me.incarnation {
            state.roster.note_copy(node, now_ms);
        }
        if !counts && node != self.me.node_id {
            return false;
        }
        if greeting.target_has_copy {
            state.roster.note_copy(self.me.node_id, now_ms);
        }
        if let Some(marks) = &greeting.marks {
            state.roster.remember(node, marks_from_wire(marks));
        }
        if let Some(marks) = greeting.target_marks.as_ref().filter(|_| counts) {
            state.remembered = state.remembered.max(marks_from_wire(marks));
        }
        if counts {
            self.compare_histories(&mut state, node, greeting);
        }
        // Only in an answer has the sender taken this process into account.
        if is_answer && self.is_refused_by(greeting) {
            state.rival_heard_by.entry(node).or_insert((now_ms, now_ms)).1 = now_ms;
        } else if is_answer {
            state.rival_heard_by.remove(&node);
        }
        self.close_on_conflict(&mut state);
        counts
    }

    /// A voter checks the history of the non-voter `node`, and a non-voter takes the result from the voter `node`.
    fn compare_histories(&self, state: &mut State, node: NodeId, greeting: &Greeting) {
        let Some(applied) = self.sources.get().map(|sources| sources.applied.get()) else { return };
        let cluster = &applied.state;
        match (cluster.is_non_voter(self.me.node_id), cluster.is_non_voter(node)) {
            (true, false) if greeting.target_has_forked => state.forked_from = Some(node),
            (false, true) => {
                let own = cluster.history_digest(TimelineId::new(greeting.timeline));
                if own.is_some_and(|digest| digest != greeting.history_digest) {
                    state.forked.insert(node);
                }
            }
            _ => {}
        }
    }

    /// Whether the sender of this answer counts another process as this member.
    pub(crate) fn is_refused_by(&self, answer: &Greeting) -> bool {
        ![0, self.me.incarnation.get()].contains(&answer.target_incarnation)
    }

    /// Takes the greeting of a single call or its answer, and returns whether its sender counts.
    fn meet_in_call(&self, greeting: &Greeting, is_answer: bool) -> bool {
        let (node, incarnation) = (NodeId::new(greeting.node_id), Incarnation::new(greeting.incarnation));
        // A node of another cluster may run at a member's address.
        greeting.target_node_id == self.me.node_id.get()
            && self.meet(node, incarnation, Some(greeting), Route { is_at_address: is_answer, stream: None }, is_answer)
    }

    pub(crate) fn answer(&self, greeting: &Greeting) -> Option<Greeting> {
        self.meet_in_call(greeting, false);
        self.greeting(NodeId::new(greeting.node_id))
    }

    pub(crate) fn take_answer(&self, greeting: &Greeting) {
        self.meet_in_call(greeting, true);
    }

    /// The marks to tell the others. Also updates [`State::had`], so that it is never below anything that was told.
    fn own_marks(&self, state: &mut State) -> HighWaterMarks {
        let Some(Sources { raft, applied, voter, outgoing }) = self.sources.get() else {
            return HighWaterMarks::default();
        };
        let (raft, report) = (raft.get(), outgoing.with(|outgoing| outgoing.report.clone()));
        let damage_epoch = report.as_ref().map_or(0, |report| report.health.damage_epoch).max(state.had.damage_epoch);
        // Damaged data may be replaced by data that ends earlier.
        let whole = report.filter(|report| !report.health.damaged && report.health.damage_epoch == damage_epoch);
        let marks = HighWaterMarks {
            reverts: state.had.reverts,
            damage_epoch,
            raft_term: raft.term(),
            raft_index: applied.with(|applied| applied.index).min(raft.last_index()),
            sealed: voter.with(|voter| voter.sealed),
            lsn: whole.map_or(Lsn::INVALID, |report| report.wal.apply_lsn),
        };
        state.had = state.had.max(HighWaterMarks { raft_index: raft.last_index(), ..marks });
        marks
    }

    fn conflict(&self, state: &mut State) -> Option<IdentityConflict> {
        self.own_marks(state);
        let had = HighWaterMarks { lsn: if state.has_opened { state.had.lsn } else { Lsn::MAX }, ..state.had };
        // A member that was paused still reads the last heartbeats of the predecessor. That must not end an admitted process.
        let timeout_ms = if state.identity_state == IdentityState::Admitted { PREDECESSOR_MS_MAX } else { 0 };
        let lasting = state.rival_heard_by.iter().find(|(_, (first_ms, last_ms))| last_ms - first_ms >= timeout_ms);
        let rival = lasting.map(|(by, _)| IdentityConflict::Rival { by: *by });
        let revert = |found| Revert { node: self.me.node_id, known: state.remembered, found, ..Revert::default() };
        let went_back = || had.lost_since(state.remembered).map(revert).map(IdentityConflict::WentBack);
        rival.or(state.forked_from.map(|by| IdentityConflict::Forked { by })).or_else(went_back)
    }

    fn close_on_conflict(&self, state: &mut State) {
        if state.identity_state == IdentityState::Admitted
            && let Some(conflict) = self.conflict(state)
        {
            state.identity_state = IdentityState::Starting;
            self.late_conflict.send_replace(Some(conflict));
        }
    }

    fn check_raft_allowed(&self) -> Result<(), String> {
        let why = match self.state.lock().identity_state {
            IdentityState::Admitted | IdentityState::CatchingUp => return Ok(()),
            IdentityState::Starting => "is starting",
            IdentityState::Copy => "is a second process of its member",
            IdentityState::Reverted => "has gone back to an earlier state",
        };
        Err(format!("node {} {why}", self.me.node_id))
    }
}

impl understudy_raft::PeerFilter for PeerFilter {
    fn greet(&self, node: NodeId) -> Result<Option<Greeting>, String> {
        self.check_raft_allowed().map(|()| self.greeting(node))
    }

    fn check(&self, greeting: Option<&Greeting>, is_answer: bool) -> Result<(), String> {
        if let Some(greeting) = greeting
            && !self.meet_in_call(greeting, is_answer)
        {
            return Err(format!("another process runs as node {}", NodeId::new(greeting.node_id)));
        }
        self.check_raft_allowed()
    }

    fn lacks_wal(&self) -> bool {
        let report = self.sources.get().and_then(|sources| sources.outgoing.with(|outgoing| outgoing.report.clone()));
        report.is_none_or(|report| !report.has_usable_wal())
    }

    fn is_trusted(&self) -> bool {
        self.is_open()
    }
}

fn marks_to_wire(
    HighWaterMarks { reverts, damage_epoch, raft_term, raft_index, sealed, lsn }: HighWaterMarks,
) -> internal::Marks {
    internal::Marks { reverts, damage_epoch, raft_term, raft_index, sealed_timeline: sealed.get(), lsn: lsn.get() }
}

fn marks_from_wire(marks: &internal::Marks) -> HighWaterMarks {
    let internal::Marks { reverts, damage_epoch, raft_term, raft_index, sealed_timeline, lsn } = *marks;
    HighWaterMarks {
        reverts,
        damage_epoch,
        raft_term,
        raft_index,
        sealed: TimelineId::new(sealed_timeline),
        lsn: Lsn::new(lsn),
    }
}

#[cfg(test)]
mod tests;
