//! The state of synchronous replication, for display.

use std::collections::BTreeMap;
use std::fmt;

use understudy_types::{Generation, Lsn, NodeId, SyncMode};

use super::standbys::AckPosition;
use crate::health::observation::StreamState;
use crate::state::SyncList;

/// The result of [`super::SyncManager::status`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncStatus {
    /// The published safe LSN.
    pub safe_lsn: Lsn,
    /// Commits at level `remote_write` are acknowledged up to here.
    pub remote_write_lsn: Lsn,
    /// Commits at level `remote_apply` are acknowledged up to here.
    pub remote_apply_lsn: Lsn,
    /// The list in the applied cluster state.
    pub list: SyncList,
    /// The generation of the applied cluster state.
    pub generation: Generation,
    /// The list that results from the setting, the mode and the connected standbys.
    pub wanted: SyncList,
    /// The change in progress. Its rule applies in addition to that of `list`.
    pub change: Option<SyncChange>,
    /// Why `list` is not the wanted one, or why commits wait.
    pub waits: Vec<SyncWait>,
    /// Every member with data except the primary.
    pub standbys: BTreeMap<NodeId, StandbySync>,
}

impl SyncStatus {
    /// Whether acknowledgements of `standby` count: it is on the list, or on the new list if a change is in progress.
    pub fn counts_on(&self, standby: NodeId) -> bool {
        let changed = self.change.as_ref().map(|change| &change.list);
        [Some(&self.list), changed].into_iter().flatten().any(|list| list.members.contains(&standby))
    }
}

/// A change of the list that is in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncChange {
    /// The new list.
    pub list: SyncList,
    /// The generation that the change was proposed against; `None` if it is only prepared.
    pub proposed: Option<Generation>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbySync {
    /// Like `pg_stat_replication.sync_state`.
    pub state: SyncState,
    /// Like `pg_stat_replication.sync_priority`: 1 is the highest, 0 means never sync.
    pub priority: u32,
    /// The state of its walsender; `None` if it is not connected.
    pub connection: Option<StreamState>,
    /// Its last acknowledgement.
    pub ack: AckPosition,
    /// Whether it does not count because its WAL was damaged.
    pub damaged: bool,
}

/// PostgreSQL's `pg_stat_replication.sync_state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SyncState {
    /// On the list, with `FIRST`: commits wait for every listed standby.
    Sync,
    /// On the list, with `ANY`: commits wait for as many of the listed standbys as required.
    Quorum,
    /// Named in the setting, but not on the list.
    Potential,
    /// Commits never wait for it.
    Async,
}

impl SyncState {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Quorum => "quorum",
            Self::Potential => "potential",
            Self::Async => "async",
        }
    }
}

impl fmt::Display for SyncState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The reason why the sync list does not change, or why commits wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyncWait {
    Deposed,
    Election,
    NamesRefused {
        error: super::names::StandbyNamesError,
    },
    /// A standby must catch up before it can join the list.
    CatchUp {
        node: NodeId,
        flush: Lsn,
        /// The published safe LSN.
        needs: Lsn,
    },
    /// Like `CatchUp`, for commits that were acknowledged at level `remote_write`.
    CatchUpWrite {
        node: NodeId,
        write: Lsn,
        /// The published `remote_write_lsn`.
        needs: Lsn,
    },
    /// The new list was proposed, but the outcome is unknown.
    Raft {
        generation: Generation,
    },
    /// The new list can be proposed now.
    Proposal,
    /// The promotion put the standby on the list.
    Connection {
        node: NodeId,
    },
    /// This lasts until the list has changed, or until standbys connect if commits [need](super::StandbysNeeded) them.
    TooFew {
        /// How many sync standbys are required.
        wanted: u32,
        /// How many of them are connected.
        present: u32,
        /// The setting `sync_mode`.
        mode: SyncMode,
    },
}

impl SyncWait {
    pub fn describe(&self, name_of: impl Fn(NodeId) -> String) -> String {
        match self {
            Self::Deposed => "this node is no longer the primary, so its safe LSN does not advance".to_owned(),
            Self::Election => "an election is in progress; the sync list does not change until it ends".to_owned(),
            Self::NamesRefused { error } => {
                format!("{error}; the sync list does not change until the setting is corrected")
            }
            Self::CatchUp { node, flush, needs } => {
                let name = name_of(*node);
                format!("the new sync list waits for node {name} to flush WAL up to {needs}; it has flushed {flush}")
            }
            Self::CatchUpWrite { node, write, needs } => {
                let name = name_of(*node);
                format!("the new sync list waits for node {name} to write WAL up to {needs}; it has written {write}")
            }
            Self::Raft { generation } => {
                format!(
                    "the new sync list was proposed against generation {generation} and waits for Raft to confirm it"
                )
            }
            Self::Proposal => "the new sync list is ready to be proposed to Raft".to_owned(),
            Self::Connection { node } => {
                let name = name_of(*node);
                format!("node {name} has been on the sync list since the promotion, but has not connected yet")
            }
            Self::TooFew { wanted, present, mode } => {
                format!("commits wait: {present} of {wanted} sync standbys are connected (mode {mode})")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_counts_on_either_list_while_it_changes() {
        let [listed, coming, other] = [1, 2, 3].map(NodeId::new);
        let list = |node| SyncList { mode: SyncMode::Preferred, members: [node].into(), acks: 1 };
        let mut status = SyncStatus {
            safe_lsn: Lsn::INVALID,
            remote_write_lsn: Lsn::INVALID,
            remote_apply_lsn: Lsn::INVALID,
            list: list(listed),
            generation: Generation::new(1),
            wanted: list(other),
            change: None,
            waits: Vec::new(),
            standbys: BTreeMap::new(),
        };
        assert_eq!([listed, coming, other].map(|node| status.counts_on(node)), [true, false, false]);
        status.change = Some(SyncChange { list: list(coming), proposed: None });
        assert_eq!([listed, coming, other].map(|node| status.counts_on(node)), [true, true, false]);
    }
}
