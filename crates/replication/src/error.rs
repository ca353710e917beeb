//! Errors between a standby and its upstream.
//!
//! | type | meaning | reaction |
//! |---|---|---|
//! | [`Refusal`] | the upstream rejects a standby | the standby retries later, rejoins first, or is seeded |
//! | [`AckError`] | the standby sent an impossible acknowledgement | the upstream ends the connection |
//! | [`TimedOut`] | the other end has been silent for too long | end the connection |
//! | [`Failure`] | the standby could not stream, or its stream ended | the standby retries after a pause |
//!
//! The texts of [`Refusal`] and [`AckError`] appear in the logs of both nodes. Therefore they say "the standby" and
//! "the upstream" instead of "this node".

use understudy_types::{Lsn, NodeId, SystemId, TimelineId};

/// Why an upstream does not stream to a standby.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "the standby has the data directory of another cluster: its WAL belongs to cluster {standby}, \
         the upstream's to cluster {upstream}"
    )]
    SystemId { standby: SystemId, upstream: SystemId },
    #[error(
        "the standby's WAL format is version {standby}, the upstream's is version {upstream}: \
         run the same release on both nodes"
    )]
    FormatVersion { standby: u32, upstream: u32 },
    #[error(
        "the standby's WAL segments have {standby_bytes} bytes, the upstream's have {upstream_bytes}: \
         all nodes of a cluster need the same segment size"
    )]
    SegmentSize { standby_bytes: u64, upstream_bytes: u64 },
    #[error("node {node} requested a stream from itself: the address of its upstream leads back to it")]
    Itself { node: NodeId },
    #[error(
        "the standby's WAL is on timeline {timeline}, which is not in the upstream's history \
         (current timeline {latest}): the standby must follow the current primary"
    )]
    UnknownTimeline { timeline: TimelineId, latest: TimelineId },
    /// The standby's WAL continues on a timeline after the point where the history left it.
    #[error(
        "the standby's WAL ends at {start_lsn}, but timeline {timeline} ends at {fork_lsn} in the history of \
         timeline {latest}: the standby must rejoin (truncate its WAL to {fork_lsn})"
    )]
    PastFork { timeline: TimelineId, start_lsn: Lsn, fork_lsn: Lsn, latest: TimelineId },
    #[error(
        "the standby's WAL on timeline {timeline} ends at {start_lsn}, beyond the end of the upstream's WAL \
         at {end_lsn}: the standby must rejoin after the next election"
    )]
    PastEnd { timeline: TimelineId, start_lsn: Lsn, end_lsn: Lsn },
    #[error("the standby requested WAL from {start_lsn}, but the WAL begins at {log_start}")]
    BeforeLog { start_lsn: Lsn, log_start: Lsn },
    /// The text begins like PostgreSQL's.
    #[error(
        "requested WAL segment {segment} has already been removed: the standby's WAL ends at {start_lsn}, \
         the upstream keeps WAL from {first} on; the standby must be seeded"
    )]
    Removed {
        start_lsn: Lsn,
        /// The first position that the upstream still has.
        first: Lsn,
        /// The file name of the segment that contained `start_lsn`.
        segment: String,
    },
    /// WAL can be fetched only from a node that has sealed for the same election, because only then it cannot change.
    #[error("cannot fetch for the election of timeline {election}: the source has sealed for timeline {sealed}")]
    NotSealed {
        election: TimelineId,
        /// Zero if the source has not sealed.
        sealed: TimelineId,
    },
    #[error(
        "cannot fetch WAL up to {until}: the fetching node's WAL ends after that, at {start_lsn}; it must rejoin first"
    )]
    FetchBackwards { start_lsn: Lsn, until: Lsn },
    #[error(
        "cannot fetch WAL up to {until}: the source's WAL ends at {end_lsn} on the cluster's history; ask another node"
    )]
    FetchPastEnd { until: Lsn, end_lsn: Lsn },
}

/// An acknowledgement that a correct standby never sends on this connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AckError {
    #[error("the standby acknowledged for timeline {acknowledged} on a stream of timeline {streamed}")]
    Timeline { acknowledged: TimelineId, streamed: TimelineId },
    #[error("the standby acknowledged WAL up to {acknowledged}, but only WAL up to {sent} was sent to it")]
    NeverSent { acknowledged: Lsn, sent: Lsn },
    #[error("the standby acknowledged {after} after it had acknowledged {before}")]
    Backwards { before: Lsn, after: Lsn },
    #[error("the standby acknowledged write {write}, flush {flush}, apply {apply}: each must be at least the next")]
    OutOfOrder { write: Lsn, flush: Lsn, apply: Lsn },
}

/// The other end of the stream sent nothing, or confirmed nothing new, for the whole timeout.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no answer from the {peer} for {silent_ms} ms (timeout {timeout_ms} ms)")]
pub struct TimedOut {
    /// "standby" or "upstream".
    pub peer: &'static str,
    pub silent_ms: u64,
    pub timeout_ms: u64,
}

/// Why a standby does not stream. The standby retries after a pause in every case.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// There is no connection, or the upstream refused the standby.
    #[error("cannot stream from the upstream: {reason}")]
    Connect { reason: String },
    /// The upstream does not know the standby as a member. This happens in a normal start too, before the upstream knows any.
    #[error("cannot stream from the upstream: {reason}")]
    NotAMember { reason: String },
    #[error("the stream from the upstream broke: {reason}")]
    Broken { reason: String },
    /// The upstream died, or the connection was cut.
    #[error("the stream from the upstream ended without an end message")]
    Ended,
    #[error("the upstream ended the stream: {reason}")]
    Stopping { reason: String },
    #[error(transparent)]
    TimedOut(#[from] TimedOut),
    /// The upstream has removed the WAL that the standby needs next, or found it damaged. Only seeding helps.
    #[error("{reason}")]
    WalGone {
        /// The file name of the missing segment.
        segment: String,
        /// The upstream's error message.
        reason: String,
    },
    #[error("the upstream belongs to cluster {upstream}, this node to cluster {standby}")]
    SystemId { standby: SystemId, upstream: SystemId },
    /// The upstream is not the primary that the cluster state names.
    #[error("the upstream is on timeline {upstream}, but this node follows the primary of timeline {expected}")]
    Timeline { upstream: TimelineId, expected: TimelineId },
    /// INV-SEALED.
    #[error("the upstream is on timeline {upstream}, but this node has sealed for timeline {sealed}")]
    BelowSeal { upstream: TimelineId, sealed: TimelineId },
    /// A message was lost or repeated.
    #[error("the upstream sent WAL from {start}, but this node's WAL ends at {end}")]
    Gap { start: Lsn, end: Lsn },
    #[error("cannot switch to timeline {next} at {switch_lsn}, as the upstream requests: {why}")]
    Switch { next: TimelineId, switch_lsn: Lsn, why: String },
    #[error("the upstream sent {message} {when}")]
    Unexpected {
        message: &'static str,
        /// Completes the sentence, for example "before Started".
        when: &'static str,
    },
    /// The standby's own WAL rejected the data: a record is damaged, the engine is sealed, or the disk failed.
    #[error("the received WAL was not accepted: {reason}")]
    Log { reason: String },
}
