//! What a walreceiver has last done, for display.

use std::time::Duration;

use tokio::time::Instant;
use understudy_types::Position;

/// The times change at most this often, because every change wakes the readers of the status.
const STEP: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Activity {
    /// The end of the standby's WAL when it last asked for a stream.
    pub start: Option<Position>,
    pub message_at: Option<Instant>,
    pub reply_at: Option<Instant>,
}

pub(crate) fn note_time(at: &mut Option<Instant>) {
    if at.is_none_or(|at| at.elapsed() >= STEP) {
        *at = Some(Instant::now());
    }
}
