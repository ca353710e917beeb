//! Commands that give a member a vote or take it, while it keeps its data. They only begin a join or a removal, with the same
//! guards; [`crate::members::membership`] has the steps that follow.

use understudy_types::{NodeId, SyncMode};

use super::Rejection;
use super::apply::{check_no_election, member};
use super::members::{begin_leaving, check_no_swap, check_voters_settled};
use crate::state::replay::Since;
use crate::state::{ClusterState, Member, MemberKind};
use crate::sync::StandbysNeeded;

/// Also cancels the loss of a vote that `node` still has.
pub(super) fn give_vote(state: &ClusterState, node: NodeId) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    check_no_swap(state)?;
    let present = member(state, node)?;
    let mut next = state.clone();
    if state.leaving_stays && state.next_to_drop() == Some(node) {
        next.leaving = None;
        next.leaving_stays = false;
        // Its join may have been cancelled at any step.
        next.joining = Some(node);
    } else if !present.kind.gets_vote() || state.leaving == Some(node) {
        check_voters_settled(state)?;
        next.members.insert(node, Member { kind: MemberKind::Regular, ..present.clone() });
        next.joining = Some(node);
        next.newcomer = Some(node);
    }
    Ok(next)
}

/// In `next`, the synchronous `spare` gets a vote, so the other spares no longer count. That must not stop the writes.
pub(super) fn check_other_spares_not_needed(
    state: &ClusterState,
    next: &ClusterState,
    spare: NodeId,
) -> Result<(), Rejection> {
    let Some(primary) = state.primary() else { return Ok(()) };
    let before = StandbysNeeded::of(state, primary.node);
    let after = StandbysNeeded::of(next, primary.node);
    if before.is_met(|_| true) && !after.is_met(|_| true) {
        return Err(Rejection::OtherSparesNeeded { name: member(state, spare)?.name.clone(), acks: after.acks });
    }
    Ok(())
}

/// Also cancels a join.
pub(super) fn take_vote(state: &ClusterState, node: NodeId) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    let present = member(state, node)?;
    match present.kind {
        MemberKind::Witness => Err(Rejection::WitnessMustVote { name: present.name.clone() }),
        MemberKind::NonVoter => Ok(state.clone()),
        MemberKind::Regular => begin_leaving(state, node, true),
    }
}

pub(super) fn begin_swap(state: &ClusterState, spare: NodeId) -> Result<ClusterState, Rejection> {
    state.can_swap_with(spare)?;
    Ok(ClusterState { is_swapping: true, ..give_vote(state, spare)? })
}

/// Takes the vote of the node that is not the primary. The swap is over when that vote is gone.
///
/// If the cluster has come to need both voters, for example through a new setting, both
/// keep their votes.
pub(super) fn end_swap(state: &ClusterState) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    let Some(primary) = state.primary().map(|primary| primary.node).filter(|_| state.must_end_swap()) else {
        return Err(Rejection::CannotSwap { why: "the swap is ending already".to_owned() });
    };

    let ended = ClusterState { is_swapping: false, ..state.clone() };
    let other = state.present_and_future_voters().find(|node| *node != primary);
    let next = match other {
        // The node was elected while it gave up its vote. It joins again, and the next EndSwap takes the other vote.
        _ if state.leaving == Some(primary) => give_vote(&ended, primary).ok(),
        Some(other) => take_vote(&ended, other).ok(),
        None => None,
    };
    Ok(next.map_or(ended, |next| ClusterState { is_swapping: true, ..next }))
}

impl ClusterState {
    /// Whether a swap that nobody continues needs [`super::Command::EndSwap`] now. A primary that is joining finishes that first.
    pub fn must_end_swap(&self) -> bool {
        let primary = self.primary().map(|primary| primary.node);
        self.is_swapping && self.joining != primary && (self.leaving.is_none() || self.leaving == primary)
    }

    /// Checks that `spare` could be the sole voter in the place of the present one.
    pub fn can_swap_with(&self, spare: NodeId) -> Result<(), Rejection> {
        let present = member(self, spare)?;
        let name = &present.name;
        let why = if !self.is_non_voter(spare) || !self.has_sole_voter() {
            format!("that needs a sole voter and a non-voter; give {name} a vote with: members set-vote {name} yes")
        } else if !(Member { kind: MemberKind::Regular, ..present.clone() }).is_eligible() {
            format!("{name} has failover_priority 0 or recovery_min_apply_delay; restart it without")
        } else if self.settings.sync_mode != SyncMode::Required {
            return Ok(());
        } else if !Since::SyncSpares.holds_in(self.version) {
            format!("with sync_mode = required, both nodes must vote; run: members set-vote {name} yes")
        } else if !self.has_standbys_after_swap(spare) {
            "with sync_mode = required, commits would wait afterwards; name both nodes in synchronous_standby_names, and \
             start neither with no_sync"
                .to_owned()
        } else {
            return Ok(());
        };
        Err(Rejection::CannotSwap { why })
    }

    /// Whether the setting names enough spares once `spare` is the sole voter.
    fn has_standbys_after_swap(&self, spare: NodeId) -> bool {
        let mut swapped = self.clone();
        for (node, member) in &mut swapped.members {
            member.kind = if *node == spare { MemberKind::Regular } else { MemberKind::NonVoter };
        }
        StandbysNeeded::of(&swapped, spare).is_met(|_| true)
    }
}

#[cfg(test)]
mod tests;
