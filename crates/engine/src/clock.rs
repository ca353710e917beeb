//! Clocks behind a trait, so that tests and simulations can supply their own.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// How far the time of a WAL record may be ahead of the clock, in microseconds.
pub const RECORD_TIME_AHEAD_US_MAX: i64 = 1_000_000;

pub trait Clock: Send + Sync + 'static {
    /// Wall-clock time in microseconds since 1970. It may jump back. WAL records contain it, for people and for recovery
    /// up to a point in time. In a running cluster it decides only which of two concurrent writes wins a conflict.
    fn now_us(&self) -> i64;

    /// Measures how long commits wait and how long history is kept.
    fn monotonic(&self) -> Instant;

    /// Time since the machine started, including the time it was suspended. It decides whether the primary is still
    /// confirmed: after a suspension the confirmation has expired.
    fn boot_time(&self) -> Duration;
}

/// The time of the next WAL record. Times stay in order although clocks differ a little. After a larger step back, the
/// clock wins: otherwise one wrong time in the future would replace the time of all later commits.
pub(crate) fn next_record_time(last_us: i64, now_us: i64) -> i64 {
    let behind_us = last_us.saturating_sub(now_us);
    if behind_us <= RECORD_TIME_AHEAD_US_MAX {
        return last_us.max(now_us);
    }
    tracing::warn!(
        by_s = behind_us / 1_000_000,
        "commit times go back, because this clock or an earlier one was wrong; check the clocks of all nodes"
    );
    now_us
}

#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now_us(&self) -> i64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
    }

    fn monotonic(&self) -> Instant {
        Instant::now()
    }

    fn boot_time(&self) -> Duration {
        let now = clock_gettime(ClockId::Boottime);
        let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
        Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or_default())
    }
}
