//! A clock that tests set.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use understudy_types::Clock;

/// Each of the three times follows a base clock until the test sets it, and stands still from then on.
pub struct TestClock {
    base: Box<dyn Clock>,
    created: Instant,
    now_us: Mutex<Option<i64>>,
    monotonic: Mutex<Option<Instant>>,
    boot_time: Mutex<Option<Duration>>,
}

impl TestClock {
    pub fn new(base: impl Clock) -> Arc<Self> {
        Arc::new(Self {
            created: base.monotonic(),
            base: Box::new(base),
            now_us: Mutex::default(),
            monotonic: Mutex::default(),
            boot_time: Mutex::default(),
        })
    }

    pub fn set_now_us(&self, now_us: i64) {
        *self.now_us.lock() = Some(now_us);
    }

    pub fn shift_now_us(&self, by_us: i64) {
        *self.now_us.lock().get_or_insert_with(|| self.base.now_us()) += by_us;
    }

    pub fn set_monotonic(&self, since_creation: Duration) {
        *self.monotonic.lock() = Some(self.created + since_creation);
    }

    pub fn advance_monotonic(&self, by: Duration) {
        *self.monotonic.lock().get_or_insert_with(|| self.base.monotonic()) += by;
    }

    pub fn set_boot_time(&self, boot_time: Duration) {
        *self.boot_time.lock() = Some(boot_time);
    }
}

impl Clock for TestClock {
    fn now_us(&self) -> i64 {
        self.now_us.lock().unwrap_or_else(|| self.base.now_us())
    }

    fn monotonic(&self) -> Instant {
        self.monotonic.lock().unwrap_or_else(|| self.base.monotonic())
    }

    fn boot_time(&self) -> Duration {
        self.boot_time.lock().unwrap_or_else(|| self.base.boot_time())
    }
}
