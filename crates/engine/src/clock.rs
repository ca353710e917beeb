//! The clocks of the machine, and the time of WAL records.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::sys::resource::{UsageWho, getrusage};
use rustix::time::{ClockId, clock_gettime};
pub use understudy_types::Clock;

/// How far the time of a WAL record may be ahead of the clock, in microseconds.
pub const RECORD_TIME_AHEAD_US_MAX: i64 = 1_000_000;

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

    fn sleeps(&self) -> Option<u64> {
        u64::try_from(getrusage(UsageWho::RUSAGE_THREAD).ok()?.voluntary_context_switches()).ok()
    }
}
