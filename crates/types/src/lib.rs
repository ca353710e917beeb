//! The types that every other crate shares: log positions, timelines, ids, names and limits, with their parsing
//! and formatting. [`WatchExt`] reads the value of a `tokio::sync::watch`; [`run_blocking`] runs work that may block.
//!
//! Nothing here does IO, reads a clock or draws a random number. Each type is a newtype with checked
//! arithmetic, so that the compiler catches a byte position used as a Raft index, or a timeline used as a term.

pub mod address;
mod backoff;
mod blocking;
mod clock;
mod command;
pub mod data_dir;
pub mod decode;
mod file_error;
pub mod file_fault;
mod global_id;
mod id;
pub mod keyword;
mod level;
pub mod limits;
pub mod lock_protocol;
mod lsn;
mod name;
mod replication_name;
mod restore_point;
mod revision_bump;
mod segment;
pub mod text;
mod timeline;
mod token;
mod url;
pub mod variable;
mod version;
mod watch;

pub use backoff::Backoff;
pub use blocking::run_blocking;
pub use clock::Clock;
pub use command::{command_for, quoted};
pub use file_error::FileError;
pub use global_id::{GlobalId, GlobalIdError};
pub use id::{Generation, Incarnation, LeaseId, NodeId, ParseIdError, RequestId, SubscriptionId, SystemId};
pub use level::{DurabilityLevel, ParseLevelError, ParseModeError, SyncMode};
pub use lsn::{Lsn, ParseLsnError, Position};
pub use name::{NameError, NodeName};
pub use replication_name::{ReplicationName, ReplicationNameError};
pub use restore_point::{RestorePointName, RestorePointNameError};
pub use revision_bump::{RevisionBump, RevisionBumpError};
pub use segment::{SegmentNo, SegmentSize, SegmentSizeError};
pub use timeline::{ParseTimelineError, Span, TimelineHistory, TimelineHistoryError, TimelineId, TimelineSwitch};
pub use token::{SessionToken, TokenError};
pub use url::{Cloud, ParseRepositoryUrlError, RepositoryUrl};
pub use version::{ClusterVersion, Feature, NotAllowedYet, OldRelease, ProgramTooOld};
pub use watch::{WatchExt, WatchReceiverExt};

/// Whole milliseconds, rounded down. Saturates at `u64::MAX`.
#[inline]
pub fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The present Unix time in milliseconds, for display.
pub fn unix_ms() -> i64 {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
