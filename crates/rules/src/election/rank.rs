//! Chooses the winner of an election. Safety does not depend on this choice, because every winner has all WAL up to S
//! before it is promoted.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use understudy_types::{Incarnation, Lsn, NodeId};

use super::blocked::{Blocked, Unmet};
use super::qualify::Qualified;
use super::{Reports, is_sealed};
use crate::observation::NodeReport;
use crate::state::{ClusterState, Member, majority};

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
    /// Automatic failover is off, and the last primary has restarted: only that node goes on.
    FailoverOff,
    /// It has failover_priority 0: other nodes may fetch its WAL, but it is never promoted.
    PriorityZero,
    /// There is no report from it within `primary_timeout`.
    NotHeard,
    NotSealed,
    /// Its WAL may lack commits that it acknowledged.
    Damaged,
    /// Its store has applied WAL that is not on the timeline history, so it has to be seeded.
    Diverged {
        applied: Lsn,
        /// Where its WAL leaves the timeline history.
        position: Lsn,
    },
    /// It is out of service until it is repaired.
    StaysOut {
        /// The reason that the node reports.
        why: String,
    },
    /// Too few voters receive its beats. It could not be confirmed, and the next election would follow at once.
    HeardByTooFew {
        /// How many voters receive its beats, including itself.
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
///
/// A node that failed to open its last timeline is ranked behind all others. Otherwise it could win again by its
/// priority or position and fail again, and the cluster would never have a primary. This lasts for one election: if the
/// next winner fails too, this node is no longer ranked last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Criterion {
    /// Prefers nodes that did not fail to open their last timeline.
    FailedToOpen,
    /// Prefers nodes that a majority of voters can connect to, from which standbys could stream if they were the primary, and
    /// that hear the Raft leader. Otherwise the next election would follow soon.
    Unreachable,
    /// Prefers nodes that have all WAL up to S, or that have not failed to fetch it.
    CouldNotFetch,
    /// Prefers nodes with disk space for writes.
    DiskFull,
    /// Prefers nodes that have little WAL to apply before they can open the timeline.
    MuchToApply,
    /// In a switchover, prefers the requested node, then the old primary.
    Requested,
    /// Prefers the higher failover_priority.
    Priority,
    /// Prefers nodes without the tag `upstream`, which get new WAL sooner.
    Cascading,
    /// Prefers nodes that are not the Raft leader, because the Raft leader should not be the primary.
    RaftLeader,
    /// Prefers the higher position, which leaves less WAL to fetch.
    Position,
    /// Prefers the smaller node id, so that the result is always the same.
    NodeId,
}

/// A node applies this much in about a second.
const APPLY_BYTES_MAX: u64 = 64 << 20;

/// A candidate as a sort key, with one field for each [`Criterion`], in the same order. The smallest is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    failed_to_open: bool,
    unreachable: bool,
    could_not_fetch: bool,
    disk_full: bool,
    much_to_apply: bool,
    requested: u8,
    priority: Reverse<u32>,
    is_cascading: bool,
    is_raft_leader: bool,
    position: Reverse<Lsn>,
    node: NodeId,
}

/// Ranks all members by `reports`, which allow a promotion. A winner that is behind S gets a source that it can reach
/// and that has all WAL up to S.
pub fn rank(
    state: &ClusterState,
    reports: &Reports<'_>,
    qualified: &Qualified,
    leader: NodeId,
) -> Result<Ranking, Blocked> {
    let mut candidates: BTreeMap<Candidate, (Incarnation, Option<NodeId>)> = BTreeMap::new();
    let mut rejected: Vec<(NodeId, NotWinner)> = Vec::new();
    for (node, member) in &state.members {
        match candidate(state, reports, qualified, *node, member) {
            Ok((position, report, source)) => {
                let health = &report.health;
                let on_last = |timeline| timeline == Some(state.timeline()) && !state.history.is_empty();
                // It would learn of its promotion late, or never.
                let is_deaf = *node != leader && (report.peers.is_deaf || !report.peers.hears.contains(&leader));
                // A node that is being removed wins only if there is no other.
                let is_leaving = state.leaving == Some(*node);
                let candidate = Candidate {
                    failed_to_open: on_last(health.failed_to_open),
                    unreachable: is_lost(state, reports, *node) || on_last(health.without_standbys) || is_deaf,
                    could_not_fetch: source.is_some() && health.could_not_fetch == Some(state.fence()),
                    disk_full: health.space.refuses_writes,
                    much_to_apply: qualified.safe_lsn.saturating_since(report.wal.apply_lsn) > APPLY_BYTES_MAX,
                    requested: place_by_request(state, *node),
                    priority: Reverse(if is_leaving { 0 } else { member.tags.failover_priority }),
                    is_cascading: member.tags.upstream.is_some(),
                    is_raft_leader: *node == leader,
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
        let unmet = vec![Unmet::Candidate { rejected }];
        return Err(Blocked { timeline: state.fence(), unmet, safe_override: false });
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

/// Whether a majority of voters has lost its connections to `node` and cannot reconnect. The node's own beats may still
/// arrive.
pub(crate) fn is_lost(state: &ClusterState, reports: &Reports<'_>, node: NodeId) -> bool {
    let voters = state.voters();
    let lost_by = |voter: &&NodeId| reports.get(*voter).is_some_and(|report| report.peers.lost.contains(&node));
    voters.iter().filter(lost_by).count() >= majority(voters.len())
}

/// Position, report and source of `node`, if it can be promoted.
fn candidate<'a>(
    state: &ClusterState,
    reports: &Reports<'a>,
    qualified: &Qualified,
    node: NodeId,
    member: &Member,
) -> Result<(Lsn, &'a NodeReport, Option<NodeId>), NotWinner> {
    if member.witness {
        return Err(NotWinner::Witness);
    }
    if member.tags.failover_priority == 0 {
        return Err(NotWinner::PriorityZero);
    }
    let preferred = state.election.as_ref().and_then(|election| election.preferred);
    let last = state.primary().map(|primary| primary.node);
    if !state.settings.automatic_failover && preferred.is_some() && preferred == last && last != Some(node) {
        return Err(NotWinner::FailoverOff);
    }
    let Some(&report) = reports.get(&node) else {
        return Err(NotWinner::NotHeard);
    };
    if let Some(why) = &report.health.stays_out {
        return Err(NotWinner::StaysOut { why: why.clone() });
    }
    if report.health.damaged {
        return Err(NotWinner::Damaged);
    }
    let Some(position) = qualified.positions.get(&node).copied().filter(|_| is_sealed(state, report)) else {
        return Err(NotWinner::NotSealed);
    };
    if report.wal.apply_lsn > position {
        return Err(NotWinner::Diverged { applied: report.wal.apply_lsn, position });
    }
    let hearing =
        |voter: &NodeId| *voter == node || reports.get(voter).is_some_and(|heard| heard.peers.hears.contains(&node));
    let voters = state.voters();
    let (heard_by, needed) = (voters.iter().filter(|voter| hearing(voter)).count(), majority(voters.len()));
    if heard_by < needed {
        return Err(NotWinner::HeardByTooFew { voters: heard_by, needed });
    }
    let switch_lsn = qualified.switch_lsn;
    if position >= switch_lsn {
        return Ok((position, report, None));
    }
    let mut sources = qualified.positions.iter().filter(|(_, at)| **at >= switch_lsn).map(|(source, _)| *source);
    let source = sources.find(|source| report.peers.hears.contains(source));
    source.map_or(Err(NotWinner::CannotFetch { position, switch_lsn }), |from| Ok((position, report, Some(from))))
}

/// The first criterion in which the two differ.
fn criterion(best: &Candidate, other: &Candidate) -> Criterion {
    match () {
        () if best.failed_to_open != other.failed_to_open => Criterion::FailedToOpen,
        () if best.unreachable != other.unreachable => Criterion::Unreachable,
        () if best.could_not_fetch != other.could_not_fetch => Criterion::CouldNotFetch,
        () if best.disk_full != other.disk_full => Criterion::DiskFull,
        () if best.much_to_apply != other.much_to_apply => Criterion::MuchToApply,
        () if best.requested != other.requested => Criterion::Requested,
        () if best.priority != other.priority => Criterion::Priority,
        () if best.is_cascading != other.is_cascading => Criterion::Cascading,
        () if best.is_raft_leader != other.is_raft_leader => Criterion::RaftLeader,
        () if best.position != other.position => Criterion::Position,
        () => Criterion::NodeId,
    }
}

impl fmt::Display for NotWinner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Witness => f.write_str("a witness"),
            Self::PriorityZero => f.write_str("failover_priority 0"),
            Self::FailoverOff => f.write_str("automatic failover is off"),
            Self::NotHeard => f.write_str("no recent report"),
            Self::NotSealed => f.write_str("has not sealed"),
            Self::Damaged => f.write_str("its WAL is damaged"),
            Self::Diverged { applied, position } => {
                write!(
                    f,
                    "its store has applied up to {applied}, but its WAL leaves the timeline history at {position}"
                )
            }
            Self::StaysOut { why } => write!(f, "out of service: {why}"),
            Self::HeardByTooFew { voters, needed } => {
                write!(f, "voters that receive its beats: {voters}, needed: {needed}")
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
            Self::FailedToOpen => "it failed to open the last timeline that it was promoted to",
            Self::Unreachable => {
                "a majority of voters cannot connect to it, too few standbys could stream from it, \
                 or it does not hear the Raft leader"
            }
            Self::CouldNotFetch => "it could not fetch its missing WAL",
            Self::DiskFull => "its disk is nearly full",
            Self::MuchToApply => "it has much more WAL to apply",
            Self::Requested => "a switchover to the winner was requested",
            Self::Priority => "the winner has a higher failover_priority",
            Self::Cascading => "it is a cascading standby",
            Self::RaftLeader => "it is the Raft leader, and the primary should be another node",
            Self::Position => "the winner has more WAL",
            Self::NodeId => "the winner has the smaller node id, and everything else is equal",
        })
    }
}
