//! Applies a committed command to the cluster state.

use std::collections::BTreeMap;
use std::sync::Arc;

use understudy_types::{Generation, NodeId, SyncMode, SystemId, TimelineId, TimelineSwitch, limits};

use super::members::{
    add_member, add_voter, admit_name, check_no_sync_spare, drop_member, finish_join, finish_removal, record_outage,
    remove_member, replace_member, retag, set_address,
};
use super::rejection::{StillCounted, SyncListExclusion};
use super::votes::{begin_swap, check_other_spares_not_needed, end_swap, give_vote, take_vote};
use super::{Command, Origin, Outcome, Rejection};
use crate::access::ChangeError;
use crate::members::reseed::{self, Reseed};
use crate::members::{self, verification};
use crate::settings;
use crate::state::event::{self, EVENTS_MAX, Event};
use crate::state::replay::Since;
use crate::state::rewind::Rewind;
use crate::state::{ClusterState, Election, HistoryEntry, Member, MemberKind, Settings, SyncList, timeline_history};

/// The first timeline of a replacement lies this far above the last one of its data. The old cluster may have had later timelines,
/// and clients bring positions from those. With the same number, they would pass for positions of the new cluster.
const TIMELINE_GAP: u32 = 1_000;

/// Applies `command` and increments the generation, or rejects it and leaves the state unchanged. The result depends
/// only on the arguments, so it is the same on every node.
pub fn apply(state: &mut ClusterState, command: &Command) -> Outcome {
    match next_state(state, command) {
        Ok(mut next) => {
            next.generation = state.generation.next();
            next.newcomer = next.newcomer.filter(|node| next.joining == Some(*node));
            reseed::end_if_impossible(&mut next);
            *state = next;
            Outcome::Applied { generation: state.generation }
        }
        Err(reason) => Outcome::Rejected { reason },
    }
}

/// The state after `command`, still with the old generation. It is built as a copy, so that a check that fails late
/// leaves no partial change.
fn next_state(state: &ClusterState, command: &Command) -> Result<ClusterState, Rejection> {
    match command {
        Command::Bootstrap { system_id, members, segment_size, settings, version, origin, access } => {
            check_bootstrap(state, *system_id, members, settings)?;
            let restored = origin.as_ref().map(|origin| &origin.access);
            let mut access = access.as_deref().or(restored).cloned().unwrap_or_default();
            // Restored users keep the rights that their programs know.
            if access.is_unused() {
                access.strict = Since::StrictRights.holds_in(*version);
            }
            let next = ClusterState {
                system_id: *system_id,
                generation: state.generation,
                version: *version,
                members: members.clone(),
                segment_size: Some(*segment_size),
                settings: settings.clone(),
                access: Arc::new(access),
                ..ClusterState::default()
            };
            match origin {
                Some(origin) => continue_from(next, origin),
                None => Ok(next),
            }
        }
        Command::BeginElection { generation, timeline, reason, preferred } => {
            check_generation(state, *generation)?;
            // Such an election overtakes a stray seal, and replaces one that this seal blocks.
            let skips = *timeline > state.newest_timeline().next() && Since::SkippedTimelines.holds_in(state.version);
            if !skips {
                check_no_election(state)?;
            }
            preferred.map_or(Ok(()), |node| check_eligible(member(state, node)?))?;
            let present = state.timeline();
            if *timeline != present.next() && !skips {
                return Err(Rejection::NotTheNextTimeline { asked: *timeline, present, next: present.next() });
            }
            let election = Some(Election {
                timeline: *timeline,
                reason: reason.clone(),
                preferred: *preferred,
                loss_accepted: false,
                rewind: None,
            });
            Ok(ClusterState { election, ..state.clone() })
        }
        Command::SteerElection { generation, timeline, preferred, loss_accepted } => {
            check_generation(state, *generation)?;
            let Some(election) = state.election.as_ref().filter(|election| election.timeline == *timeline) else {
                let open = state.election.as_ref().map(|election| election.timeline);
                return Err(Rejection::NoSuchElection { asked: *timeline, open });
            };
            preferred.map_or(Ok(()), |node| check_eligible(member(state, node)?))?;
            let steered = Election { preferred: *preferred, loss_accepted: *loss_accepted, ..election.clone() };
            Ok(ClusterState { election: Some(steered), ..state.clone() })
        }
        Command::Promote { generation, timeline, node, incarnation, switch_lsn, safe_lsn, sync, time_ms, is_lossy } => {
            check_generation(state, *generation)?;
            let switch = TimelineSwitch { timeline: *timeline, parent: state.timeline(), switch_lsn: *switch_lsn };
            let (safe_lsn, node, incarnation, time_ms) = (*safe_lsn, *node, *incarnation, *time_ms);
            let mut reason = state.election.as_ref().map_or_else(String::new, |election| election.reason.clone());
            let mut rewind = state.pending_rewind();
            if *is_lossy {
                reason += &Rewind::default().reason(switch_lsn);
                rewind.get_or_insert_default();
            }
            let rewind = rewind.filter(|_| Since::Rewinds.holds_in(state.version));
            promote(state, HistoryEntry { switch, safe_lsn, node, incarnation, reason, time_ms, rewind }, sync)
        }
        Command::SetSync { generation, timeline, sync, damage_epochs } => {
            check_generation(state, *generation)?;
            set_sync(state, *timeline, sync, damage_epochs)
        }
        Command::ClearDamage { generation, node, damage_epoch } => {
            check_generation(state, *generation)?;
            clear_damage(state, *node, *damage_epoch)
        }
        Command::ReplaceMember { generation, old, new, address, tags } => {
            check_generation(state, *generation)?;
            replace_member(state, *old, *new, address, tags)
        }
        Command::AddMember { generation, node, name, address, kind, tags } => {
            check_generation(state, *generation)?;
            let (name, address, tags) = (name.clone(), address.clone(), tags.clone());
            add_member(state, *node, Member { name, address, voter: false, kind: *kind, tags })
        }
        Command::RemoveMember { generation, node } => {
            check_generation(state, *generation)?;
            remove_member(state, *node)
        }
        Command::SetVote { generation, node, votes } => {
            check_generation(state, *generation)?;
            if !*votes {
                return take_vote(state, *node);
            }
            let next = give_vote(state, *node)?;
            if state.is_sync_spare(*node) {
                check_other_spares_not_needed(state, &next, *node)?;
            } else if state.is_non_voter(*node) {
                check_no_sync_spare(state)?;
            }
            Ok(next)
        }
        Command::BeginSwap { generation, spare } => {
            check_generation(state, *generation)?;
            begin_swap(state, *spare)
        }
        Command::EndSwap { generation } => {
            check_generation(state, *generation)?;
            end_swap(state)
        }
        Command::DropMember { generation, node } => {
            check_generation(state, *generation)?;
            drop_member(state, *node)
        }
        Command::FinishRemoval { generation, node } => {
            check_generation(state, *generation)?;
            finish_removal(state, *node)
        }
        Command::AdmitName { generation, name } => {
            check_generation(state, *generation)?;
            admit_name(state, name)
        }
        Command::SetAddress { generation, node, address } => {
            check_generation(state, *generation)?;
            set_address(state, *node, address)
        }
        Command::Retag { generation, node, tags } => {
            check_generation(state, *generation)?;
            retag(state, *node, tags)
        }
        Command::AddVoter { generation, node } => {
            check_generation(state, *generation)?;
            add_voter(state, *node)
        }
        Command::FinishJoin { generation, node } => {
            check_generation(state, *generation)?;
            finish_join(state, *node)
        }
        Command::Schedule { generation, switchover, .. } => {
            check_generation(state, *generation)?;
            if *switchover != state.scheduled_switchover {
                let to = switchover.as_ref().and_then(|switchover| switchover.to);
                let swaps = |node: &NodeId| Since::Swaps.holds_in(state.version) && state.can_swap_with(*node).is_ok();
                to.filter(|node| !swaps(node)).map_or(Ok(()), |node| check_eligible(member(state, node)?))?;
            }
            Ok(ClusterState { scheduled_switchover: switchover.clone(), ..state.clone() })
        }
        Command::ChangeAccess { revision, change, token_key, .. } => {
            if !state.is_bootstrapped() {
                return Err(Rejection::NotBootstrapped);
            }
            if *revision != state.access.revision {
                return Err(Rejection::Access(ChangeError::Stale));
            }
            let mut access = state.access.changed_in(state.version, change).map_err(Rejection::Access)?;
            access.token_key.get_or_insert_with(|| token_key.clone());
            Ok(ClusterState { access: Arc::new(access), ..state.clone() })
        }
        Command::At { time_ms, command } => {
            let mut next = next_state(state, command)?;
            if let Some(text) = event::describe(state, &next, command) {
                next.events.push_back(Event { time_ms: *time_ms, generation: state.generation.next(), text });
                let excess = next.events.len().saturating_sub(EVENTS_MAX);
                next.events.drain(..excess);
            }
            Ok(next)
        }
        Command::RecordOutage { timeline, outage_ms } => record_outage(state, *timeline, *outage_ms),
        Command::RecordVerification { generation, result } => {
            check_generation(state, *generation)?;
            Ok(verification::record(state, result))
        }
        Command::Reseed { generation, node, sources } => {
            check_generation(state, *generation)?;
            check_no_election(state)?;
            member(state, *node)?;
            let order = Reseed { ordered_at: *generation, node: *node, sources: sources.clone() };
            let mut next = ClusterState { reseed: Some(order), ..state.clone() };
            members::sources::note_reseed(&mut next, *node);
            Ok(next)
        }
        Command::CancelReseed { generation } => {
            check_generation(state, *generation)?;
            Ok(ClusterState { reseed: None, ..state.clone() })
        }
        Command::SetDemotion { generation, demotion } => {
            check_generation(state, *generation)?;
            Ok(ClusterState { demotion: *demotion, ..state.clone() })
        }
        Command::SetManaged { generation, entries } => {
            check_generation(state, *generation)?;
            let mut next = state.clone();
            next.managed.extend(entries.clone());
            next.managed.retain(|_, text| !text.is_empty());
            Ok(next)
        }
        Command::PinKey { generation, key } => {
            check_generation(state, *generation)?;
            Ok(ClusterState { pinned_key: Some(key.clone()), ..state.clone() })
        }
        Command::Configure { generation, changes } => {
            check_generation(state, *generation)?;
            let next = configure(state, changes)?;
            // A demotion is decided in the repository in which it began.
            let place =
                |it: &Settings| (it.archive_url.clone(), it.archive_mode, it.archive_encryption, it.is_archiving());
            if state.demotion.is_some() && place(&state.settings) != place(&next.settings) {
                return Err(Rejection::Demoted);
            }
            Ok(next)
        }
        Command::RaiseVersion { generation, version } => {
            check_generation(state, *generation)?;
            if *version <= state.version {
                return Err(Rejection::VersionNotHigher { present: state.version });
            }
            Ok(ClusterState { version: *version, ..state.clone() })
        }
    }
}

fn check_generation(state: &ClusterState, planned: Generation) -> Result<(), Rejection> {
    if !state.is_bootstrapped() {
        return Err(Rejection::NotBootstrapped);
    }
    let present = state.generation;
    (planned == present).then_some(()).ok_or(Rejection::Stale { planned, present })
}

pub(super) fn check_no_election(state: &ClusterState) -> Result<(), Rejection> {
    state.election.as_ref().map_or(Ok(()), |open| Err(Rejection::ElectionOpen { election: open.timeline }))
}

pub(super) fn member(state: &ClusterState, node: NodeId) -> Result<&Member, Rejection> {
    state.members.get(&node).ok_or(Rejection::NotAMember { node })
}

fn check_eligible(member: &Member) -> Result<(), Rejection> {
    if member.can_be_promoted() {
        return Ok(());
    }

    let name = member.name.clone();
    Err(match member.kind {
        MemberKind::Regular => Rejection::NotEligible { name, witness: false },
        MemberKind::Witness => Rejection::NotEligible { name, witness: true },
        MemberKind::NonVoter => Rejection::NonVoter { name },
    })
}

fn check_bootstrap(
    state: &ClusterState,
    system_id: SystemId,
    members: &BTreeMap<NodeId, Member>,
    settings: &Settings,
) -> Result<(), Rejection> {
    if state.is_bootstrapped() {
        return Err(Rejection::AlreadyBootstrapped { system_id: state.system_id });
    }
    let bad = |why: String| Rejection::BadBootstrap { why };
    if system_id == SystemId::default() {
        return Err(bad("the system identifier is zero".to_owned()));
    }
    if members.len() > limits::MEMBERS_MAX {
        return Err(Rejection::too_many_members(members.len()));
    }
    if members.contains_key(&NodeId::default()) {
        return Err(bad("a node id is zero".to_owned()));
    }
    if !members.values().any(|member| member.voter) {
        return Err(bad("no member is a voter".to_owned()));
    }
    if !members.values().any(Member::is_eligible) {
        let why =
            "no member can be promoted: all are witnesses or have failover_priority 0 or recovery_min_apply_delay";
        return Err(bad(why.to_owned()));
    }
    if let Some(error) = settings::check(settings).first() {
        return Err(bad(error.to_string()));
    }
    let mut names: Vec<_> = members.values().map(|member| &member.name).collect();
    names.sort();
    if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(bad(format!("two members are named {}", pair[0])));
    }
    Ok(())
}

/// Continues the timelines of an earlier cluster. The only member of the new cluster has the data, so it is on the sync
/// list. The new cluster begins with an election for the next timeline, which this member wins.
fn continue_from(next: ClusterState, origin: &Origin) -> Result<ClusterState, Rejection> {
    let bad = |why: String| Rejection::BadBootstrap { why };
    if next.members.len() != 1 {
        return Err(bad(format!("a cluster that starts with data has one member, not {}", next.members.len())));
    }
    let latest = timeline_history(&origin.history).map_err(|error| bad(error.to_string()))?.latest();
    let replaces = origin.predecessor.as_ref().is_some_and(|predecessor| predecessor.successor_kind.is_some());
    let step = if replaces && Since::TimelineGap.holds_in(next.version) { TIMELINE_GAP } else { 1 };
    let timeline = TimelineId::new(latest.get().saturating_add(step));
    Ok(ClusterState {
        history: origin.history.clone(),
        former_members: origin.former_members.clone(),
        predecessor: origin.predecessor.clone(),
        awaited_standbys: origin.awaited_standbys.clone(),
        election: Some(Election {
            timeline,
            reason: origin.reason.clone(),
            preferred: None,
            loss_accepted: false,
            rewind: origin.rewind.clone(),
        }),
        sync: SyncList { mode: SyncMode::Preferred, members: next.members.keys().copied().collect(), acks: 1 },
        ..next
    })
}

fn promote(state: &ClusterState, entry: HistoryEntry, sync: &SyncList) -> Result<ClusterState, Rejection> {
    let TimelineSwitch { timeline, switch_lsn, .. } = entry.switch;
    let open = state.election.as_ref().map(|election| election.timeline);
    if open != Some(timeline) {
        return Err(Rejection::NoSuchElection { asked: timeline, open });
    }
    check_eligible(member(state, entry.node)?)?;
    if entry.safe_lsn > switch_lsn {
        return Err(Rejection::SafeBeyondSwitch { safe_lsn: entry.safe_lsn, switch_lsn });
    }
    check_sync_list(state, sync, entry.node)?;
    state.timeline_history().push(entry.switch)?;
    let mut next = state.clone();
    next.history.push(entry);
    next.election = None;
    next.sync = sync.clone();
    Ok(next)
}

fn set_sync(
    state: &ClusterState,
    timeline: TimelineId,
    sync: &SyncList,
    damage_epochs: &BTreeMap<NodeId, u64>,
) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    let Some(primary) = state.primary().filter(|primary| primary.switch.timeline == timeline) else {
        return Err(Rejection::NotThePresentTimeline { asked: timeline, present: state.timeline() });
    };
    check_sync_list(state, sync, primary.node)?;
    for node in sync.members.difference(&state.sync.members) {
        let recorded = state.damage_epochs.get(node).copied().unwrap_or(0);
        let acknowledged = damage_epochs.get(node).copied().unwrap_or(0);
        if acknowledged < recorded {
            let name = member(state, *node)?.name.clone();
            return Err(Rejection::AcknowledgedBeforeDamage { name, acknowledged, recorded });
        }
    }
    Ok(ClusterState { sync: sync.clone(), ..state.clone() })
}

/// Checks that the members of `sync` can be sync standbys of `primary`.
fn check_sync_list(state: &ClusterState, sync: &SyncList, primary: NodeId) -> Result<(), Rejection> {
    for node in &sync.members {
        let listed = member(state, *node)?;
        let why = match listed.kind {
            _ if *node == primary => SyncListExclusion::ThePrimary,
            MemberKind::Witness => SyncListExclusion::Witness,
            MemberKind::NonVoter if !state.allows_sync_spares() => SyncListExclusion::NonVoter,
            MemberKind::Regular | MemberKind::NonVoter if listed.tags.no_sync => SyncListExclusion::NoSync,
            MemberKind::Regular | MemberKind::NonVoter => continue,
        };
        return Err(Rejection::NotForTheSyncList { name: listed.name.clone(), why });
    }
    // In mode `required` the list may be shorter than `acks`: commits then wait.
    let members = sync.members.len();
    let enough = sync.mode == SyncMode::Required || usize::try_from(sync.acks).is_ok_and(|acks| acks <= members);
    enough.then_some(()).ok_or(Rejection::TooManyAcks { acks: sync.acks, members })
}

/// Records the damage epoch of `node`, so that the node may count again for what it acknowledges from now on.
///
/// This is rejected for the primary. The primary is never on the sync list, yet its seal alone allows a promotion. If a
/// primary restarted with damaged WAL and cleared its damage before the restart was noticed, it would be promoted again
/// without the lost WAL (INV-DURABLE). So it stays damaged until another node is the primary.
fn clear_damage(state: &ClusterState, node: NodeId, damage_epoch: u64) -> Result<ClusterState, Rejection> {
    check_no_election(state)?;
    let name = &member(state, node)?.name;
    if let Some(why) = still_counted(state, node) {
        return Err(Rejection::StillCounted { name: name.clone(), why });
    }
    let mut next = state.clone();
    let recorded = next.damage_epochs.entry(node).or_insert(0);
    *recorded = damage_epoch.max(*recorded);
    reseed::finish(&mut next, node);
    Ok(next)
}

/// Why the WAL of `node` is still relied on; `None` if it is not.
pub(crate) fn still_counted(state: &ClusterState, node: NodeId) -> Option<StillCounted> {
    match () {
        () if state.sync.members.contains(&node) => Some(StillCounted::OnTheSyncList),
        () if state.primary().is_some_and(|primary| primary.node == node) => Some(StillCounted::AsThePrimary),
        () => None,
    }
}

/// Why the leaving `node` cannot be dropped yet. A synchronous spare stays on the sync list.
pub(crate) fn still_needed(state: &ClusterState, node: NodeId) -> Option<StillCounted> {
    still_counted(state, node).filter(|why| *why != StillCounted::OnTheSyncList || !state.is_sync_spare(node))
}

/// Applies all changes to the settings, or none.
///
/// Settings may change during an election. A promotion depends on the sync list, which stores its own mode, and on the
/// seals, but not on the settings. The sync list that the promotion creates is valid under every mode and every rule,
/// and a promotion that was planned before the change is stale.
fn configure(state: &ClusterState, changes: &BTreeMap<String, String>) -> Result<ClusterState, Rejection> {
    let settings =
        settings::apply_changes(&state.settings, changes).map_err(|errors| Rejection::BadSettings { errors })?;
    let url = &settings.archive_url;
    let pinned_key = state.pinned_key.clone().filter(|key| url.is_empty() || key.url == *url);
    Ok(ClusterState { settings, pinned_key, ..state.clone() })
}

#[cfg(test)]
mod tests;
