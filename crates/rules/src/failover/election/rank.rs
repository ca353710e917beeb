//! Chooses the winner of an election. Safety does not depend on this choice, because every winner has all WAL up to S
//! before it is promoted.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use understudy_types::{Incarnation, Lsn, NodeId};

use super::Reports;
use super::blocked::{BlockedElection, UnmetCondition};
use super::qualify::QualifiedReports;
use crate::health::assess::{Assessment, Handicap};
use crate::health::observation::NodeReport;
use crate::members::sources::{Trust, trust};
use crate::state::{ClusterState, Member, MemberKind, majority};

/// The winner, and why each other member did not win.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ranking {
    pub winner: NodeId,
    /// The process of the winner that sent the report.
    pub incarnation: Incarnation,
    /// The node from which the winner fetches missing WAL; `None` if it has everything up to S.
    pub source: Option<NodeId>,
    /// Every other member, with the reason.
    pub rejected: Vec<(NodeId, NotWinner)>,
}

/// Why a member did not win the election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotWinner {
    Witness,
    /// Other nodes may fetch its WAL, but it is never promoted.
    NonVoter,
    /// Automatic failover is off, and the last primary has restarted: only that node goes on.
    FailoverOff,
    /// It has failover_priority 0: other nodes may fetch its WAL, but it is never promoted.
    PriorityZero,
    /// It is the primary, and a switchover or a failover looks for another one.
    HandsOver,
    /// It has `recovery_min_apply_delay`: other nodes may fetch its WAL, but it is promoted only on request.
    Delayed,
    /// It does not run.
    NotHeard,
    /// Other nodes may fetch its WAL. As the primary, it could end alone on the sync list, and block the next election.
    Stopping,
    NotSealed,
    /// It cannot seal, or its WAL does not count.
    Handicapped {
        handicap: Handicap,
        /// See [`Handicap::describe`].
        why: String,
    },
    /// Its store has applied WAL that is not on the timeline history, so it has to be seeded.
    Diverged {
        applied: Lsn,
        /// Where its WAL leaves the timeline history.
        position: Lsn,
    },
    /// Too few voters receive its heartbeats. It could not be confirmed, and the next election would follow at once.
    HeardByTooFew {
        /// How many voters receive its heartbeats, including itself.
        voters: usize,
        needed: usize,
    },
    /// It is behind S and reaches no node that has the missing WAL.
    CannotFetch {
        position: Lsn,
        switch_lsn: Lsn,
    },
    Outranked {
        /// The first criterion by which the winner is better.
        by: Criterion,
    },
}

/// The criteria by which candidates are compared, most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Criterion {
    /// Prefers nodes whose gravest handicap is lighter than this one. Otherwise the next election would follow soon.
    Handicap(Handicap),
    /// Prefers nodes that have all WAL up to S, or that have not failed to fetch it.
    CouldNotFetch,
    /// Prefers nodes with disk space for writes. Unlike other handicaps this comes after the fetch, because the node with the
    /// full disk may be the only one that has all WAL.
    DiskFull,
    /// Prefers nodes whose data is not suspect, unless the other one was asked for.
    Doubted,
    /// Prefers nodes that have little WAL to apply before they can open the timeline.
    MuchToApply,
    /// In a switchover, prefers the requested node, then the old primary.
    Requested,
    /// Prefers nodes to which the primary could send its WAL. The others may get none from other nodes either.
    Starving,
    /// Prefers the higher failover_priority.
    Priority,
    /// Prefers nodes without the tag `upstream`, which get new WAL sooner.
    Cascading,
    /// Prefers the site of the last primary, where the applications probably are.
    Site,
    /// Prefers nodes that can open the timeline much sooner. A node that has just restarted streams while it still replays its WAL.
    LessToApply,
    /// Prefers nodes that have little or no WAL to fetch. A node that lags may do so because its link is thin.
    MuchToFetch,
    /// Prefers nodes that are not the Raft leader, because the Raft leader should not be the primary.
    RaftLeader,
    /// Prefers the higher position, which leaves less WAL to fetch.
    Position,
    /// Prefers the smaller node id, so that the result is always the same.
    NodeId,
}

/// A node applies this much in about a second.
const APPLY_BYTES_MAX: u64 = 64 << 20;
/// A node applies this much in a small part of a failover, and a standby under load may be this far behind.
const APPLY_BYTES_NEGLIGIBLE: u64 = 1 << 20;
/// This much crosses a link of 1 Mbit/s in two seconds.
const FETCH_BYTES_NEGLIGIBLE: u64 = 256 << 10;

/// A candidate as a sort key, with one field for each [`Criterion`], in the same order. The smallest is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    handicap: Option<Reverse<Handicap>>,
    could_not_fetch: bool,
    is_disk_full: bool,
    is_suspect: bool,
    /// One that is lighter than a full disk.
    light_handicap: Option<Reverse<Handicap>>,
    much_to_apply: bool,
    requested: u8,
    starves: bool,
    priority: Reverse<u32>,
    is_cascading: bool,
    leaves_site: bool,
    /// The binary logarithm of the WAL to apply, so that small differences seldom count. `None` if it is negligible.
    apply_magnitude: Option<u32>,
    much_to_fetch: bool,
    is_raft_leader: bool,
    position: Reverse<Lsn>,
    node: NodeId,
}

/// Ranks all members by `reports`, which allow a promotion. A winner that is behind S gets a source that it can reach
/// and that has all WAL up to S.
pub fn rank(
    state: &ClusterState,
    reports: &Reports<'_>,
    qualified: &QualifiedReports,
    nodes: &Assessment,
) -> Result<Ranking, BlockedElection> {
    let mut candidates: BTreeMap<Candidate, (Incarnation, Option<NodeId>)> = BTreeMap::new();
    let mut rejected: Vec<(NodeId, NotWinner)> = Vec::new();
    for (node, member) in &state.members {
        match candidate(state, reports, qualified, nodes, *node, member) {
            Ok((position, report, source)) => {
                let handicaps = || nodes.of(*node).into_iter().flat_map(|health| health.handicaps.iter().copied());
                // A node that is being removed, or a last primary with a delay, wins only if there is no other.
                let is_last_resort = state.leaving == Some(*node) || !member.is_eligible();
                let is_requested = state.election.as_ref().is_some_and(|election| election.preferred == Some(*node));
                // Whoever asks for a delayed standby expects that it has much to apply.
                let behind = qualified.safe_lsn.saturating_since(report.wal.apply_lsn);
                let to_apply = if state.is_delayed(*node) { 0 } else { behind };
                let candidate = Candidate {
                    handicap: handicaps().find(|handicap| *handicap < Handicap::DiskFull).map(Reverse),
                    could_not_fetch: source.is_some() && report.health.could_not_fetch == Some(state.newest_timeline()),
                    is_disk_full: handicaps().any(|handicap| handicap == Handicap::DiskFull),
                    light_handicap: handicaps()
                        .find(|handicap| handicap.hinders() && *handicap > Handicap::DiskFull)
                        .map(Reverse),
                    is_suspect: trust(state, nodes, *node) == Trust::Doubted && !is_requested,
                    much_to_apply: to_apply > APPLY_BYTES_MAX,
                    requested: place_by_request(state, *node),
                    starves: nodes.has_starved(*node),
                    priority: Reverse(if is_last_resort { 0 } else { member.tags.failover_priority }),
                    is_cascading: member.tags.upstream.is_some(),
                    leaves_site: !state.is_on_primary_site(*node),
                    apply_magnitude: (to_apply / APPLY_BYTES_NEGLIGIBLE).checked_ilog2(),
                    much_to_fetch: qualified.switch_lsn.saturating_since(position) > FETCH_BYTES_NEGLIGIBLE,
                    is_raft_leader: nodes.raft_leader == Some(*node),
                    position: Reverse(position),
                    node: *node,
                };
                candidates.insert(candidate, (report.incarnation, source));
            }
            Err(why) => rejected.push((*node, why)),
        }
    }
    let Some((best, (incarnation, source))) = candidates.pop_first() else {
        let rejected = rejected.into_iter().map(|(node, why)| (state.name_of(node), why)).collect();
        let unmet = vec![UnmetCondition::Candidate { rejected }];
        return Err(BlockedElection { timeline: state.newest_timeline(), unmet, safe_override: false });
    };
    rejected.extend(candidates.keys().map(|other| (other.node, NotWinner::Outranked { by: criterion(&best, other) })));
    rejected.sort_by_key(|(node, _)| *node);
    Ok(Ranking { winner: best.node, incarnation, source, rejected })
}

/// In a switchover: first the requested node, then the old primary.
fn place_by_request(state: &ClusterState, node: NodeId) -> u8 {
    match state.election.as_ref().and_then(|election| election.preferred) {
        Some(preferred) if preferred == node => 0,
        Some(_) if state.primary().is_some_and(|primary| primary.node == node) => 1,
        Some(_) => 2,
        None => 0,
    }
}

/// Position, report and source of `node`, if it can be promoted.
fn candidate<'a>(
    state: &ClusterState,
    reports: &Reports<'a>,
    qualified: &QualifiedReports,
    nodes: &Assessment,
    node: NodeId,
    member: &Member,
) -> Result<(Lsn, &'a NodeReport, Option<NodeId>), NotWinner> {
    match member.kind {
        MemberKind::Regular => {}
        MemberKind::Witness => return Err(NotWinner::Witness),
        MemberKind::NonVoter => return Err(NotWinner::NonVoter),
    }
    if member.tags.failover_priority == 0 {
        return Err(NotWinner::PriorityZero);
    }
    let preferred = state.election.as_ref().and_then(|election| election.preferred);
    if state.is_delayed(node) && preferred != Some(node) {
        return Err(NotWinner::Delayed);
    }
    let last = state.primary().map(|primary| primary.node);
    if !state.settings.automatic_failover && preferred.is_some() && preferred == last && last != Some(node) {
        return Err(NotWinner::FailoverOff);
    }
    let Some(&report) = reports.get(&node) else {
        return Err(NotWinner::NotHeard);
    };
    if report.is_stopping {
        return Err(NotWinner::Stopping);
    }
    let Some(position) = qualified.positions.get(&node).copied() else {
        let handicap = nodes.of(node).and_then(|health| health.gravest(|effects| effects.no_seal || effects.no_wal));
        let handicapped = |handicap: Handicap| NotWinner::Handicapped { handicap, why: handicap.describe(report) };
        return Err(handicap.map_or(NotWinner::NotSealed, handicapped));
    };
    if report.wal.apply_lsn > position {
        return Err(NotWinner::Diverged { applied: report.wal.apply_lsn, position });
    }
    let hearing = |voter: &NodeId| reports.contains_key(voter) && nodes.hears(*voter, node);
    let voters = state.present_voters();
    let (heard_by, needed) = (voters.iter().filter(|voter| hearing(voter)).count(), majority(voters.len()));
    if heard_by < needed {
        return Err(NotWinner::HeardByTooFew { voters: heard_by, needed });
    }
    let switch_lsn = qualified.switch_lsn;
    if position >= switch_lsn {
        return Ok((position, report, None));
    }
    let sources = qualified.positions.iter().filter(|(_, at)| **at >= switch_lsn).map(|(source, _)| *source);
    let source = sources.filter(|source| nodes.hears(node, *source)).min_by_key(|source| state.is_non_voter(*source));
    source.map_or(Err(NotWinner::CannotFetch { position, switch_lsn }), |from| Ok((position, report, Some(from))))
}

/// The first criterion in which the two differ.
fn criterion(best: &Candidate, other: &Candidate) -> Criterion {
    if let Some(Reverse(handicap)) = other.handicap.filter(|_| best.handicap != other.handicap) {
        return Criterion::Handicap(handicap);
    }
    match () {
        () if best.could_not_fetch != other.could_not_fetch => Criterion::CouldNotFetch,
        () if best.is_disk_full != other.is_disk_full => Criterion::DiskFull,
        () if best.is_suspect != other.is_suspect => Criterion::Doubted,
        () if best.light_handicap != other.light_handicap => match other.light_handicap {
            Some(Reverse(handicap)) => Criterion::Handicap(handicap),
            None => unreachable!("a candidate without a handicap is not outranked for one"),
        },
        () if best.much_to_apply != other.much_to_apply => Criterion::MuchToApply,
        () if best.requested != other.requested => Criterion::Requested,
        () if best.starves != other.starves => Criterion::Starving,
        () if best.priority != other.priority => Criterion::Priority,
        () if best.is_cascading != other.is_cascading => Criterion::Cascading,
        () if best.leaves_site != other.leaves_site => Criterion::Site,
        () if best.apply_magnitude != other.apply_magnitude => Criterion::LessToApply,
        () if best.much_to_fetch != other.much_to_fetch => Criterion::MuchToFetch,
        () if best.is_raft_leader != other.is_raft_leader => Criterion::RaftLeader,
        () if best.position != other.position => Criterion::Position,
        () => Criterion::NodeId,
    }
}

impl fmt::Display for NotWinner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Witness => f.write_str("a witness"),
            Self::NonVoter => f.write_str("a non-voter"),
            Self::PriorityZero => f.write_str("failover_priority 0"),
            Self::HandsOver => f.write_str("the present primary"),
            Self::Delayed => f.write_str("a delayed standby, which is promoted only by name"),
            Self::FailoverOff => f.write_str("automatic failover is off"),
            Self::NotHeard => f.write_str("takes no part"),
            Self::Stopping => f.write_str("it is stopping"),
            Self::NotSealed => f.write_str("has not sealed"),
            Self::Handicapped { why, .. } => f.write_str(why),
            Self::Diverged { applied, position } => {
                write!(
                    f,
                    "its store has applied up to {applied}, but its WAL leaves the timeline history at {position}"
                )
            }
            Self::HeardByTooFew { voters, needed } => {
                write!(f, "voters that receive its heartbeats: {voters}, needed: {needed}")
            }
            Self::CannotFetch { position, switch_lsn } => {
                write!(f, "its WAL ends at {position}, and it reaches no node with WAL up to {switch_lsn}")
            }
            Self::Outranked { by } => write!(f, "{by}"),
        }
    }
}

impl fmt::Display for Criterion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Handicap(handicap) => handicap.summary(),
            Self::CouldNotFetch => "it could not fetch its missing WAL",
            Self::DiskFull => Handicap::DiskFull.summary(),
            Self::Doubted => "its data is suspect",
            Self::MuchToApply => "it has much more WAL to apply",
            Self::Requested => "a switchover to the winner was requested",
            Self::Starving => "it receives no WAL",
            Self::Priority => "the winner has a higher failover_priority",
            Self::Cascading => "it is a cascading standby",
            Self::Site => "the winner is on the site of the last primary",
            Self::LessToApply => "the winner has less WAL to apply",
            Self::MuchToFetch => "the winner has much less WAL to fetch",
            Self::RaftLeader => "it is the Raft leader, and the primary should be another node",
            Self::Position => "the winner has more WAL",
            Self::NodeId => "the winner has the smaller node id, and everything else is equal",
        })
    }
}
