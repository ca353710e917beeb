//! How a new member becomes a voter, and how a removed one stops being one. The new one was added to the cluster, or it
//! replaces a lost member.
//!
//! The Raft leader calls [`next_step`] repeatedly and carries out the result. Two sets of voters have to change: the
//! voters of Raft itself, through a joint configuration change, and the voters in the cluster state, whose majorities
//! seal and confirm. In this example d replaces c:
//!
//! | voters in the state | voters of Raft | next step |
//! |---|---|---|
//! | a b c | a b c | ReplaceMember: c by d |
//! | a b | a b c | d receives the Raft log as a learner |
//! | a b | a b c, learner d | the voters of Raft become a b d |
//! | a b | a b d | AddVoter d, after the primary uses voters a b and d has sealed the current timeline |
//! | a b d | a b d | FinishJoin d, after the primary uses voters a b d |
//! | a b d | a b d | none: the next member may be added or replaced |
//!
//! If d is added instead, the steps are the same after AddMember, which leaves the voters a b c as they are.
//!
//! **One change at a time** (INV-LINEAR). Two successive sets of voters have n and n + 1 nodes, one of which is new or
//! lost. A majority of the first and one of the second have n + 2 nodes in total, so they share at least one, also if n
//! is 1. Majorities of sets that are two changes apart need not. A primary that still uses {a, b, c} could be confirmed
//! by c while {b, d} promote another node. One that still uses {a} confirms itself while {b, c} promote another node, if
//! b and c were both added meanwhile. Therefore AddVoter and the next member wait for the primary. After the primary of
//! the current timeline uses the present voters, or these have decided a newer timeline, no primary can be confirmed by
//! an earlier set any more.
//!
//! **The seal** (INV-LINEAR, INV-SEALED). AddVoter waits for it, because the promotion of the current primary relies on a
//! majority that has sealed its timeline, and a new voter changes what a majority is. Let b and c have deposed a. If d
//! replaced c without a seal, a and d would be a majority of {a, b, d} that confirms a. If d and e were added without a
//! seal, a, d and e would be one of {a, b, c, d, e}. With a seal, new voters never confirm a, and the earlier ones that
//! may are too few. Every member seals the current timeline before it follows the primary ([`crate::failover::reconcile`]), so no
//! election is needed for this. The seal need not be complete: completeness only describes what the node has flushed, and
//! a node that follows a primary has no complete seal any more.
//!
//! **Removal** of c takes the same care. DropMember leaves the voters a b, and the next change waits until the primary uses
//! them. Majorities of n and n - 1 nodes also share one. DropMember waits until a majority of the others runs and has sealed
//! the current timeline: fewer voters make a smaller majority, and the voters that would still confirm an earlier primary
//! must not become one.
//!
//! | voters in the state | voters of Raft | next step |
//! |---|---|---|
//! | a b c | a b c | DropMember c, after the primary has taken c off the sync list |
//! | a b | a b c | the voters of Raft become a b |
//! | a b | a b | FinishRemoval c, after the primary uses voters a b |
//!
//! **A larger majority** makes the cluster depend on one more node. A cluster of one node that grows to two accepts no
//! writes without the second. So a new voter that makes the majority larger must have caught up first, and must have answered
//! since its join began. One that does not, like the third voter or the replacement of one of three, becomes a voter before it has
//! its data, because from then on the cluster tolerates the loss of one more node.
//!
//! **A second standby** makes commits wait for one of the two ([`crate::sync::StandbysNeeded`]). That begins with FinishJoin, which
//! therefore waits until this member has caught up. A voter cannot be replaced while it joins, so FinishJoin also follows if this
//! member fails while the first standby works.
//!
//! A **non-voter** only becomes a learner of Raft, and is forgotten after its removal. It gets a vote by the steps of a join. A
//! voter loses its vote by the steps of a removal, except that DropMember leaves it as a non-voter.
//!
//! The steps can be repeated, by any leader, and end when the cluster state and Raft agree.

use std::collections::BTreeSet;

use understudy_types::{NodeId, TimelineId};

use crate::health::assess::Assessment;
use crate::health::observation::{NodeRole, StreamState};
use crate::state::command::{Command, still_needed};
use crate::state::{ClusterState, majority};

/// The membership of Raft itself, as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RaftMembers {
    /// During a joint configuration change, the voters of both configurations.
    pub voters: BTreeSet<NodeId>,
    /// Whether a joint configuration change is in progress.
    pub is_joint: bool,
    pub learners: BTreeSet<NodeId>,
    /// The learners that have nearly all of the log.
    pub caught_up: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// Start to replicate the log to a member that is not in Raft yet.
    AddLearner {
        node: NodeId,
        address: String,
    },
    /// Make these nodes the only voters of Raft. Former voters that are not members leave Raft.
    SetVoters(BTreeSet<NodeId>),
    /// Remove these learners from Raft, because they are not members.
    Forget(BTreeSet<NodeId>),
    Propose(Box<Command>),
}

/// The next step of a Raft leader that has applied `state` and has no other step in progress. `None` if nothing is to
/// do or a condition is not met yet. The initial members are voters of Raft before the cluster state exists.
pub fn next_step(state: &ClusterState, raft: &RaftMembers, nodes: &Assessment) -> Option<MembershipStep> {
    if !state.is_bootstrapped() {
        return None;
    }
    let unknown = state.members.iter().find(|(id, _)| !raft.voters.contains(id) && !raft.learners.contains(id));
    // A non-voter may be added at any time, also while Raft changes its voters. That change comes first.
    if let Some((node, member)) = unknown
        && (member.kind.gets_vote() || !raft.is_joint)
    {
        return Some(MembershipStep::AddLearner { node: *node, address: member.address.clone() });
    }
    let removed: BTreeSet<NodeId> =
        raft.learners.iter().copied().filter(|node| !state.members.contains_key(node)).collect();
    if !removed.is_empty() && !raft.is_joint {
        return Some(MembershipStep::Forget(removed));
    }
    // A configuration change that a predecessor left unfinished comes first.
    if let Some(node) = state.next_to_drop().filter(|_| !raft.is_joint) {
        let command = Command::DropMember { generation: state.generation, node };
        return may_drop(node, state, nodes).then_some(MembershipStep::Propose(Box::new(command)));
    }
    let voters = state.present_voters();
    let may_join = |node: NodeId, from: usize| {
        majority(voters.len() + 1) <= majority(from)
            || (is_up_to_date(node, state, nodes) && has_answered(node, state, nodes))
    };
    let joins = state.joining.filter(|node| {
        let is_ready = raft.caught_up.contains(node) && may_join(*node, raft.voters.len());
        raft.voters.contains(node) || is_ready
    });
    // The replaced node stays a voter of Raft until the joining node can vote, because two voters cannot lose one.
    let waits = state.joining.is_some() && joins.is_none();
    let wanted: BTreeSet<NodeId> = voters.iter().copied().chain(joins).collect();
    // The next leader completes a configuration change that its predecessor left unfinished.
    if raft.is_joint || (wanted != raft.voters && !waits) {
        return Some(MembershipStep::SetVoters(wanted));
    }
    let is_settled = !waits && state.election.is_none() && primary_uses_current_voters(state, nodes);
    if let Some(node) = state.leaving.filter(|_| is_settled) {
        let command = Command::FinishRemoval { generation: state.generation, node };
        return Some(MembershipStep::Propose(Box::new(command)));
    }
    let (node, generation) = (joins.filter(|_| is_settled)?, state.generation);
    if voters.contains(&node) {
        let is_ready = may_finish_join(node, state, nodes);
        return is_ready.then_some(MembershipStep::Propose(Box::new(Command::FinishJoin { generation, node })));
    }
    let is_ready = has_sealed_current_timeline(node, state, nodes) && may_join(node, voters.len());
    is_ready.then_some(MembershipStep::Propose(Box::new(Command::AddVoter { generation, node })))
}

/// Whether the join of the voter `node` can end without stopping the writes.
fn may_finish_join(node: NodeId, state: &ClusterState, nodes: &Assessment) -> bool {
    let Some(first) = state.first_standby_beside(node) else { return true };
    if nodes.runs(node) {
        return is_up_to_date(node, state, nodes);
    }
    is_up_to_date(first, state, nodes) && nodes.receives_wal(first)
}

/// Whether the leaving `node` can be dropped now. Another node must lead Raft then.
fn may_drop(node: NodeId, state: &ClusterState, nodes: &Assessment) -> bool {
    let voters = state.present_voters();
    let others = || voters.iter().filter(|voter| **voter != node);
    let can_vote = |voter: &&NodeId| nodes.runs(**voter) && has_sealed_current_timeline(**voter, state, nodes);
    // A spare that stays on the sync list can no longer be promoted, so the primary must not have failed meanwhile.
    let primary = state.primary().and_then(|primary| nodes.running(primary.node));
    let primary_works = primary.is_some_and(|health| health.report.has_opened(state.timeline()));
    node != nodes.me
        && state.election.is_none()
        && still_needed(state, node).is_none()
        && (primary_works || !state.sync.members.contains(&node))
        && others().filter(can_vote).count() >= majority(others().count())
}

/// Whether `node` has reported a seal at or above the current timeline. A seal is never revoked.
fn has_sealed_current_timeline(node: NodeId, state: &ClusterState, nodes: &Assessment) -> bool {
    nodes.of(node).is_some_and(|seen| {
        let sealed = seen.report.seal.map_or(TimelineId::NONE, |seal| seal.timeline);
        sealed >= state.timeline()
    })
}

/// Whether `node` has all data and has been heard recently. It may be the primary itself, because a member can be promoted
/// before it is a voter.
fn is_up_to_date(node: NodeId, state: &ClusterState, nodes: &Assessment) -> bool {
    nodes.running(node).is_some_and(|health| {
        let report = &health.report;
        let has_data = report.role == NodeRole::Primary || report.stream_state == StreamState::Streaming;
        report.role == NodeRole::Witness || (has_data && report.timeline == state.timeline())
    })
}

/// Whether `node` has reported `state`, and so has run since the command that began its join. Its last heartbeat alone may be as old
/// as `primary_timeout`.
fn has_answered(node: NodeId, state: &ClusterState, nodes: &Assessment) -> bool {
    nodes.running(node).is_some_and(|health| health.report.generation >= state.generation)
}

/// Whether the primary of the current timeline has reported that it has applied the last change of the voters.
fn primary_uses_current_voters(state: &ClusterState, nodes: &Assessment) -> bool {
    let Some(entry) = state.primary() else { return true };
    nodes.of(entry.node).is_some_and(|seen| {
        let report = &seen.report;
        report.has_opened(entry.switch.timeline) && report.generation >= state.voters_generation
    })
}

#[cfg(test)]
mod tests;
