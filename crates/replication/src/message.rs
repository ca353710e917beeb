//! The messages of a replication stream.
//!
//! The state machines ([`crate::sender`], [`crate::receiver`]) use these types. Only the code that runs them converts
//! them from and to protobuf.

use bytes::Bytes;
use understudy_engine::Mark;
use understudy_rules::sync::AckPosition;
use understudy_types::{Incarnation, Lsn, NodeId, SegmentSize, SystemId, TimelineId};

/// The first message of a standby.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Start {
    pub system_id: SystemId,
    pub wal_format_version: u32,
    /// As received, before any check.
    pub segment_size_bytes: u64,
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// The timeline of the standby's last record, or a later one that the standby has begun at the end of its WAL.
    /// Zero if the WAL is empty.
    pub timeline: TimelineId,
    /// The end of the standby's WAL: the first byte to send.
    pub start_lsn: Lsn,
    /// How often the standby's WAL was marked as damaged.
    pub damage_epoch: u64,
    /// Set when the winner of an election fetches WAL from a sealed node.
    pub fetch: Option<FetchRange>,
}

/// The WAL that the winner of an election requests from a sealed node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchRange {
    /// The timeline that the election will open. Both nodes must have sealed for it.
    pub election: TimelineId,
    /// The end of the range, at a record boundary: the switch LSN S.
    pub until: Lsn,
}

/// An acknowledgement of the standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack {
    /// The timeline from the upstream's `StartReply`. An acknowledgement is valid for one timeline and one connection.
    pub timeline: TimelineId,
    pub position: AckPosition,
    /// The upstream must answer with a keepalive at once.
    pub reply_requested: bool,
    /// Bytes of an unfinished message have arrived. This keeps the stream open, and never counts for a commit.
    pub is_receiving: bool,
}

/// Standby to upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromStandby {
    /// Exactly once, as the first message.
    Start(Start),
    Ack(Ack),
}

/// The upstream's answer to [`Start`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StartReply {
    pub system_id: SystemId,
    pub node: NodeId,
    /// The upstream's current timeline.
    pub timeline: TimelineId,
    /// The end of the upstream's WAL, including what is not flushed yet.
    pub end: Lsn,
    /// The upstream's safe LSN.
    pub safe: Lsn,
}

/// A piece of WAL that consists of whole records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Data {
    pub start: Lsn,
    /// At least one record.
    pub bytes: Bytes,
    /// The end of the upstream's WAL, including what is not flushed yet, when this was sent.
    pub end: Lsn,
    /// The upstream's safe LSN.
    pub safe: Lsn,
    /// The traced commits among the records, in LSN order; at most [`TRACED_COMMITS_PER_DATA_MAX`].
    pub marks: Vec<Mark>,
    /// No commit waits until this WAL is written or applied, so only its flush has to be acknowledged at once.
    pub only_flush_awaited: bool,
}

/// The maximum number of traced commits in one [`Data`]. The standby does not trace the commits beyond it.
pub const TRACED_COMMITS_PER_DATA_MAX: usize = 64;

/// Shows that the upstream is alive, and carries its positions when there is no WAL to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keepalive {
    /// The end of the upstream's WAL, including what is not flushed yet.
    pub end: Lsn,
    /// The upstream's safe LSN.
    pub safe: Lsn,
    /// The standby must acknowledge at once.
    pub reply_requested: bool,
}

/// Upstream to standby.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromUpstream {
    /// Exactly once, as the first message.
    Started(StartReply),
    Data(Data),
    Keepalive(Keepalive),
    /// The streamed timeline ends here in the upstream's history, and so does the stream. The standby switches to
    /// timeline `next` and connects again.
    EndOfTimeline {
        next: TimelineId,
        switch_lsn: Lsn,
    },
    /// The stream ends because the requested range is complete.
    FetchDone,
    /// The upstream ends the stream deliberately.
    Stopping {
        /// For the log.
        reason: String,
    },
}

impl FromUpstream {
    /// The kind of the message, for error texts.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Started(_) => "Started",
            Self::Data(_) => "Data",
            Self::Keepalive(_) => "Keepalive",
            Self::EndOfTimeline { .. } => "EndOfTimeline",
            Self::FetchDone => "FetchDone",
            Self::Stopping { .. } => "Stopping",
        }
    }
}

/// Two nodes can exchange WAL only if these values are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalFormat {
    pub version: u32,
    pub segment_size: SegmentSize,
}
