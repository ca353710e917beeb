//! Decides whether this cluster is still the one that clients should use (INV-REPLACED).
//!
//! A cluster decides its own [`Demotion`] through Raft. It may learn of [`Successors`] without a majority, so each node keeps
//! those itself. A [`SuccessorKind`] only rises, so the nodes and the repository can exchange what they know in any order.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use understudy_types::{NodeId, Position, SystemId, command_for};

use crate::state::ClusterState;

/// Beyond this number, only successors that fence are added. Every heartbeat carries the list.
const SUCCESSORS_MAX: usize = 1_000;

/// An operator has ended the writes of the cluster, so that a standby of its archive can take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demotion {
    /// Higher than that of every earlier demotion.
    pub number: u64,
    /// No commit lies after this position. `None` until it is archived, and recorded in the repository.
    pub end: Option<Position>,
}

/// What a cluster that was made from the data of this one means for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SuccessorKind {
    /// It may be a drill, so it is only reported.
    Promoted,
    /// An operator has expressly put it in the place of this cluster.
    Replaces,
    /// It runs at the address of a member, after `recover`.
    Recovered,
    /// An operator has decided that this cluster goes on.
    Dismissed,
}

impl SuccessorKind {
    pub const ALL: [Self; 4] = [Self::Promoted, Self::Replaces, Self::Recovered, Self::Dismissed];

    /// These words are a stored format.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Promoted => "promoted",
            Self::Replaces => "replaces",
            Self::Recovered => "recovered",
            Self::Dismissed => "dismissed",
        }
    }

    pub const fn fences(self) -> bool {
        matches!(self, Self::Replaces | Self::Recovered)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    pub system_id: SystemId,
    #[serde(rename = "standing")]
    pub successor_kind: SuccessorKind,
    /// Who said so, for people.
    pub source: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Successors(BTreeMap<SystemId, Successor>);

impl Successors {
    /// Returns whether this is news.
    pub fn learn(&mut self, successor: &Successor) -> bool {
        let is_news = match self.kind_of(successor.system_id) {
            Some(known) => known < successor.successor_kind,
            None => successor.successor_kind.fences() || self.0.len() < SUCCESSORS_MAX,
        };
        if is_news {
            self.0.insert(successor.system_id, successor.clone());
        }
        is_news
    }

    pub fn kind_of(&self, system_id: SystemId) -> Option<SuccessorKind> {
        self.0.get(&system_id).map(|successor| successor.successor_kind)
    }

    pub fn is_dismissed(&self, system_id: SystemId) -> bool {
        self.kind_of(system_id) == Some(SuccessorKind::Dismissed)
    }

    pub fn all(&self) -> impl Iterator<Item = &Successor> {
        self.0.values()
    }

    pub fn undismissed(&self) -> impl Iterator<Item = &Successor> {
        self.all().filter(|successor| successor.successor_kind != SuccessorKind::Dismissed)
    }

    pub fn replacement(&self) -> Option<&Successor> {
        self.all()
            .filter(|successor| successor.successor_kind.fences())
            .max_by_key(|successor| successor.successor_kind)
    }
}

/// The cluster whose data this one began with, and what it must be told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    pub system_id: SystemId,
    /// `None` for a copy, which fences nobody.
    #[serde(rename = "standing")]
    pub successor_kind: Option<SuccessorKind>,
    /// URLs. The predecessor itself reads the first one, and its standbys may read another.
    pub repositories: Vec<String>,
    pub is_encrypted: bool,
    /// The member from which `recover` has made this cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survivor: Option<NodeId>,
}

/// Why a node refuses writes, keep-alives and reads of the latest data, whatever its role is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fence {
    Replaced(Successor),
    Demoted,
    /// The server has just started, and the repository may know of a replacement.
    Starting,
    /// The server stops without a successor, and hands out its last commits.
    Stopping,
}

impl Fence {
    pub fn of(state: &ClusterState, successors: &Successors) -> Option<Self> {
        let replaced = successors.replacement().cloned().map(Self::Replaced);
        replaced.or(state.demotion.map(|_| Self::Demoted))
    }

    /// A word for programs; `None` if the fence concerns only this process, for a moment.
    pub const fn lasting(&self) -> Option<&'static str> {
        match self {
            Self::Replaced(_) => Some("replaced"),
            Self::Demoted => Some("demoted"),
            Self::Starting | Self::Stopping => None,
        }
    }

    /// Clients reach a recovered cluster at the same addresses, so the old members must not even answer eventual reads.
    pub fn ends_membership(&self) -> bool {
        matches!(self, Self::Replaced(Successor { successor_kind: SuccessorKind::Recovered, .. }))
    }

    pub fn describe(&self, cluster: SystemId) -> String {
        match self {
            Self::Replaced(Successor { system_id, source, .. }) => {
                format!(
                    "cluster {cluster} was replaced by cluster {system_id}, according to {source}; use that cluster"
                )
            }
            Self::Demoted => format!(
                "cluster {cluster} is demoted; promote its standby, or run: {}",
                command_for(cluster, "demote --cancel")
            ),
            Self::Starting => "the primary asks the repository whether the cluster was replaced".to_owned(),
            Self::Stopping => "the primary is stopping".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn successor(id: u64, successor_kind: SuccessorKind) -> Successor {
        Successor { system_id: SystemId::new(id), successor_kind, source: String::new() }
    }

    fn fence_after(news: impl IntoIterator<Item = (u64, SuccessorKind)>) -> Option<Fence> {
        let mut successors = Successors::default();
        for (id, successor_kind) in news {
            successors.learn(&successor(id, successor_kind));
        }
        Fence::of(&ClusterState::default(), &successors)
    }

    #[test]
    fn a_drill_fences_nobody() {
        assert_eq!(fence_after([(1, SuccessorKind::Promoted)]), None);
    }

    #[test]
    fn a_dismissal_wins_in_any_order_and_only_for_its_cluster() {
        for successor_kind in [SuccessorKind::Replaces, SuccessorKind::Recovered] {
            assert_eq!(fence_after([(1, successor_kind), (1, SuccessorKind::Dismissed)]), None);
            assert_eq!(fence_after([(1, SuccessorKind::Dismissed), (1, successor_kind)]), None);
            assert_eq!(
                fence_after([(1, successor_kind), (2, SuccessorKind::Dismissed)]),
                Some(Fence::Replaced(successor(1, successor_kind)))
            );
        }
    }

    #[test]
    fn many_drills_do_not_hide_a_replacement() {
        let drills = (2..2_000).map(|id| (id, SuccessorKind::Promoted));
        assert!(fence_after(drills.chain([(1, SuccessorKind::Replaces)])).is_some());
    }
}
