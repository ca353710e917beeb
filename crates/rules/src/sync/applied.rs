//! The part of the applied cluster state that the sync list depends on.

use std::collections::{BTreeMap, BTreeSet};

use understudy_types::{Generation, NodeId, SyncMode, TimelineId};

use super::names::{StandbyNames, StandbyNamesError, SyncMethod};
use super::need::StandbysNeeded;
use super::rule::SyncRule;
use super::status::SyncState;
use crate::state::{ClusterState, SyncList};
use crate::sync::async_lag::{LagLimit, surviving_rule};

#[derive(Debug, Clone)]
pub(super) struct AppliedSyncState {
    /// The primary that runs the sync-list manager.
    pub me: NodeId,
    /// The timeline that `me` opened.
    pub timeline: TimelineId,
    pub generation: Generation,
    pub primary_state: PrimaryState,
    pub list: SyncList,
    pub mode: SyncMode,
    pub names: Result<StandbyNames, StandbyNamesError>,
    /// The priority of every member with data except the primary. Zero: it is not named, or cannot be a sync standby.
    pub candidates: BTreeMap<NodeId, u32>,
    /// What commits wait for even if no standby is connected. It lacks a member that is to be seeded again.
    pub needed: StandbysNeeded,
    pub damage_epochs: BTreeMap<NodeId, u64>,
    /// The limit `max_async_lag` and the standbys that count for it; `None` if it is not in force.
    pub async_lag: Option<(LagLimit, SyncRule)>,
    /// The members that have an `upstream`.
    pub cascaded: BTreeSet<NodeId>,
}

/// Whether `me` is still the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PrimaryState {
    Primary,
    /// An election for the next timeline is in progress. `me` is the primary until it ends.
    ElectionOpen,
    Deposed,
}

impl AppliedSyncState {
    pub fn read(me: NodeId, timeline: TimelineId, state: &ClusterState) -> Self {
        let names = StandbyNames::parse(&state.settings.synchronous_standby_names);
        let priority = |node: NodeId| names.as_ref().ok()?.priority(node, state.site_of(me), state);
        let is_removed = |node: NodeId| state.leaving == Some(node) && !state.leaving_stays;
        let is_excluded = |node: NodeId| is_removed(node) || state.reseed_of(node).is_some();
        let data_members = state.members.iter().filter(|(node, member)| **node != me && member.kind.has_data());
        let is_primary = state.primary().is_some_and(|entry| entry.node == me && entry.switch.timeline == timeline);
        let mut needed = StandbysNeeded::of(state, me);
        needed.among.retain(|node| !is_excluded(*node));
        Self {
            me,
            needed,
            timeline,
            generation: state.generation,
            primary_state: match (is_primary, &state.election) {
                (false, _) => PrimaryState::Deposed,
                (true, Some(_)) => PrimaryState::ElectionOpen,
                (true, None) => PrimaryState::Primary,
            },
            list: state.sync.clone(),
            mode: state.settings.sync_mode,
            candidates: data_members
                .map(|(node, _)| (*node, if is_excluded(*node) { 0 } else { priority(*node).unwrap_or(0) }))
                .collect(),
            names,
            damage_epochs: state.damage_epochs.clone(),
            async_lag: LagLimit::in_force(state).map(|limit| (limit, surviving_rule(state, me))),
            cascaded: state
                .members
                .iter()
                .filter(|(_, member)| member.tags.upstream.is_some())
                .map(|(node, _)| *node)
                .collect(),
        }
    }

    /// The state of a standby on the list. It depends on the method of the setting.
    pub fn listed_state(&self) -> SyncState {
        match self.names.as_ref().map_or(SyncMethod::First, StandbyNames::method) {
            SyncMethod::First => SyncState::Sync,
            SyncMethod::Any => SyncState::Quorum,
        }
    }

    pub fn waits_for_standbys(&self) -> bool {
        match self.mode {
            SyncMode::Preferred | SyncMode::Required => true,
            SyncMode::Async => false,
        }
    }
}
