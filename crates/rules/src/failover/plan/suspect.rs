//! When the primary counts as failed, so that an election begins.
//!
//! The time since a voter has heard from the primary counts only if the voter has applied the cluster state that the leader has.
//! Otherwise reports about the old primary would depose the new one right after every promotion.

use std::fmt;

use understudy_types::TimelineId;

use super::is_majority;
use super::replace::replacement;
use crate::health::assess::{Assessment, Handicap, Health};
use crate::health::silence::may_elect_early;
use crate::state::{ClusterState, HistoryEntry};

/// How long a promoted node may take to open its timeline before another election begins, in milliseconds. The limit is
/// generous, because the node first rebuilds its indexes from the WAL, and it reports a failure itself.
/// Raised to `primary_timeout`.
pub const OPEN_MS_MAX: u64 = 8_000;
/// The limit for a node that has begun its timeline and reads the rest of its WAL. While it still applies WAL, only a
/// stalled applier counts: that may take long after a restart of all nodes, and another node would begin anew.
const REDO_MS_MAX: u64 = 60_000;

/// The reason for an election. Its text is stored in the timeline history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Suspicion {
    NewCluster,
    /// A majority of voters have not heard from the primary for `primary_timeout`, or for their shorter timeouts.
    Unheard {
        primary: String,
        /// How many voters have not heard from it.
        voters: usize,
        /// The number of all voters.
        of: usize,
        timeout_ms: u64,
    },
    /// The primary does not run, and a majority of voters have lost their connections to it and cannot reconnect.
    Refused {
        primary: String,
        /// How many voters have lost their connections.
        voters: usize,
        /// The number of all voters.
        of: usize,
    },
    /// The promoted node has restarted since the promotion.
    Restarted {
        primary: String,
    },
    /// The promoted node reports that it could not open its timeline.
    FailedToOpen {
        primary: String,
        timeline: TimelineId,
    },
    /// The promoted node is alive but has not opened its timeline.
    NotOpen {
        primary: String,
        timeline: TimelineId,
        waited_ms: u64,
    },
    /// The primary reports that no majority has confirmed it for `primary_timeout`.
    Unconfirmed {
        primary: String,
    },
    /// Standbys do not get WAL from the primary, and could get it from each other.
    WithoutStandbys {
        primary: String,
        /// How many must acknowledge.
        needed: u32,
    },
    /// The primary runs, but another node is better off.
    Handicapped {
        primary: String,
        handicap: Handicap,
    },
}

impl fmt::Display for Suspicion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NewCluster => f.write_str("new cluster"),
            Self::Unheard { primary, voters, of, timeout_ms } => {
                write!(
                    f,
                    "primary {primary} is unreachable: {voters} of {of} voters have not heard from it for {timeout_ms} ms"
                )
            }
            Self::Refused { primary, voters, of } => {
                write!(
                    f,
                    "primary {primary} is unreachable: {voters} of {of} voters lost their connections to it and cannot reconnect"
                )
            }
            Self::Restarted { primary } => write!(f, "primary {primary} has restarted"),
            Self::FailedToOpen { primary, timeline } => write!(f, "{primary} failed to open timeline {timeline}"),
            Self::NotOpen { primary, timeline, waited_ms } => {
                write!(f, "{primary} has not opened timeline {timeline} within {waited_ms} ms")
            }
            Self::Unconfirmed { primary } => {
                write!(f, "primary {primary} is no longer confirmed by a majority of voters")
            }
            Self::WithoutStandbys { primary, needed } => {
                write!(
                    f,
                    "too few standbys can stream from primary {primary}, and commits need {needed}; there are enough others"
                )
            }
            Self::Handicapped { primary, handicap } => {
                write!(f, "primary {primary} is replaced because {}", handicap.summary())
            }
        }
    }
}

/// The reason to begin an election now; `None` if the primary is healthy or too few reports are available.
pub fn suspect(state: &ClusterState, nodes: &Assessment) -> Option<Suspicion> {
    let Some(primary) = state.primary() else {
        return state.has_majority(|voter| nodes.runs(voter)).then_some(Suspicion::NewCluster);
    };
    let by_own_report = by_own_report(state, nodes, primary);
    if state.has_sole_voter() {
        // It has nobody to give way to, so it gets a new timeline only if it cannot use this one.
        return by_own_report.filter(|it| matches!(it, Suspicion::Restarted { .. } | Suspicion::FailedToOpen { .. }));
    }
    by_own_report
        .or_else(|| replacement(state, nodes, primary.node))
        .or_else(|| by_voters(state, nodes, primary))
        .or_else(|| by_short_timeouts(state, nodes, primary))
}

/// Checks the report of the primary itself. Reports that arrived before the leader saw the promotion do not count,
/// because they describe the node before it was promoted.
fn by_own_report(state: &ClusterState, nodes: &Assessment, primary: &HistoryEntry) -> Option<Suspicion> {
    let health = nodes.running(primary.node).filter(|health| health.age_ms <= nodes.phase_ms)?;
    let (report, timeline) = (&health.report, primary.switch.timeline);
    let name = || state.name_of(primary.node);
    if report.incarnation != primary.incarnation {
        return Some(Suspicion::Restarted { primary: name() });
    }
    if health.has(Handicap::FailedToOpen) {
        return Some(Suspicion::FailedToOpen { primary: name(), timeline });
    }
    if report.has_opened(timeline) {
        return (!report.confirmed).then(|| Suspicion::Unconfirmed { primary: name() });
    }
    let has_begun = report.wal.end.timeline == timeline && report.wal.flush_lsn >= report.wal.end.lsn;
    // A delayed standby may have hours of WAL to apply, and an operator has chosen it. It is replaced if its applier stalls.
    if has_begun && state.members.get(&primary.node).is_some_and(|member| member.tags.apply_delay_ms > 0) {
        return None;
    }
    if has_begun && report.wal.apply_lsn < primary.safe_lsn && !health.has(Handicap::ApplierStalled) {
        return None;
    }
    let limit_ms = state.settings.primary_timeout_ms.max(if has_begun { REDO_MS_MAX } else { OPEN_MS_MAX });
    // A leader that has just started only knows how long it has waited itself.
    (nodes.phase_ms >= limit_ms).then(|| Suspicion::NotOpen { primary: name(), timeline, waited_ms: limit_ms })
}

/// Checks what the voters report about the primary, including the leader's own report.
fn by_voters(state: &ClusterState, nodes: &Assessment, primary: &HistoryEntry) -> Option<Suspicion> {
    let (voters, timeout_ms) = (state.present_voters(), state.settings.primary_timeout_ms);
    let (name, of) = (|| state.name_of(primary.node), voters.len());
    if !nodes.runs(primary.node) && nodes.is_lost(state, primary.node) {
        return Some(Suspicion::Refused { primary: name(), voters: nodes.lost_by(state, primary.node), of });
    }
    // The age of a voter's report is added, but at most a fifth of the timeout. Otherwise a leader that was paused, and reads its
    // clock before the heartbeats that have arrived, would count its own pause as silence of the primary.
    let has_not_heard = |voter: &&Health| {
        let unheard_ms = voter.report.peers.primary_heard_ms_ago.saturating_add(voter.age_ms.min(timeout_ms / 5));
        voter.report.generation >= state.generation && unheard_ms >= timeout_ms
    };
    let unheard = voters.iter().filter_map(|voter| nodes.running(*voter)).filter(has_not_heard).count();
    is_majority(state, unheard).then(|| Suspicion::Unheard { primary: name(), voters: unheard, of, timeout_ms })
}

/// Checks which voters find the primary overdue ([`crate::health::silence`]). They report that at once, so no time is added here.
fn by_short_timeouts(state: &ClusterState, nodes: &Assessment, primary: &HistoryEntry) -> Option<Suspicion> {
    let voters = state.present_voters();
    let current = voters.iter().filter_map(|voter| nodes.of(*voter));
    let current = current.filter(|voter| voter.is_responsive && voter.report.generation >= state.generation);
    let exceeded_ms: Vec<u64> = current.filter_map(|voter| voter.report.peers.exceeded_timeout_ms()).collect();
    let (unheard, timeout_ms) = (exceeded_ms.len(), exceeded_ms.into_iter().min()?);
    (is_majority(state, unheard) && may_elect_early(state, nodes)).then(|| Suspicion::Unheard {
        primary: state.name_of(primary.node),
        voters: unheard,
        of: voters.len(),
        timeout_ms,
    })
}
