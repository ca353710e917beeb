//! Elections: which nodes may be promoted, where the new timeline begins, which node wins, and the new sync list.
//!
//! The Raft leader calls [`decide`] while an election is in progress. Every result comes from the same set of reports,
//! so that S, F, the winner and the new sync list fit together. docs/internals/failover.md describes the steps.
//!
//! | term | meaning |
//! |---|---|
//! | sealed | the node reported a complete seal for exactly the timeline of this election |
//! | counted | sealed, holds data, undamaged and in service: its WAL counts |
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
mod late;
mod qualify;
mod rank;
mod rehearsal;

use std::collections::BTreeMap;

use understudy_types::{Incarnation, Lsn, NodeId, Position, SyncMode};

pub use self::blocked::{BlockedElection, UnmetCondition};
pub use self::late::decide_late;
pub(crate) use self::qualify::members_needed;
pub use self::qualify::{Basis, QualifiedReports, highest_acknowledged, may_promote};
pub use self::rank::{Criterion, NotWinner, Ranking, rank};
pub use self::rehearsal::{NoSuccessor, after_failure, check_outranks_primary, last_resort, rehearse, successor};
use crate::health::assess::{Assessment, Handicap};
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

/// Decides the election of `state` from `reports`.
///
/// `primary_end` is the last known position of the old primary, dead or alive. Only mode `async` uses this position.
pub fn decide(
    state: &ClusterState,
    reports: &Reports<'_>,
    primary_end: Option<Lsn>,
    nodes: &Assessment,
) -> Result<Decision, BlockedElection> {
    let decision = choose(state, reports, primary_end, nodes)?;

    // In mode `async`, the WAL of the source may have been acknowledged, so the winner keeps trying to fetch it. The
    // caller gives it up later, with `decide_without_unreachable`.
    if state.sync.mode == SyncMode::Async {
        return Ok(decision);
    }
    Ok(give_up_failing_source(state, reports, primary_end, nodes, decision))
}

/// Like [`decide`], but gives up WAL that no candidate can fetch.
///
/// The election is then decided without the nodes that have this WAL (INV-ALIVE). If the other nodes qualify without
/// them, nothing acknowledged is lost. In mode `async`, the WAL that is given up counts as lost.
pub fn decide_without_unreachable(
    state: &ClusterState,
    reports: &Reports<'_>,
    primary_end: Option<Lsn>,
    nodes: &Assessment,
) -> Result<Decision, BlockedElection> {
    let blocked = match choose(state, reports, primary_end, nodes) {
        Ok(decision) => return Ok(give_up_failing_source(state, reports, primary_end, nodes, decision)),
        Err(blocked) => blocked,
    };

    // Giving up WAL can help only if the reports qualify, and just a candidate is missing.
    let padding = primary_padding(state, nodes);
    let Ok(QualifiedReports { positions, switch_lsn, .. }) = may_promote(state, reports, primary_end, &padding) else {
        return Err(blocked);
    };

    // The old primary has come at least as far as S, so the WAL that is given up counts for `max_lag_on_failover`.
    let primary_end = primary_end.max(Some(switch_lsn));
    let has_newest_wal = |node: NodeId| positions.get(&node) == Some(&switch_lsn);
    let decide = |state: &_, reports: &Reports<'_>| decide_without_unreachable(state, reports, primary_end, nodes);
    decide_without(has_newest_wal, state, reports, decide).map_err(|_| blocked)
}

/// Checks that `reports` allow a promotion, and chooses the winner. No WAL is given up.
fn choose(
    state: &ClusterState,
    reports: &Reports<'_>,
    primary_end: Option<Lsn>,
    nodes: &Assessment,
) -> Result<Decision, BlockedElection> {
    let qualified = may_promote(state, reports, primary_end, &primary_padding(state, nodes))?;
    let ranking = rank(state, reports, &qualified, nodes)?;

    // The ranking names a source if the winner is behind S.
    if let Some(source) = ranking.source {
        let election = state.newest_timeline();
        let order = FetchOrder { election, winner: ranking.winner, source, until: qualified.switch_lsn };
        return Ok(Decision::Fetch { order, ranking });
    }
    Ok(promote(state, &qualified, ranking))
}

/// The decision to promote the winner of `ranking`, which must have all WAL up to S.
fn promote(state: &ClusterState, qualified: &QualifiedReports, ranking: Ranking) -> Decision {
    debug_assert!(
        qualified.safe_lsn <= qualified.switch_lsn,
        "INV-DURABLE: a new timeline begins at or above the highest LSN that may have been acknowledged"
    );
    debug_assert!(
        qualified.positions.get(&ranking.winner).is_some_and(|position| *position >= qualified.switch_lsn),
        "INV-DURABLE: the promoted node has all WAL up to the beginning of its timeline"
    );

    Decision::Promote(Promotion {
        node: ranking.winner,
        incarnation: ranking.incarnation,
        switch_lsn: qualified.switch_lsn,
        safe_lsn: qualified.safe_lsn,
        sync: new_sync_list(state, qualified, ranking.winner),
        is_lossy: qualified.basis == Basis::LossAccepted,
        ranking,
    })
}

/// Decides again without the source of the fetch in `decision`, if a fetch has failed in this election or this one is
/// likely to fail. Returns `decision` if there is no such fetch, or no better decision.
///
/// If the other nodes qualify without the source, its WAL is not needed (INV-ALIVE): outside mode `async`, that WAL
/// contains nothing that was acknowledged at `remote_write` or above.
fn give_up_failing_source(
    state: &ClusterState,
    reports: &Reports<'_>,
    primary_end: Option<Lsn>,
    nodes: &Assessment,
    decision: Decision,
) -> Decision {
    let Decision::Fetch { order: FetchOrder { winner, source, until, .. }, .. } = decision else { return decision };
    let is_async = state.sync.mode == SyncMode::Async;

    // The report of a failed fetch names no source, so that fetch may have had another one.
    let could_not_fetch = |report: &&NodeReport| report.health.could_not_fetch == Some(state.newest_timeline());
    let has_winner_failed = reports.get(&winner).is_some_and(could_not_fetch);
    // Each attempt may take seconds. Only in mode `async` is the WAL worth an attempt of every candidate.
    let has_failed = if is_async { has_winner_failed } else { reports.values().any(could_not_fetch) };
    // A source with this handicap is a primary from which the standbys have just tried for seconds to get WAL.
    let would_fail = !is_async && nodes.of(source).is_some_and(|health| health.has(Handicap::WithoutStandbys));
    if !has_failed && !would_fail {
        return decision;
    }

    let is_source = |node: NodeId| node == source;
    let end = primary_end.max(Some(until));
    let decide = |state: &_, reports: &Reports<'_>| decide_without_unreachable(state, reports, end, nodes);
    if let Ok(without_source) = decide_without(is_source, state, reports, decide) {
        return without_source;
    }

    // The source's WAL is needed. The ranking prefers nodes whose fetch has not failed, so if the winner's has, no
    // equally healthy candidate is left to try.
    if has_winner_failed && let Some(promotion) = promote_without_fetch(state, reports, primary_end, nodes) {
        return promotion;
    }
    decision
}

/// Promotes the best candidate that has all WAL up to S, whatever its handicaps; `None` without such a candidate.
/// Otherwise healthier nodes would try to fetch that WAL forever (INV-ALIVE).
fn promote_without_fetch(
    state: &ClusterState,
    reports: &Reports<'_>,
    primary_end: Option<Lsn>,
    nodes: &Assessment,
) -> Option<Decision> {
    let qualified = may_promote(state, reports, primary_end, &primary_padding(state, nodes)).ok()?;

    let mut up_to_date = qualified.clone();
    up_to_date.positions.retain(|_, position| *position >= qualified.switch_lsn);
    let ranking = rank(state, reports, &up_to_date, nodes).ok()?;

    // The new sync list is chosen among all counted nodes, also those that are behind S.
    Some(promote(state, &qualified, ranking))
}

/// Calls `decide` without the data of the nodes that `is_given_up` selects, although these nodes run.
fn decide_without(
    is_given_up: impl Fn(NodeId) -> bool,
    state: &ClusterState,
    reports: &Reports<'_>,
    decide: impl FnOnce(&ClusterState, &Reports<'_>) -> Result<Decision, BlockedElection>,
) -> Result<Decision, BlockedElection> {
    // These nodes are treated as out of service, so that their seals still count, but their WAL does not.
    let mut given_up = Vec::new();
    for (node, report) in reports {
        if is_given_up(*node) {
            let mut report = NodeReport::clone(report);
            report.health.stays_out = Some("no candidate can fetch its WAL".to_owned());
            given_up.push((*node, report));
        }
    }
    let mut reports = reports.clone();
    reports.extend(given_up.iter().map(|(node, report)| (*node, report)));

    // An operator who has accepted a loss did not mean the commits of nodes that run.
    let mut state = state.clone();
    if let Some(election) = &mut state.election {
        election.loss_accepted = false;
    }

    decide(&state, &reports)
}

/// The sync list of the new timeline: the other eligible counted nodes that have everything up to F. This list is
/// correct from the first moment (INV-DURABLE). The new primary changes it later if the settings require another one.
///
/// The mode is taken from the settings, even if the old list had another one. A list whose members all have everything
/// up to F is correct under every mode.
pub fn new_sync_list(state: &ClusterState, qualified: &QualifiedReports, winner: NodeId) -> SyncList {
    // An invalid setting is rejected when it is made. If there is one anyway, one acknowledgement is required.
    let wanted = StandbyNames::parse(&state.settings.synchronous_standby_names).map_or(1, |names| names.wanted_acks());

    let has_safe_wal =
        |node: &NodeId| qualified.positions.get(node).is_some_and(|position| *position >= qualified.safe_lsn);
    let members = state
        .members
        .iter()
        .filter(|(node, member)| **node != winner && member.is_eligible() && !member.tags.no_sync && has_safe_wal(node))
        .map(|(node, _)| *node)
        .collect();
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
fn counted_positions(state: &ClusterState, reports: &Reports<'_>) -> BTreeMap<NodeId, Lsn> {
    let history = state.timeline_history();
    let mut positions = BTreeMap::new();
    for (node, report) in reports {
        let holds_data = state.members.get(node).is_some_and(|member| member.kind.has_data());
        let is_usable = !report.health.damaged && report.health.stays_out.is_none();
        if !holds_data || !is_usable || !is_sealed(state, report) {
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
