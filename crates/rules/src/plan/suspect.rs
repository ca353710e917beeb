//! When the primary counts as failed, so that an election begins.
//!
//! A voter's report about the primary counts only if the voter has applied the cluster state that the leader has.
//! Otherwise reports about the old primary would depose the new one right after every promotion.

mod disk;

use std::fmt;

use understudy_types::{NodeId, SyncMode, TimelineId};

use super::{View, age_ms, is_majority, primary_end};
use crate::disk::hangs;
use crate::election::{Decision, Reports, is_lost, rehearse};
use crate::observation::{NodeReport, NodeRole, Observations, Observed, StreamState};
use crate::state::{ClusterState, HistoryEntry};
use crate::sync::StandbyNames;

/// How long a promoted node may take to open its timeline before another election begins, in milliseconds. The limit is
/// generous, because the node first rebuilds its indexes from the WAL, and it reports a failure itself.
pub const OPEN_MS_MAX: u64 = 8_000;
/// The limit for a node that has begun its timeline and still applies WAL. This may take long after a restart of all nodes, and
/// another node would begin anew.
const REDO_MS_MAX: u64 = 60_000;

/// The beginning of the text of [`Suspicion::WithoutStandbys`].
const WITHOUT_STANDBYS: &str = "too few standbys can stream from";

/// Whether an election for this reason replaced a primary from which standbys could not stream.
pub fn was_without_standbys(reason: &str) -> bool {
    reason.starts_with(WITHOUT_STANDBYS)
}

/// The reason for an election. Its text is stored in the timeline history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Suspicion {
    NewCluster,
    /// A majority of voters have not heard from the primary for `primary_timeout`.
    Unheard {
        primary: String,
        /// How many voters have not heard from it.
        voters: usize,
        /// The number of all voters.
        of: usize,
        timeout_ms: u64,
    },
    /// A majority of voters have lost their connections to the primary and cannot reconnect.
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
    /// The primary's disk hangs, and the disk of another candidate works.
    DiskHangs {
        primary: String,
        /// How long nothing was flushed.
        stuck_ms: u64,
    },
    /// The primary refuses writes because its disk is nearly full, and another candidate has clearly more space.
    DiskFull {
        primary: String,
        free_bytes: u64,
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
                write!(f, "{WITHOUT_STANDBYS} primary {primary}, and commits need {needed}; there are enough others")
            }
            Self::DiskHangs { primary, stuck_ms } => {
                write!(f, "the disk of primary {primary} hangs: nothing was flushed for {stuck_ms} ms")
            }
            Self::DiskFull { primary, free_bytes } => {
                let free_mib = free_bytes >> 20;
                write!(
                    f,
                    "the disk of primary {primary} is nearly full ({free_mib} MiB free), and another node has more space"
                )
            }
        }
    }
}

/// The reason to begin an election now; `None` if the primary is healthy or too few reports are available.
pub fn suspect(state: &ClusterState, observations: &Observations, now_ms: u64) -> Option<Suspicion> {
    let view = View { state, observations, now_ms };
    let Some(primary) = state.primary() else {
        let heard = state.voters().into_iter().filter(|voter| view.recent(*voter).is_some()).count();
        return is_majority(state, heard).then_some(Suspicion::NewCluster);
    };
    view.suspect_by_own_report(primary).or_else(|| view.suspect_by_voters(primary))
}

impl View<'_> {
    fn timeout_ms(&self) -> u64 {
        self.state.settings.primary_timeout_ms
    }

    /// The last report of `node`, if it arrived within `primary_timeout`.
    fn recent(&self, node: NodeId) -> Option<&Observed> {
        let seen = self.observations.nodes.get(&node)?;
        (age_ms(self.observations, node, seen, self.now_ms) <= self.timeout_ms()).then_some(seen)
    }

    /// Checks the report of the primary itself. Reports that arrived before the leader saw the promotion do not count,
    /// because they describe the node before it was promoted.
    fn suspect_by_own_report(&self, primary: &HistoryEntry) -> Option<Suspicion> {
        let seen = self.recent(primary.node)?;
        let since_ms = self.observations.phase_since_ms;
        if primary.node != self.observations.me && seen.heard_at_ms < since_ms {
            return None;
        }
        let report = &seen.report;
        let timeline = primary.switch.timeline;
        let name = || self.state.name_of(primary.node);
        if report.incarnation != primary.incarnation {
            return Some(Suspicion::Restarted { primary: name() });
        }
        if report.health.failed_to_open == Some(timeline) {
            return Some(Suspicion::FailedToOpen { primary: name(), timeline });
        }
        if is_open(report, timeline) {
            let unconfirmed = (!report.confirmed).then(|| Suspicion::Unconfirmed { primary: name() });
            return unconfirmed
                .or_else(|| self.suspect_disk(primary.node, &report.health))
                .or_else(|| self.suspect_streams(primary, report));
        }
        // A leader that has just started only knows how long it has waited itself.
        let waited_ms = self.now_ms.saturating_sub(since_ms);
        let has_begun = report.wal.end.timeline == timeline && report.wal.flush_lsn >= report.wal.end.lsn;
        let limit_ms = if has_begun { REDO_MS_MAX } else { OPEN_MS_MAX };
        (waited_ms >= limit_ms).then(|| Suspicion::NotOpen { primary: name(), timeline, waited_ms: limit_ms })
    }

    /// Beats may arrive although streams do not work, for example behind a firewall. The primary is replaced only if the
    /// others are enough without it. Otherwise the next primary would have the same problem.
    fn suspect_streams(&self, primary: &HistoryEntry, report: &NodeReport) -> Option<Suspicion> {
        let settings = &self.state.settings;
        let is_required = settings.sync_mode == SyncMode::Required;
        // To go on without standbys, the primary must learn from Raft that the sync list has changed.
        let can_go_on = !is_required && !report.peers.is_deaf;
        if report.health.without_standbys != Some(primary.switch.timeline) || can_go_on {
            return None;
        }
        let names = StandbyNames::parse(&settings.synchronous_standby_names).ok()?;
        let needed = names.wanted_acks().max(self.state.sync.acks);
        // A standby that catches up has a stream, and soon acknowledges.
        let could_stream = |node: NodeId, seen: &Observed| {
            let NodeReport { seed, stream_state, health, .. } = &seen.report;
            let has_disk = !health.space.refuses_wal && !hangs(health.flush_stuck_ms, self.timeout_ms());
            let is_there = node == self.observations.me || (seen.connected && !seen.refused);
            let is_whole = !health.damaged && health.stays_out.is_none() && seed.is_none();
            is_there && is_whole && has_disk && *stream_state != StreamState::Catchup
        };
        let next = self.next_without(primary.node)?;
        let others = names.standbys_of(next, self.state).filter(|node| *node != primary.node);
        let is_able = |node: &NodeId| self.recent(*node).is_some_and(|seen| could_stream(*node, seen));
        let has_enough = others.filter(is_able).count() >= usize::try_from(needed).unwrap_or(usize::MAX);
        (is_able(&next) && (has_enough || !is_required))
            .then(|| Suspicion::WithoutStandbys { primary: self.state.name_of(primary.node), needed })
    }

    /// Checks what the voters report about the primary, including the leader's own report.
    fn suspect_by_voters(&self, primary: &HistoryEntry) -> Option<Suspicion> {
        let voters = self.state.voters();
        let of = voters.len();
        let reports: Vec<(NodeId, &Observed)> = voters
            .into_iter()
            .filter_map(|voter| self.recent(voter).map(|seen| (voter, seen)))
            .filter(|(_, seen)| seen.report.generation >= self.state.generation)
            .collect();
        let name = || self.state.name_of(primary.node);
        let refused = reports.iter().filter(|(_, seen)| seen.report.peers.primary_refused).count();
        // A primary whose beats still arrive is kept if no other node can replace it: it may be the only node with all
        // acknowledged commits.
        let is_replaceable = self.recent(primary.node).is_none() || self.next_without(primary.node).is_some();
        if is_majority(self.state, refused) && is_replaceable {
            return Some(Suspicion::Refused { primary: name(), voters: refused, of });
        }
        let unheard = reports.iter().filter(|(voter, seen)| self.unheard_ms(*voter, seen) >= self.timeout_ms()).count();
        is_majority(self.state, unheard).then(|| Suspicion::Unheard {
            primary: name(),
            voters: unheard,
            of,
            timeout_ms: self.timeout_ms(),
        })
    }

    /// The next primary if an election could end without `primary`: if all other reachable nodes sealed now, a node would
    /// win that a majority of voters can connect to.
    fn next_without(&self, primary: NodeId) -> Option<NodeId> {
        let others = self.state.members.keys().filter(|node| **node != primary);
        let reports: Reports<'_> = others.filter_map(|node| Some((*node, &self.recent(*node)?.report))).collect();
        let (end, me) = (primary_end(self.state, self.observations), self.observations.me);
        let winner = match rehearse(self.state, &reports, None, false, end, me) {
            Ok(Decision::Promote(promotion)) => promotion.node,
            Ok(Decision::Fetch { order, .. }) => order.winner,
            Err(_) => return None,
        };
        (!is_lost(self.state, &reports, winner)).then_some(winner)
    }

    /// How long `voter` has not heard from the primary. The time since the voter's last beat is added, but at most a
    /// fifth of the timeout. Otherwise a leader that was paused, and reads its clock before the beats that have
    /// arrived, would count its own pause as silence of the primary.
    fn unheard_ms(&self, voter: NodeId, seen: &Observed) -> u64 {
        let age_ms_max = self.timeout_ms() / 5;
        let age_ms = age_ms(self.observations, voter, seen, self.now_ms);
        seen.report.peers.primary_heard_ms_ago.saturating_add(age_ms.min(age_ms_max))
    }
}

/// Whether a node reports that it is the primary of `timeline` and has opened it.
pub(super) fn is_open(report: &NodeReport, timeline: TimelineId) -> bool {
    report.role == NodeRole::Primary && report.timeline == timeline
}
