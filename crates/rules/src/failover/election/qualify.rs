//! Whether a node may be promoted, where the new timeline begins (S), and what may have been acknowledged (F).

use std::collections::{BTreeMap, BTreeSet};

use understudy_types::{Lsn, NodeId, SyncMode};

use super::blocked::{BlockedElection, UnmetCondition};
use super::{Reports, counted_positions, is_sealed};
use crate::state::{ClusterState, HistoryEntry, SyncList, majority};
use crate::sync::async_lag::RecentPadding;

/// A set of reports that allows a promotion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QualifiedReports {
    /// Why the reports are sufficient.
    pub basis: Basis,
    /// The positions of the counted nodes.
    pub positions: BTreeMap<NodeId, Lsn>,
    /// S.
    pub switch_lsn: Lsn,
    /// F. At most S.
    pub safe_lsn: Lsn,
}

impl QualifiedReports {
    /// The counted nodes that have all WAL up to `lsn`.
    pub fn nodes_with(&self, lsn: Lsn) -> BTreeSet<NodeId> {
        self.positions.iter().filter(|(_, position)| **position >= lsn).map(|(node, _)| *node).collect()
    }
}

/// Why a promotion loses no acknowledged commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Basis {
    NewCluster,
    /// Enough members of the sync list are counted.
    SyncList,
    /// The old primary is counted. It has flushed everything that it acknowledged.
    OldPrimary,
    /// Mode `async`: the possible loss is within `max_lag_on_failover`.
    WithinLag,
    /// An operator has accepted that acknowledged commits are lost.
    LossAccepted,
}

/// Whether `reports` allow a promotion without the WAL of the nodes in `given_up`. All of these conditions must hold:
///
/// - (a) A majority of voters has sealed.
/// - (b) The old primary has sealed, or a majority of voters has sealed and their leases have expired, so that no node
///   answers reads by a lease any more ([`crate::reads::read_lease`]).
/// - (c) The old primary is counted, or `max(1, |members| - acks + 1)` members of the sync list are. With an empty list
///   or zero acks only the old primary is sufficient. In mode `async` a node is sufficient whose position is at most
///   `max_lag_on_failover_bytes` behind the last known end of the old primary's WAL. In a cluster without history any
///   node is sufficient.
///
/// The last known end is the maximum of `primary_end`, the last known position of the old primary, and the safe LSNs
/// that the counted nodes report. In mode `async` these are the flush LSN of the primary when it last sent them. If no
/// end is known, no lag is assumed. The `padding` of the old primary is no part of the lag.
pub fn may_promote(
    state: &ClusterState,
    reports: &Reports<'_>,
    given_up: &BTreeSet<NodeId>,
    primary_end: Option<Lsn>,
    padding: &RecentPadding,
) -> Result<QualifiedReports, BlockedElection> {
    let positions = counted_positions(state, reports, given_up);
    let ballot = Ballot { state, reports, positions: &positions, padding };
    let mut unmet = Vec::new();
    let is_sealed =
        ballot.majority_sealed().and_then(|()| ballot.leases_run_out()).map_err(|missing| unmet.push(missing)).is_ok();
    // An operator who has accepted a loss did not mean the commits of nodes that run.
    let loss_accepted = ballot.loss_accepted().filter(|_| given_up.is_empty());
    let basis = ballot.basis(primary_end).or_else(|unmet| loss_accepted.ok_or(unmet));
    match basis {
        Ok((basis, switch_lsn)) if is_sealed => {
            let safe_lsn = match basis {
                Basis::NewCluster | Basis::WithinLag | Basis::LossAccepted => switch_lsn,
                Basis::SyncList | Basis::OldPrimary => {
                    let old_primary = state.primary().map(|primary| primary.node);
                    // A basis implies an F. If there is none anyway, everything counts as acknowledged.
                    highest_acknowledged(&state.sync, old_primary, &positions).unwrap_or(switch_lsn)
                }
            };
            Ok(QualifiedReports { basis, positions, switch_lsn, safe_lsn })
        }
        basis => {
            unmet.extend(basis.err());
            Err(BlockedElection { timeline: state.newest_timeline(), unmet, safe_override: is_sealed })
        }
    }
}

/// F: the highest LSN that may have been acknowledged, calculated from the positions of the counted nodes. `None` if
/// these nodes do not qualify.
///
/// A commit at level `on` was flushed by `acks` members of the list. If u members are not counted, at least `acks - u`
/// of the counted members have the commit, so it ends at or below the (acks - u)-th highest of their positions. The old
/// primary has everything that it acknowledged, so the commit also ends at or below its position.
///
/// | list, acks | counted | old primary | F |
/// |---|---|---|---|
/// | {b, c}, 1 | b 70, c 90 | | 90: c alone may have acknowledged it |
/// | {b, c}, 2 | b 70, c 90 | | 70: both must have acknowledged it |
/// | {b, c}, 2 | c 90 | | 90: c must have acknowledged it |
/// | {b, c}, 1 | b 70, c 90 | 80 | 80: the old primary acknowledged nothing that it had not flushed |
/// | {b, c}, 1 | c 90 | 95 | 95: the list does not qualify, but the old primary does |
/// | {b}, 2 | b 70 | | 70: nothing above it was ever acknowledged |
/// | mode `async` | b 70, c 90 | 80 | 90: everything on the new timeline is safe |
pub fn highest_acknowledged(
    sync: &SyncList,
    old_primary: Option<NodeId>,
    positions: &BTreeMap<NodeId, Lsn>,
) -> Option<Lsn> {
    if sync.mode == SyncMode::Async {
        return positions.values().max().copied();
    }
    let mut counted: Vec<Lsn> = sync.members.iter().filter_map(|node| positions.get(node).copied()).collect();
    counted.sort_unstable_by(|a, b| b.cmp(a));
    let uncounted = sync.members.len() - counted.len();
    let acks = usize::try_from(sync.acks).expect("32 bits fit into a word");
    // The (acks - u)-th highest position, or the lowest one if there are fewer. With acks <= u there is no such rank,
    // and the list does not qualify.
    let rank = acks.checked_sub(uncounted).filter(|rank| *rank > 0);
    let by_list = rank.and_then(|rank| counted.get(rank - 1).or(counted.last()).copied());
    let by_primary = old_primary.and_then(|node| positions.get(&node).copied());
    match (by_list, by_primary) {
        (Some(list), Some(primary)) => Some(list.min(primary)),
        (list, primary) => list.or(primary),
    }
}

/// How many members of `sync` must be counted, so that one of them certainly has everything acknowledged. `None` if the
/// list cannot qualify.
pub(crate) fn members_needed(sync: &SyncList) -> Option<usize> {
    if sync.members.is_empty() || sync.acks == 0 {
        return None;
    }
    let acks = usize::try_from(sync.acks).expect("32 bits fit into a word");
    Some((sync.members.len() + 1).saturating_sub(acks).max(1))
}

struct Ballot<'a> {
    state: &'a ClusterState,
    reports: &'a Reports<'a>,
    positions: &'a BTreeMap<NodeId, Lsn>,
    padding: &'a RecentPadding,
}

impl Ballot<'_> {
    /// Condition (a). Every seal counts here, even if the data of the node is damaged.
    fn majority_sealed(&self) -> Result<(), UnmetCondition> {
        let is_sealed = |node| self.reports.get(&node).is_some_and(|report| is_sealed(self.state, report));
        let sealed = self.state.count_voters(is_sealed);
        if sealed.is_majority() {
            return Ok(());
        }
        let missing = sealed.missing.iter().map(|node| self.state.name_of(*node)).collect();
        Err(UnmetCondition::Voters { sealed: sealed.found, voters: sealed.all(), needed: sealed.needed(), missing })
    }

    /// Condition (b). The old primary drops its lease before it seals, and a restarted process of it has no lease.
    fn leases_run_out(&self) -> Result<(), UnmetCondition> {
        let sealed = |node: &NodeId| self.reports.get(node).filter(|report| is_sealed(self.state, report));
        if self.state.primary().is_some_and(|primary| sealed(&primary.node).is_some()) {
            return Ok(());
        }
        let voters = self.state.present_voters();
        let (free, bound): (Vec<NodeId>, Vec<NodeId>) = voters
            .iter()
            .filter(|node| sealed(node).is_some())
            .partition(|node| sealed(node).is_some_and(|report| report.lease_left_ms == 0));
        if free.len() >= majority(voters.len()) {
            return Ok(());
        }
        Err(UnmetCondition::Leases { bound: bound.into_iter().map(|node| self.state.name_of(node)).collect() })
    }

    /// Replaces condition (c) if an operator wants this.
    fn loss_accepted(&self) -> Option<(Basis, Lsn)> {
        let is_accepted = self.state.election.as_ref().is_some_and(|election| election.loss_accepted);
        let highest = self.positions.values().max().filter(|_| is_accepted)?;
        Some((Basis::LossAccepted, *highest))
    }

    /// Condition (c), and S.
    fn basis(&self, primary_end: Option<Lsn>) -> Result<(Basis, Lsn), UnmetCondition> {
        let highest = self.positions.values().max().copied();
        let Some(old_primary) = self.state.primary() else {
            return highest.map(|lsn| (Basis::NewCluster, lsn)).ok_or_else(|| self.no_data());
        };
        let sync = &self.state.sync;
        let counted = sync.members.iter().filter(|node| self.positions.contains_key(node)).count();
        match highest {
            Some(lsn) if self.positions.contains_key(&old_primary.node) => return Ok((Basis::OldPrimary, lsn)),
            Some(lsn) if sync.mode == SyncMode::Async => return self.within_lag(lsn, primary_end, old_primary),
            Some(lsn) if members_needed(sync).is_some_and(|needed| counted >= needed) => {
                return Ok((Basis::SyncList, lsn));
            }
            Some(_) | None => {}
        }
        if sync.mode == SyncMode::Async {
            return Err(self.no_data());
        }
        let old_primary = self.describe(old_primary.node);
        let Some(needed) = members_needed(sync) else {
            return Err(UnmetCondition::OldPrimary { old_primary });
        };
        let missing = sync.members.iter().filter(|node| !self.positions.contains_key(node));
        let missing = missing.map(|node| self.describe(*node)).collect();
        Err(UnmetCondition::SyncList { counted, members: sync.members.len(), needed, missing, old_primary })
    }

    fn within_lag(
        &self,
        highest: Lsn,
        primary_end: Option<Lsn>,
        old_primary: &HistoryEntry,
    ) -> Result<(Basis, Lsn), UnmetCondition> {
        let timeline = old_primary.switch.timeline;
        let counted = self.positions.keys().filter_map(|node| self.reports.get(node));
        // A safe LSN that was reported on an earlier timeline may have been abandoned since.
        let safe = counted.filter(|report| report.wal.end.timeline == timeline).map(|report| report.wal.safe_lsn).max();
        let known_end = primary_end.max(safe).unwrap_or(highest);
        let lag_bytes = self.padding.lag_bytes(highest, known_end);
        let lag_bytes_max = self.state.settings.max_lag_on_failover_bytes;
        if lag_bytes <= lag_bytes_max {
            return Ok((Basis::WithinLag, highest));
        }
        Err(UnmetCondition::TooFarBehind { lag_bytes, lag_bytes_max, old_primary: self.describe(old_primary.node) })
    }

    fn no_data(&self) -> UnmetCondition {
        let with_data = self.state.members.iter().filter(|(_, member)| member.kind.has_data()).map(|(node, _)| *node);
        let missing = with_data.filter(|node| !self.positions.contains_key(node));
        UnmetCondition::Data { missing: missing.map(|node| self.describe(node)).collect() }
    }

    /// The name of a node that is not counted, with the reason if the node has sent a report.
    fn describe(&self, node: NodeId) -> String {
        let name = self.state.name_of(node);
        match self.reports.get(&node) {
            Some(report) if report.health.damaged => format!("{name} (its WAL is damaged)"),
            Some(report) => match &report.health.stays_out {
                Some(why) => format!("{name} (out of service: {why})"),
                None => format!("{name} (has not sealed yet)"),
            },
            None => name,
        }
    }
}
