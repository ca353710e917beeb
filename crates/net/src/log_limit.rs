//! Limits log messages that anybody who can connect may cause.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The minimum time between two messages.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct LogLimit(Mutex<Since>);

#[derive(Debug, Default)]
struct Since {
    logged_at: Option<Instant>,
    events: u64,
}

impl LogLimit {
    /// Counts an event. If a message is due, returns the number of events since the last one.
    pub fn count(&self) -> Option<u64> {
        let mut since = self.0.lock();
        since.events += 1;
        let is_due = since.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        is_due.then(|| std::mem::replace(&mut *since, Since { logged_at: Some(Instant::now()), events: 0 }).events)
    }
}
