//! Describes the state of the manager for operators.

use std::collections::{BTreeMap, BTreeSet};

use understudy_types::{Lsn, NodeId};

use super::super::applied::PrimaryState;
use super::super::rule::{SyncRule, holds};
use super::super::standbys::AckedPositions;
use super::super::status::{StandbySync, SyncChange, SyncState, SyncStatus, SyncWait};
use super::SyncManager;
use crate::state::SyncList;

impl SyncManager {
    /// The complete state, for display.
    pub fn status(&self) -> SyncStatus {
        let outstanding = self.outstanding.as_ref().map(|proposal| (&proposal.list, Some(proposal.generation)));
        let change = outstanding.or(self.prepared.as_ref().map(|list| (list, None)));
        let standbys = self.applied.candidates.iter();
        SyncStatus {
            safe_lsn: self.safe_lsn,
            remote_write_lsn: self.remote_write_lsn,
            remote_apply_lsn: self.remote_apply_lsn,
            list: self.applied.list.clone(),
            generation: self.applied.generation,
            wanted: self.wanted_sync_list(),
            change: change.map(|(list, proposed)| SyncChange { list: list.clone(), proposed }),
            waits: self.waits(),
            standbys: standbys.map(|(node, priority)| (*node, self.standby_sync(*node, *priority))).collect(),
        }
    }

    fn standby_sync(&self, node: NodeId, priority: u32) -> StandbySync {
        let standby = self.standbys.get(node);
        StandbySync {
            state: if self.applied.list.members.contains(&node) {
                self.applied.listed_state()
            } else if priority > 0 && self.applied.waits_for_standbys() {
                SyncState::Potential
            } else {
                SyncState::Async
            },
            priority,
            connection: standby.and_then(|standby| standby.connection.map(|connection| connection.state)),
            ack: standby.map(|standby| standby.ack).unwrap_or_default(),
            damaged: self.is_damaged(node),
        }
    }

    fn waits(&self) -> Vec<SyncWait> {
        let mut waits = Vec::new();
        match self.applied.primary_state {
            PrimaryState::Deposed => return vec![SyncWait::Deposed],
            PrimaryState::ElectionOpen => waits.push(SyncWait::Election),
            PrimaryState::Primary => {}
        }
        if let Err(error) = &self.applied.names {
            waits.push(SyncWait::NamesRefused { error: error.clone() });
        }
        if let Some(proposal) = &self.outstanding {
            waits.push(SyncWait::Raft { generation: proposal.generation });
        }
        if let Some(list) = self.prepared.as_ref().filter(|_| self.applied.primary_state == PrimaryState::Primary) {
            waits.extend(self.proposal_waits(list));
        }
        let awaited = self.applied.list.members.iter().filter(|node| self.is_awaited(**node));
        waits.extend(awaited.map(|node| SyncWait::Connection { node: *node }));
        let wanted = self.wanted_sync_list();
        let present = self.connected_of(&wanted.members);
        if present < wanted.acks {
            waits.push(SyncWait::TooFew { wanted: wanted.acks, present, mode: self.applied.mode });
        }
        waits
    }

    /// Whether commits wait because too few standbys are connected, of the wanted list, of the one in Raft, or for
    /// `max_async_lag`.
    pub fn lacks_standbys(&self) -> bool {
        let lacks = |list: &SyncList| self.connected_of(&list.members) < list.acks;
        let is_short =
            |rule: &SyncRule| u32::try_from(self.async_lag_standbys().len()).is_ok_and(|has| has < rule.acks);
        let lacks_for_lag = self.applied.async_lag.as_ref().is_some_and(|(_, rule)| is_short(rule));
        lacks(&self.wanted_sync_list()) || lacks(&self.applied.list) || lacks_for_lag
    }

    /// The reasons why a prepared list is not proposed yet.
    fn proposal_waits(&self, list: &SyncList) -> Vec<SyncWait> {
        let rule = SyncRule::from(list);
        let AckedPositions { writes, flushes, .. } = self.standbys.positions();
        let has =
            |positions: &BTreeMap<NodeId, Lsn>, node: NodeId| positions.get(&node).copied().unwrap_or(Lsn::INVALID);
        let lacks = |positions, needs| {
            let behind = list.members.iter().map(move |node| (*node, has(positions, *node)));
            behind.filter(move |(_, at)| *at < needs)
        };
        let mut waits: Vec<SyncWait> = Vec::new();
        if !holds(&rule, self.safe_lsn, flushes) {
            let needs = self.safe_lsn;
            waits.extend(lacks(flushes, needs).map(|(node, flush)| SyncWait::CatchUp { node, flush, needs }));
        } else if !holds(&rule, self.remote_write_lsn, writes) {
            let needs = self.remote_write_lsn;
            waits.extend(lacks(writes, needs).map(|(node, write)| SyncWait::CatchUpWrite { node, write, needs }));
        }
        if waits.is_empty() { vec![SyncWait::Proposal] } else { waits }
    }

    fn connected_of(&self, members: &BTreeSet<NodeId>) -> u32 {
        let connected = |node: &&NodeId| self.is_connected(**node);
        u32::try_from(members.iter().filter(connected).count()).unwrap_or(u32::MAX)
    }
}
