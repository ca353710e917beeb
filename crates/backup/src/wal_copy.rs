//! Copies the WAL of a running cluster into a directory, as `understudy wal receive` does.
//!
//! ```text
//! URL/<system id>/received/    the newest part, a log like that of a node
//! URL/<system id>/wal/         all complete segments, as the archiver stores them
//! URL/<system id>/access/      the newest users, or their placeholder
//! ```
//!
//! A restore from this directory reads all of them. A node sends only WAL that no failover can take back, so the copy never has
//! to be truncated, except in `sync_mode=async`.

mod receive;
mod received;
mod send;

use understudy_rules::state::HistoryEntry;
use understudy_types::{FileError, Lsn, Position, SegmentSize, SystemId, TimelineId};
use understudy_wal::WalError;

pub use self::receive::WalReceiver;
pub use self::received::ReceivedWal;
pub use self::send::{begin, send_wal};
use crate::repository::RepositoryError;

/// What a node sends before the first records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamHeader {
    pub system_id: SystemId,
    pub segment_size: SegmentSize,
    /// The position of the first record.
    pub from: Lsn,
    /// All timelines of the cluster.
    pub history: Vec<HistoryEntry>,
}

#[derive(Debug, thiserror::Error)]
pub enum WalCopyError {
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("{path} is in use by another \"understudy wal receive\"")]
    Locked { path: String },
    #[error(
        "{path} has WAL, but its header is damaged: keep this copy, which may alone have those commits, receive into a \
         new directory, and make a backup there"
    )]
    BadHeader { path: String },
    /// Only possible in mode `async`.
    #[error(
        "a failover took back WAL that was already received: the copy ends at {end}, which is not on the timeline history of \
         the cluster; keep this copy, which may alone have those commits, receive into a new directory, and make a backup there"
    )]
    Diverged { end: Position },
    #[error(
        "this node no longer has the WAL after {end}; if no node has it, keep this copy for restores up to there, \
         receive into a new directory, and make a backup there (with --slot, the cluster keeps WAL during interruptions)"
    )]
    Removed { end: Lsn },
    #[error("this node has not learnt yet how timeline {timeline} began")]
    UnknownTimeline { timeline: TimelineId },
    #[error("received malformed WAL: {0}")]
    Malformed(String),
    #[error("the client received nothing for two minutes, or has disconnected")]
    ClientGone,
}
