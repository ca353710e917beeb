//! The sync-list manager: changes the sync list so that the list in Raft is correct at every moment.
//!
//! The primary runs one [`SyncManager`] for each timeline that it opens. The manager does no IO and reads no clock. The
//! `handle_*` methods report events; the published positions and [`SyncManager::poll_proposal`] are the output. The
//! manager keeps INV-DURABLE on the primary: in whichever list an election finds in Raft, any
//! `max(1, |members| - acks + 1)` undamaged members together have everything that was acknowledged.
//!
//! # The published positions
//!
//! | position | what the standbys have done with the WAL | never above | used by |
//! |---|---|---|---|
//! | `remote_write_lsn` | written | the local flush | commits at `remote_write` |
//! | `safe_lsn` | flushed | the local flush | the applier, and so commits at `on` |
//! | `remote_apply_lsn` | applied | the safe LSN | commits at `remote_apply` |
//!
//! If no acknowledgements are required (mode `async`, or the primary alone), the first two positions equal the local
//! flush, and the third equals the safe LSN.
//!
//! # Why a commit acknowledged at `remote_write` survives
//!
//! Let L be the position that was published for the commit, k the number of acknowledgements, and M the members of the
//! list that an election finds in Raft.
//!
//! 1. The primary has flushed L, and k members of M have written L.
//! 2. A node that seals first flushes everything that it has written. After a crash of only the process, recovery
//!    flushes what the operating system still has. So these k members report at least L, unless one of their hosts
//!    crashed, which INV-DURABLE excepts.
//! 3. An election needs so many members that one of the k is among them, so the new timeline begins at or above L.
//! 4. If u members are not counted, at least k - u of the counted members have L. So the (k - u)-th highest position is
//!    at least L, and so is the position of the old primary if it counts. Therefore F, the highest LSN that may have
//!    been acknowledged, is at or above L.
//! 5. The winner starts with safe LSN F and lists only nodes with a position at or above F. So L is visible on the
//!    winner before its first answer, a repeated request finds the commit, and the new list is correct.
//!
//! The new manager also starts with `remote_write_lsn` F, but with an invalid `remote_apply_lsn`, because no node is
//! known to have applied F.
//!
//! The argument needs a list in Raft that is correct for *written* WAL too. So a new list is proposed only when its
//! rule alone yields the highest `remote_write_lsn` ever published, from what its members have written, and the highest
//! safe LSN, from what they have flushed. `remote_apply_lsn` needs no condition, because it never exceeds the safe LSN.
//!
//! # How the list changes
//!
//! | stage | list in Raft | rules in force | ends when |
//! |---|---|---|---|
//! | settled | old | old | another list is wanted |
//! | prepared | old | old and new | the new rule alone yields the highest positions ever published |
//! | outstanding | old or new: unknown | old and new | the applied generation passes the planned one |
//! | settled | the applied one | the applied one | |
//!
//! - *Prepared*: both rules apply, so that what becomes safe from now on is also on the members of the new list, and
//!   they can catch up. The new list is proposed only after that, because Raft may commit a command that was sent
//!   without this node's knowledge, and an election would use the new list without the members of the old one.
//! - *Outstanding*: both rules apply, because either list may be in Raft. A command can be applied only at the
//!   generation that it was planned against. So after the applied generation has passed this one, the applied list is
//!   correct. A lost answer, a timeout or a new Raft leader does not end this stage; the same command is proposed
//!   again. Only one proposal is outstanding, because a second one would add a third possible list.
//! - Published positions never decrease, because standbys and clients know them already. If a rule yields less for a
//!   while, the position stays where it is.
//!
//! A prepared change is not visible to others and is planned again after every event. So a standby that reconnects
//! before its removal was proposed stays on the list without any proposal.
//!
//! # Which standbys are wanted
//!
//! A standby joins the list only if it streams and has acknowledged on this connection, is undamaged, holds data,
//! matches the setting or stands in, and is not `no_sync`, neither by its tag nor by its report. (A node that was restarted with
//! `no_sync` is removed because of its report, and its tag is changed afterwards.)
//!
//! A standby stays on the list while it is connected, even in catchup after a reconnect, unless it starves: WAL is due,
//! but none arrives. A standby that the promotion has listed has until [`SyncManager::handle_grace_over`] to connect;
//! otherwise every failover would begin with an empty list. See the module `wanted` for the modes, and `standbys` for
//! which acknowledgements count.
//!
//! # Elections
//!
//! During an election the manager proposes nothing. Until the node seals, the positions still advance under the rules
//! in force, and the F of that election covers them. When the applied state has another timeline or another primary,
//! the positions no longer advance.

mod async_lag;
mod describe;

use std::collections::{BTreeMap, BTreeSet};

use understudy_types::{DurabilityLevel, Generation, Incarnation, Lsn, NodeId, TimelineId};

use super::applied::{AppliedSyncState, PrimaryState};
use super::rule::{SyncRule, holds, safe_lsn};
use super::standbys::{AckEffect, AckPosition, AckedPositions, ConnectionId, Report, Standby, Standbys};
use super::waiting::{WaitsFor, waits_for};
use super::wanted::{SyncCandidate, wanted_list};
use crate::health::observation::StreamState;
use crate::state::command::Command;
use crate::state::{ClusterState, SyncList};

/// Manages the sync-standby list of the primary of one timeline; see the module documentation.
///
/// Invariants:
/// - `remote_apply_lsn <= safe_lsn <= remote_write_lsn`.
/// - None of these positions ever decreases. None exceeds the local flush, except for the safe LSN that the timeline
///   starts with.
/// - At most one of `prepared` and `outstanding` is set, and `outstanding` ends only with a higher generation.
/// - `rules` contains the rule of the applied list, and that of `prepared` or `outstanding`.
#[derive(Debug, Clone)]
pub struct SyncManager {
    // The highest positions that were ever published.
    safe_lsn: Lsn,
    remote_write_lsn: Lsn,
    remote_apply_lsn: Lsn,

    /// The flushed position that the rules in force yield now. Unlike the safe LSN, this position can fall.
    listed_lsn: Lsn,
    /// How far the primary has flushed its own WAL.
    local_flush: Lsn,
    applied: AppliedSyncState,
    standbys: Standbys,
    /// If set, a standby that the promotion listed and that has never connected counts as disconnected.
    is_grace_over: bool,
    /// The standbys whose address an empty node has taken; see [`SyncManager::handle_replaced_by_empty_node`].
    emptied: BTreeSet<NodeId>,
    /// The standbys that receive no WAL; see [`SyncManager::handle_starving`].
    starving: BTreeSet<NodeId>,
    /// The wanted list, if it differs from the applied one and no proposal is outstanding.
    prepared: Option<SyncList>,
    /// The proposal that was handed out, and whose result is not known yet.
    outstanding: Option<Proposal>,
    /// The rules in force. An LSN is safe if all of them agree.
    rules: Vec<SyncRule>,
}

/// A SetSync command that Raft may have applied, or may still apply.
#[derive(Debug, Clone)]
struct Proposal {
    /// The generation that the command was planned against. Raft applies the command at no other one.
    generation: Generation,
    list: SyncList,
    /// For each member of the list, the damage epoch under which it acknowledged.
    damage_epochs: BTreeMap<NodeId, u64>,
}

impl SyncManager {
    /// Creates the manager of `timeline`, which `me` has just opened with `safe_lsn`.
    ///
    /// Panics if `timeline` is not in `state`, because a timeline is opened only after its Promote was applied.
    pub fn new(me: NodeId, timeline: TimelineId, safe_lsn: Lsn, state: &ClusterState) -> Self {
        assert!(state.timeline() >= timeline, "timeline {timeline} is not in the applied cluster state");

        let mut manager = Self {
            safe_lsn,
            remote_write_lsn: safe_lsn,
            remote_apply_lsn: Lsn::INVALID,
            listed_lsn: Lsn::INVALID,
            local_flush: Lsn::INVALID,
            applied: AppliedSyncState::read(me, timeline, state),
            standbys: Standbys::default(),
            is_grace_over: false,
            emptied: BTreeSet::new(),
            starving: BTreeSet::new(),
            prepared: None,
            outstanding: None,
            rules: Vec::new(),
        };
        manager.on_applied_state();
        manager
    }

    /// The primary has flushed its own WAL up to `lsn`. A smaller value than before is ignored.
    pub fn handle_local_flush(&mut self, lsn: Lsn) {
        self.local_flush = self.local_flush.max(lsn);
        self.publish();
    }

    /// A standby has connected on this timeline. The new connection replaces an older one of the same node, whose
    /// events are ignored from now on.
    pub fn handle_connected(&mut self, id: ConnectionId, node: NodeId, incarnation: Incarnation, damage_epoch: u64) {
        self.emptied.remove(&node);
        self.standbys.connected(id, node, incarnation, damage_epoch);
        self.replan();
    }

    /// A standby has sent an acknowledgement on this timeline.
    pub fn handle_ack(&mut self, id: ConnectionId, ack: AckPosition) {
        match self.standbys.acked(id, ack) {
            AckEffect::Nothing => {}
            AckEffect::FirstOfConnection => self.replan(),
            AckEffect::Further => self.publish(),
        }
    }

    /// The state of a walsender has changed.
    pub fn handle_state(&mut self, id: ConnectionId, state: StreamState) {
        if self.standbys.changed_state(id, state) {
            self.replan();
        }
    }

    /// A connection was closed.
    pub fn handle_disconnected(&mut self, id: ConnectionId) {
        if self.standbys.disconnected(id) {
            self.replan();
        }
    }

    /// A node's heartbeat has arrived.
    pub fn handle_report(&mut self, node: NodeId, report: Report) {
        if self.standbys.reported(node, report) {
            self.replan();
        }
    }

    /// An empty node has taken the address of the standby `node`. Until the standby connects again, it is not wanted on
    /// the list, even if commits have to wait, where the standby would otherwise stay and prevent its own replacement.
    pub fn handle_replaced_by_empty_node(&mut self, node: NodeId) {
        if self.emptied.insert(node) {
            self.replan();
        }
    }

    /// Replaces the set of starving standbys, which receive no WAL and so count as disconnected. Each standby comes with
    /// the end of its WAL.
    pub fn handle_starving(&mut self, standbys: impl IntoIterator<Item = (NodeId, Lsn)>) {
        let mut starving = BTreeSet::new();
        for (node, wal_end) in standbys {
            // The finding comes from heartbeats, which may be old. An acknowledgement of later WAL overrules it.
            let has_received_more = self.standbys.get(node).is_some_and(|standby| standby.ack.write > wal_end);
            if !has_received_more {
                starving.insert(node);
            }
        }

        if self.starving != starving {
            self.starving = starving;
            self.replan();
        }
    }

    /// Ends the time to connect after a promotion: from now on, a listed standby that never connected is disconnected.
    ///
    /// This event must come once, `primary_timeout` after the timeline was opened.
    pub fn handle_grace_over(&mut self) {
        self.is_grace_over = true;
        self.replan();
    }

    /// The applied cluster state has changed. A state that is not newer than the last one is ignored.
    pub fn handle_cluster_state(&mut self, state: &ClusterState) {
        if state.generation <= self.applied.generation {
            return;
        }
        self.applied = AppliedSyncState::read(self.applied.me, self.applied.timeline, state);
        self.on_applied_state();
    }

    /// The published safe LSN, which never decreases.
    pub fn safe_lsn(&self) -> Lsn {
        self.safe_lsn
    }

    /// How far the present list has flushed, if that is below the safe LSN.
    ///
    /// The WAL between the two positions is inherited from an earlier timeline, or became safe under a weaker rule. The
    /// retry of a commit in that WAL must not be answered with "already done" yet.
    pub fn list_behind_at(&self) -> Option<Lsn> {
        (self.listed_lsn < self.safe_lsn).then_some(self.listed_lsn)
    }

    /// The LSN up to which commits are acknowledged at `remote_write`. It never decreases, and is at least the safe LSN.
    pub fn remote_write_lsn(&self) -> Lsn {
        self.remote_write_lsn
    }

    /// The LSN up to which commits are acknowledged at `remote_apply`. It never decreases, and is at most the safe LSN.
    pub fn remote_apply_lsn(&self) -> Lsn {
        self.remote_apply_lsn
    }

    /// The nodes that a commit waits for, if the commit ends at `lsn` and has the durability `level`.
    pub fn waits_for(&self, level: DurabilityLevel, lsn: Lsn) -> WaitsFor {
        waits_for(level, lsn, self.local_flush, &self.rules, self.standbys.positions(), |node| self.is_connected(node))
    }

    /// The command to propose to Raft, if the list can be changed now.
    ///
    /// A command that was returned once is outstanding. The same command is returned again until the applied generation
    /// has passed the one that the command was planned against.
    ///
    /// The caller runs one proposal at a time. It calls this method again if the proposal failed or its outcome is
    /// unknown, and when the applied state has changed. After a rejection, the caller waits for the applied state,
    /// which is behind.
    pub fn poll_proposal(&mut self) -> Option<Command> {
        if self.applied.primary_state != PrimaryState::Primary {
            return None;
        }

        // The prepared list becomes outstanding as soon as its members have caught up.
        let is_ready = self.prepared.as_ref().is_some_and(|list| self.is_correct(list));
        if is_ready && let Some(list) = self.prepared.take() {
            debug_assert!(self.outstanding.is_none(), "INV-DURABLE: only one change of the sync list is outstanding");

            let epoch = |node: &NodeId| self.standbys.get(*node).map_or(0, |standby| standby.damage_epoch);
            let damage_epochs = list.members.iter().map(|node| (*node, epoch(node))).collect();
            self.outstanding = Some(Proposal { generation: self.applied.generation, list, damage_epochs });
        }

        self.outstanding.as_ref().map(|proposal| Command::SetSync {
            generation: proposal.generation,
            timeline: self.applied.timeline,
            sync: proposal.list.clone(),
            damage_epochs: proposal.damage_epochs.clone(),
        })
    }

    /// Whether the next new proposal would leave the primary as the only node that can be promoted.
    pub fn prepares_list_without_acks(&self) -> bool {
        self.prepared.as_ref().is_some_and(|list| list.acks == 0)
    }

    /// Whether [`SyncManager::poll_proposal`] may return a command, now or after further acknowledgements.
    pub fn has_proposal(&self) -> bool {
        self.prepared.is_some() || self.outstanding.is_some()
    }

    /// Whether the members of `list` have everything that was published, so that an election may rely on this list.
    fn is_correct(&self, list: &SyncList) -> bool {
        let rule = SyncRule::from(list);
        let AckedPositions { writes, flushes, .. } = self.standbys.positions();
        holds(&rule, self.safe_lsn, flushes) && holds(&rule, self.remote_write_lsn, writes)
    }

    /// Brings the other fields in line with a new applied state.
    fn on_applied_state(&mut self) {
        for (node, damage_epoch) in &self.applied.damage_epochs {
            self.standbys.learn_damage_epoch(*node, *damage_epoch);
        }
        self.standbys.retain(|node| self.applied.candidates.contains_key(&node));
        self.emptied.retain(|node| self.applied.list.members.contains(node));

        // Once its generation has passed, a proposal has either been applied or can never be applied.
        if self.outstanding.as_ref().is_some_and(|proposal| proposal.generation < self.applied.generation) {
            self.outstanding = None;
        }

        self.replan();
    }

    /// Plans the prepared change again, sets the rules in force, and publishes the positions. An outstanding proposal
    /// stays.
    fn replan(&mut self) {
        self.prepared = None;
        if self.outstanding.is_none() {
            let wanted = self.wanted_sync_list();
            if wanted != self.applied.list {
                self.prepared = Some(wanted);
            }
        }

        // During a change, commits must satisfy both the applied list and the new one (INV-DURABLE).
        let new_list = self.prepared.as_ref().or(self.outstanding.as_ref().map(|proposal| &proposal.list));
        self.rules = std::iter::once(&self.applied.list).chain(new_list).map(SyncRule::from).collect();

        self.publish();
    }

    /// Raises the published positions to what the rules in force yield now.
    fn publish(&mut self) {
        if self.applied.primary_state == PrimaryState::Deposed {
            return;
        }

        let AckedPositions { writes, flushes, applies } = self.standbys.positions();
        let written = self.lsn_under_all_rules(writes);
        let flushed = self.lsn_under_all_rules(flushes);
        let applied = self.lsn_under_all_rules(applies);
        debug_assert!(written <= self.local_flush, "INV-DURABLE: remote_write does not advance past the local flush");
        debug_assert!(flushed <= self.local_flush, "INV-DURABLE: the safe LSN does not advance past the local flush");

        self.listed_lsn = flushed;
        self.safe_lsn = self.safe_lsn.max(flushed);
        // Safe WAL is also written, and only safe WAL can be applied, whatever the acknowledgements claim.
        self.remote_write_lsn = self.remote_write_lsn.max(written).max(self.safe_lsn);
        self.remote_apply_lsn = self.remote_apply_lsn.max(applied.min(self.safe_lsn));
    }

    /// The highest LSN that satisfies every rule in force, if the standbys are at `positions`.
    fn lsn_under_all_rules(&self, positions: &BTreeMap<NodeId, Lsn>) -> Lsn {
        let lsns = self.rules.iter().map(|rule| safe_lsn(rule, self.local_flush, positions));
        lsns.min().unwrap_or(Lsn::INVALID)
    }

    /// The list that the settings and the present standbys call for.
    fn wanted_sync_list(&self) -> SyncList {
        if self.applied.primary_state == PrimaryState::Deposed {
            return self.applied.list.clone();
        }
        match &self.applied.names {
            Ok(names) => wanted_list(self.applied.mode, names, self.applied.needed.acks, self.candidates()),
            // The setting is checked before it is stored. If the setting is invalid anyway, the list does not change.
            Err(_) => self.applied.list.clone(),
        }
    }

    /// The standbys that the setting names or that could stand in for them, and that may be on the list now.
    fn candidates(&self) -> Vec<SyncCandidate> {
        let candidate = |(node, priority): (&NodeId, &u32)| match *priority {
            0 if self.applied.needed.among.contains(node) => self.candidate(*node, SyncCandidate::STAND_IN),
            0 => None,
            priority => self.candidate(*node, priority),
        };
        self.applied.candidates.iter().filter_map(candidate).collect()
    }

    /// Describes `node` as a candidate for the list; `None` if the node must not be on the list now.
    fn candidate(&self, node: NodeId, priority: u32) -> Option<SyncCandidate> {
        let standby = self.standbys.get(node);
        if self.is_damaged(node) || standby.is_some_and(Standby::wants_no_sync) {
            return None;
        }

        // A standby must stream to join the list. A listed standby only has to be connected, or still be awaited.
        let listed = self.applied.list.members.contains(&node);
        let present = if listed {
            self.is_connected(node) || self.is_awaited(node)
        } else {
            self.is_connected(node) && standby.is_some_and(Standby::is_streaming)
        };

        // A list that would be too short may keep a disconnected standby, but only one that can return.
        let may_return = listed && !self.emptied.contains(&node);
        if !present && !may_return {
            return None;
        }
        Some(SyncCandidate { node, priority, listed, present })
    }

    /// Whether the standby has a connection that delivers WAL.
    fn is_connected(&self, node: NodeId) -> bool {
        self.standbys.get(node).is_some_and(|standby| standby.connection.is_some()) && !self.starving.contains(&node)
    }

    /// Whether a standby that the promotion listed may still connect for the first time.
    fn is_awaited(&self, node: NodeId) -> bool {
        !self.is_grace_over && !self.standbys.get(node).is_some_and(|standby| standby.was_connected)
    }

    fn is_damaged(&self, node: NodeId) -> bool {
        let recorded_epoch = self.applied.damage_epochs.get(&node).copied().unwrap_or(0);
        self.standbys.get(node).is_some_and(|standby| standby.is_damaged(recorded_epoch))
    }
}
