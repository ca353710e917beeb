//! Commands that change the members of the cluster, and the command that records an outage.
//!
//! The voters change one at a time, in several steps. A non-voter is in no majority, so a single command adds, replaces or
//! removes it, also beside a change of the voters.

use understudy_types::{NodeId, NodeName, SyncMode, TimelineId, limits};

use super::Rejection;
use super::apply::{check_no_election, member, still_counted, still_needed};
use crate::state::replay::Since;
use crate::state::{ClusterState, Member, MemberKind, SyncList, Tags};

/// `new` takes over the name of `old`. Rejected if the WAL of `old` is relied on: the sync list shows which nodes have
/// all acknowledged commits (INV-DURABLE), and the seal of the primary alone allows a promotion. Also rejected while
/// another change of the voters is in progress: majorities of two successive voter sets share a node, but majorities of
/// the first and the third set need not (INV-LINEAR).
pub(super) fn replace_member(
    state: &ClusterState,
    old: NodeId,
    new: NodeId,
    address: &str,
    tags: &Tags,
) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    let former = member(state, old)?.clone();
    let mut next = state.clone();
    if former.kind.gets_vote() {
        check_nobody_leaves(state)?;
        // A joining node that was lost before it became a voter may be replaced again: the set of voters does not change.
        if let Some(joining) = state.joining
            && (joining != old || former.voter)
        {
            return Err(Rejection::Joining { name: member(state, joining)?.name.clone() });
        }
        next.leaving = None;
        next.leaving_stays = false;
    }
    if let Some(why) = still_counted(state, old).filter(|_| former.kind.gets_vote()) {
        return Err(Rejection::StillNeeded { name: former.name, why });
    }
    check_new(state, new)?;

    forget(&mut next, old);
    let (address, tags) = (address.to_owned(), tags.clone());
    next.members.insert(new, Member { address, voter: false, tags, ..former.clone() });
    if former.voter || state.joining == Some(old) {
        next.joining = Some(new);
        next.newcomer = (state.newcomer == Some(old)).then_some(new);
    }
    Ok(next)
}

/// Makes `node` a former member. `state` still has the generation before the command.
fn forget(state: &mut ClusterState, node: NodeId) {
    let Some(former) = state.members.remove(&node) else { return };
    if state.sync.members.contains(&node) {
        // The other members of the list may lack commits that only this spare has acknowledged, but an empty list is always
        // correct (INV-DURABLE). Commits wait until the primary has recorded the next list.
        state.sync = SyncList { mode: SyncMode::Required, members: [].into(), acks: state.sync.acks };
    }
    state.damage_epochs.remove(&node);
    state.former_members.insert(node, former.name);
    if former.voter {
        state.voters_generation = state.generation.next();
    }
}

/// A node id is never used again, so that nothing that was promised or counted under it applies to another node.
fn check_new(state: &ClusterState, node: NodeId) -> Result<(), Rejection> {
    let is_known = state.members.contains_key(&node) || state.former_members.contains_key(&node);
    if is_known || node == NodeId::default() { Err(Rejection::NotANewNode { node }) } else { Ok(()) }
}

/// See [`super::Command::AddMember`]. Rejected while another change of the voters is in progress, as in
/// [`replace_member`].
pub(super) fn add_member(state: &ClusterState, node: NodeId, new: Member) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    check_new(state, node)?;
    let mut members = state.members.values();
    if let Some(taken) = members.find(|member| member.name == new.name || member.address == new.address) {
        return Err(Rejection::MemberExists { name: taken.name.clone(), address: taken.address.clone() });
    }
    if state.members.len() >= limits::MEMBERS_MAX {
        return Err(Rejection::ClusterFull);
    }

    let mut next = state.clone();
    let is_awaited = next.awaited_standbys.remove(&new.name);
    if new.kind.gets_vote() {
        check_voters_settled(state)?;
        check_no_sync_spare(state)?;
        next.joining = Some(node);
        next.newcomer = (!is_awaited).then_some(node);
        // The cluster has a standby, and grows by another node than its list had. The rest of that list may never come.
        if !is_awaited && state.members.values().filter(|member| member.may_be_sync_standby()).count() > 1 {
            next.awaited_standbys.clear();
        }
    }
    next.admitted_names.remove(&new.name);
    next.members.insert(node, new);
    Ok(next)
}

/// A second voter would take a synchronous spare off the sync list, and nobody else has the commits yet.
pub(super) fn check_no_sync_spare(state: &ClusterState) -> Result<(), Rejection> {
    match state.sync_spares().next() {
        Some(spare) => Err(Rejection::SyncSpare { name: member(state, spare)?.name.clone() }),
        None => Ok(()),
    }
}

/// Checks that no change of the voters is in progress.
pub(super) fn check_voters_settled(state: &ClusterState) -> Result<(), Rejection> {
    check_no_swap(state)?;
    if let Some(leaving) = state.leaving {
        return Err(Rejection::leaving(state, leaving));
    }
    match state.joining {
        Some(joining) => Err(Rejection::Joining { name: member(state, joining)?.name.clone() }),
        None => Ok(()),
    }
}

pub(super) fn check_no_swap(state: &ClusterState) -> Result<(), Rejection> {
    if state.is_swapping { Err(Rejection::Swapping) } else { Ok(()) }
}

/// The replacement or removal of another member cancels a removal whose node is still a member. Otherwise it could block all
/// repairs: it never ends if another member is lost meanwhile, or if the node becomes the primary.
fn check_nobody_leaves(state: &ClusterState) -> Result<(), Rejection> {
    check_no_swap(state)?;
    let can_cancel = state.next_to_drop().is_some() && Since::Repairs.holds_in(state.version);
    state.leaving.filter(|_| !can_cancel).map_or(Ok(()), |node| Err(Rejection::leaving(state, node)))
}

/// See [`super::Command::RemoveMember`]. Any node that is joining can be removed at any time.
pub(super) fn remove_member(state: &ClusterState, node: NodeId) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    if !member(state, node)?.kind.gets_vote() {
        let mut next = state.clone();
        forget(&mut next, node);
        return Ok(next);
    }
    begin_leaving(state, node, false)
}

/// Makes `node` the one that leaves the voters, if the others can go on without its vote. It `stays` as a non-voter, or is removed.
pub(super) fn begin_leaving(state: &ClusterState, node: NodeId, stays: bool) -> Result<ClusterState, Rejection> {
    let leaves = member(state, node)?;
    if state.leaving == Some(node) {
        return Ok(ClusterState { leaving_stays: stays, ..state.clone() });
    }
    check_nobody_leaves(state)?;
    if let Some(joining) = state.joining.filter(|joining| *joining != node) {
        return Err(Rejection::Joining { name: member(state, joining)?.name.clone() });
    }
    let name = || leaves.name.clone();
    let others = || state.members.iter().filter(|(id, _)| **id != node).map(|(_, member)| member);
    if !others().any(|member| member.voter && member.is_eligible()) {
        return Err(Rejection::LastCandidate { name: name() });
    }
    let next = ClusterState { leaving: Some(node), leaving_stays: stays, joining: None, ..state.clone() };
    let voting_standbys = others().filter(|member| member.may_be_sync_standby()).count().saturating_sub(1);
    let standbys = voting_standbys + next.sync_spares().count();
    let acks = state.sync.acks;
    if state.settings.sync_mode == SyncMode::Required && standbys < usize::try_from(acks).unwrap_or(usize::MAX) {
        return Err(Rejection::StandbyNeeded { name: name(), acks });
    }
    // This comes last: another node takes its place if nothing else is in the way.
    if state.primary().is_some_and(|primary| primary.node == node) {
        return Err(Rejection::PrimaryCannotLeave { name: name() });
    }
    Ok(next)
}

/// See [`super::Command::DropMember`].
pub(super) fn drop_member(state: &ClusterState, node: NodeId) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    let former = member(state, node)?.clone();
    if state.leaving != Some(node) {
        return Err(Rejection::NotLeaving { node });
    }
    if let Some(why) = still_needed(state, node) {
        return Err(Rejection::StillNeeded { name: former.name, why });
    }
    let mut next = state.clone();
    if former.voter {
        // An operator has made the cluster smaller, so the rest of its initial list may never come.
        next.awaited_standbys.clear();
    }
    if !state.leaving_stays {
        forget(&mut next, node);
        return Ok(next);
    }

    if former.voter {
        next.voters_generation = state.generation.next();
    }
    next.members.insert(node, Member { voter: false, kind: MemberKind::NonVoter, ..former });
    Ok(next)
}

/// See [`super::Command::FinishRemoval`].
pub(super) fn finish_removal(state: &ClusterState, node: NodeId) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    if state.leaving != Some(node) || state.next_to_drop().is_some() {
        return Err(Rejection::NotLeaving { node });
    }
    Ok(ClusterState { leaving: None, leaving_stays: false, is_swapping: false, ..state.clone() })
}

/// See [`super::Command::AdmitName`].
pub(super) fn admit_name(state: &ClusterState, name: &NodeName) -> Result<ClusterState, Rejection> {
    if state.member_named(name).is_some_and(|node| state.leaving == Some(node) && !state.leaving_stays) {
        return Err(Rejection::Leaving { name: name.to_string() });
    }

    let mut next = state.clone();
    if state.is_removed_name(name) {
        next.admitted_names.insert(name.clone());
    }
    Ok(next)
}

/// See [`super::Command::SetAddress`]. An election may need the member to end.
pub(super) fn set_address(state: &ClusterState, node: NodeId, address: &str) -> Result<ClusterState, Rejection> {
    if !Since::MovesInElections.holds_in(state.version) {
        check_no_election(state)?;
    }
    let moved = Member { address: address.to_owned(), ..member(state, node)?.clone() };
    if let Some((_, taken)) = state.members.iter().find(|(id, member)| **id != node && member.address == address) {
        return Err(Rejection::AddressTaken { name: taken.name.clone(), address: address.to_owned() });
    }
    let mut next = state.clone();
    next.members.insert(node, moved);
    Ok(next)
}

/// See [`super::Command::Retag`]. A node on the sync list cannot be tagged `no_sync`: only SetSync removes a node from
/// the list (INV-DURABLE). An election may need new tags to end, and a promotion that was planned before the change is
/// stale.
pub(super) fn retag(state: &ClusterState, node: NodeId, tags: &Tags) -> Result<ClusterState, Rejection> {
    let repairs = Since::Repairs.holds_in(state.version);
    if !repairs {
        check_no_election(state)?;
    }
    let present = member(state, node)?;
    let name = || present.name.clone();
    if tags.no_sync && state.sync.members.contains(&node) {
        return Err(Rejection::StillListed { name: name() });
    }
    let tagged = Member { tags: tags.clone(), ..present.clone() };
    let stays = |id: &NodeId| !repairs || state.leaving != Some(*id);
    let others_are = state.members.iter().any(|(id, member)| *id != node && stays(id) && member.is_eligible());
    if !others_are && !tagged.is_eligible() {
        return Err(Rejection::NobodyEligible { name: name() });
    }
    let mut next = state.clone();
    next.members.insert(node, tagged);
    Ok(next)
}

/// See [`super::Command::AddVoter`].
pub(super) fn add_voter(state: &ClusterState, node: NodeId) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    if state.joining != Some(node) || member(state, node)?.voter {
        return Err(Rejection::NotJoining { node });
    }
    let mut next = state.clone();
    next.voters_generation = state.generation.next();
    next.members.entry(node).and_modify(|member| member.voter = true);
    Ok(next)
}

/// See [`super::Command::FinishJoin`].
pub(super) fn finish_join(state: &ClusterState, node: NodeId) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    if state.joining != Some(node) || !member(state, node)?.voter {
        return Err(Rejection::NotJoining { node });
    }
    Ok(ClusterState { joining: None, ..state.clone() })
}

/// See [`super::Command::RecordOutage`].
pub(super) fn record_outage(
    state: &ClusterState,
    timeline: TimelineId,
    outage_ms: u64,
) -> Result<ClusterState, Rejection> {
    let is_there = state.history.iter().any(|entry| entry.switch.timeline == timeline);
    if !is_there || state.outages_ms.contains_key(&timeline) {
        return Err(Rejection::NoOutageToRecord { timeline });
    }
    let mut next = state.clone();
    next.outages_ms.insert(timeline, outage_ms);
    Ok(next)
}
