//! The trait through which a walreceiver uses the standby's own WAL.
//!
//! [`Engine`](understudy_engine::Engine) implements it. A standby that follows the primary can always receive WAL; a
//! sealed node receives WAL only while it fetches what it lacks for an election.

use bytes::Bytes;
use tokio::sync::watch;
use understudy_engine::Mark;
use understudy_types::{Lsn, Position, TimelineHistory};

use crate::receiver::LogPositions;

/// An error of the log, with its own text.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct LogError(Box<dyn std::error::Error + Send + Sync>);

impl LogError {
    pub fn new(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self(error.into())
    }
}

/// A log that a walreceiver appends to.
pub trait LogSink: Send + Sync + 'static {
    /// The current positions of the log.
    fn positions(&self) -> LogPositions;

    /// Verifies whole records that begin at the end of the log and queues them for writing. Returns the new end. Never
    /// blocks on IO. After an error nothing is appended.
    fn receive(&self, start: Lsn, bytes: Bytes) -> Result<Lsn, LogError>;

    /// Announces which commits of the next [`LogSink::receive`] are traced. A log without an observer ignores this.
    fn mark(&self, _marks: &[Mark]) {}

    /// Begins the latest timeline of `history`, which must start at the end of the log. Blocks on IO.
    fn begin_timeline(&self, history: &TimelineHistory) -> Result<(), LogError>;

    /// Flushes all received WAL and returns the end of the log. Blocks on IO.
    fn flush(&self) -> Result<Lsn, LogError>;

    /// Raises the safe LSN.
    fn advance_safe(&self, lsn: Lsn);

    /// Whether a client has read or watched since the last call.
    fn take_was_read(&self) -> bool {
        false
    }

    /// The end of the WAL that is written to files.
    fn written(&self) -> watch::Receiver<Lsn>;

    /// The end of the WAL that is flushed to disk.
    fn flushed(&self) -> watch::Receiver<Lsn>;

    /// The end of the WAL that is applied.
    fn visible(&self) -> watch::Receiver<Position>;
}
