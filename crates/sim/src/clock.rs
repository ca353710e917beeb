//! Simulated time.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use understudy_engine::Clock;

/// When every simulation begins: 2026-01-01, in seconds since 1970.
const BEGIN_UNIX_SECONDS: u64 = 1_767_225_600;
/// How long the machines have run by then.
const BOOTED_BEFORE: Duration = Duration::from_secs(1_000);

/// One simulation runs in a process at a time. The log needs its time, too.
static ELAPSED_US: AtomicU64 = AtomicU64::new(0);

pub fn elapsed() -> Duration {
    Duration::from_micros(ELAPSED_US.load(Ordering::Relaxed))
}

pub fn set_elapsed(elapsed: Duration) {
    ELAPSED_US.store(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
}

pub fn time() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(BEGIN_UNIX_SECONDS) + elapsed()
}

/// The clock of a node.
#[derive(Debug)]
pub struct NodeClock {
    /// Any fixed time: only differences count.
    pub base: Instant,
    /// How much the time of day is wrong, in seconds.
    pub error_seconds: AtomicI64,
}

impl Clock for NodeClock {
    fn now_us(&self) -> i64 {
        let since = time().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since.as_micros()).unwrap_or(i64::MAX) + self.error_seconds.load(Ordering::Relaxed) * 1_000_000
    }

    fn monotonic(&self) -> Instant {
        self.base + elapsed()
    }

    fn boot_time(&self) -> Duration {
        BOOTED_BEFORE + elapsed()
    }
}
