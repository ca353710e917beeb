//! Elections: which nodes may be promoted, where the new timeline begins, which node wins, and the new sync list.
//!
//! The Raft leader calls [`decide()`] while an election is in progress. Every result comes from the same set of reports,
//! so that S, F, the winner and the new sync list fit together. docs/internals/failover.md describes the steps.
//!
//! | term | meaning |
//! |---|---|
//! | sealed | the node reported a complete seal for exactly the timeline of this election |
//! | counted | sealed, [its WAL counts](ClusterState::counts_wal_of), and the election has not [given it up](mod@decide) |
//! | position | the end of the longest prefix of a node's WAL that lies on the timeline history in Raft |
//! | S | the highest position of the counted nodes: the new timeline begins there |
//! | F | the highest LSN that may have been acknowledged: the new timeline starts with this safe LSN |
//!
//! A promotion has two conditions. A majority of voters has sealed, so no older primary can be confirmed any more
//! (INV-LINEAR). Enough nodes of the sync list have sealed, so at least one counted node has everything that was
//! acknowledged, and the old primary acknowledges nothing more (INV-DURABLE, INV-SEALED).
//!
//! A damaged node's seal counts towards the majority of voters, but its data counts nowhere: not for the sync list, S,
//! the winner, the source or the new sync list. The node may lack commits that it acknowledged, and a new timeline
//! should not build on WAL that was found corrupt. Leaving the node out loses nothing, because the counted nodes have
//! everything that was acknowledged.
//!
//! Nodes are compared by position, never by plain LSN, and only with reports that are recent.

mod blocked;
mod decide;
mod qualify;
mod rank;
mod rehearsal;

use std::collections::{BTreeMap, BTreeSet};

use understudy_types::{Incarnation, Lsn, NodeId, Position, SyncMode};

pub use self::blocked::{BlockedElection, UnmetCondition};
pub use self::decide::{Patience, decide};
pub(crate) use self::qualify::members_needed;
pub use self::qualify::{Basis, QualifiedReports, highest_acknowledged, may_promote};
pub use self::rank::{Criterion, NotWinner, Ranking, rank};
pub use self::rehearsal::{NoSuccessor, after_failure, check_outranks_primary, last_resort, rehearse, successor};
use crate::health::assess::Assessment;
use crate::health::observation::{FetchOrder, NodeReport, WalReport};
use crate::state::{ClusterState, SyncList};
use crate::sync::async_lag::RecentPadding;
use crate::sync::{StandbyNames, StandbysNeeded, list_of};

/// The reports from which an election is decided, usually [`Assessment::reports`].
pub type Reports<'a> = BTreeMap<NodeId, &'a NodeReport>;

/// The next step of an election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// The winner has all WAL up to S, and can be promoted.
    Promote(Promotion),
    /// The winner lacks WAL. The winner fetches this WAL from the source, and the election is decided again afterwards.
    Fetch { order: FetchOrder, ranking: Ranking },
}

impl Decision {
    pub fn into_ranking(self) -> Ranking {
        let (Self::Promote(Promotion { ranking, .. }) | Self::Fetch { ranking, .. }) = self;
        ranking
    }
}

/// The result of an election, which the Raft leader proposes as a Promote command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promotion {
    pub node: NodeId,
    /// Only this process of `node` may open the timeline.
    pub incarnation: Incarnation,
    /// S: where the new timeline begins.
    pub switch_lsn: Lsn,
    /// F: the highest LSN that may have been acknowledged.
    pub safe_lsn: Lsn,
    /// The sync list of the new timeline: the other nodes that have all WAL up to F.
    pub sync: SyncList,
    /// An operator has accepted that acknowledged commits are missing.
    pub is_lossy: bool,
    /// Why `node` has won.
    pub ranking: Ranking,
}

/// The sync list of the new timeline: the other eligible counted nodes and synchronous spares that have everything up to F. This list is
/// correct from the first moment (INV-DURABLE). The new primary changes it later if the settings require another one.
///
/// The mode is taken from the settings, even if the old list had another one. A list whose members all have everything
/// up to F is correct under every mode.
pub fn new_sync_list(state: &ClusterState, qualified: &QualifiedReports, winner: NodeId) -> SyncList {
    // An invalid setting is rejected when it is made. If there is one anyway, one acknowledgement is required.
    let wanted = StandbyNames::parse(&state.settings.synchronous_standby_names).map_or(1, |names| names.wanted_acks());

    let has_safe_wal =
        |node: &NodeId| qualified.positions.get(node).is_some_and(|position| *position >= qualified.safe_lsn);
    let eligible = state.members.iter().filter(|(_, member)| member.is_eligible() && !member.tags.no_sync);
    let standbys = eligible.map(|(node, _)| *node).chain(state.sync_spares());
    let members = standbys.filter(|node| *node != winner && has_safe_wal(node)).collect();
    list_of(state.settings.sync_mode, wanted, StandbysNeeded::of(state, winner).acks, members)
}

/// Whether `report` contains a complete seal for the timeline of the current election.
///
/// An incomplete seal does not count, not even towards the majority of voters: the node may still be writing, so its
/// position is not final.
///
/// If a node follows or has opened the timeline that `state` still decides, the election is already over and `state`
/// is old. The node's seal remains valid, but its WAL grows again, and by the old history that would look like a
/// higher position. A leader that has not yet learned of the promotion would then let another node fetch WAL of the new
/// timeline as if it belonged to the old one.
pub fn is_sealed(state: &ClusterState, report: &NodeReport) -> bool {
    let election = state.newest_timeline();
    let is_election_over = report.timeline >= election || report.wal.end.timeline >= election;
    !is_election_over && report.seal.is_some_and(|seal| seal.complete && seal.timeline == election)
}

/// The last known position of the current primary, however old its report is.
pub fn primary_end(state: &ClusterState, nodes: &Assessment) -> Option<Lsn> {
    primary_wal(state, nodes).map(|wal| state.timeline_history().position(wal.end))
}

/// Copies the end of the WAL from the `old` report of a primary in mode `async` to its `new` report, if that has none.
///
/// A node whose data does not open reports no WAL, but the last known end must still count for `max_lag_on_failover`.
pub fn keep_primary_end(state: &ClusterState, node: NodeId, old: &NodeReport, new: &mut NodeReport) {
    let was_primary = state.primary().is_some_and(|primary| primary.node == node);
    if was_primary && state.sync.mode == SyncMode::Async && !new.wal.end.lsn.is_valid() {
        new.wal.end = old.wal.end;
        new.wal.padding = old.wal.padding.clone();
    }
}

/// The recent padding in the WAL of the current primary, which does not count as lag.
fn primary_padding(state: &ClusterState, nodes: &Assessment) -> RecentPadding {
    primary_wal(state, nodes).map(|wal| wal.padding.clone()).unwrap_or_default()
}

/// The last report about the WAL of the current primary; `None` unless that WAL ends on the primary's own timeline.
fn primary_wal<'a>(state: &ClusterState, nodes: &'a Assessment) -> Option<&'a WalReport> {
    let primary = state.primary()?;
    let wal = &nodes.of(primary.node)?.report.wal;
    (wal.end.timeline == primary.switch.timeline).then_some(wal)
}

/// The positions of the counted nodes.
fn counted_positions(
    state: &ClusterState,
    reports: &Reports<'_>,
    given_up: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, Lsn> {
    let history = state.timeline_history();
    let mut positions = BTreeMap::new();
    for (node, report) in reports {
        if !state.counts_wal_of(*node, report) || given_up.contains(node) || !is_sealed(state, report) {
            continue;
        }

        // Only flushed WAL counts. After a complete seal or a completed fetch, everything is flushed.
        let WalReport { end, flush_lsn, .. } = report.wal;
        let flushed = Position { lsn: end.lsn.min(flush_lsn), ..end };
        positions.insert(*node, history.position(flushed));
    }
    positions
}

#[cfg(test)]
mod delayed_tests;
#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod oracle_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod transcript_tests;
