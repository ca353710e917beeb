//! Time that keeps counting while the machine is suspended, as the time of the cluster does.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Timers stand still during a suspension, so a long wait looks at the clock this often.
const NAP_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    instant: Instant,
    since_boot: Duration,
}

impl Moment {
    pub(crate) fn now() -> Self {
        Self { instant: Instant::now(), since_boot: since_boot() }
    }

    pub(crate) fn elapsed(self) -> Duration {
        self.instant.elapsed().max(since_boot().saturating_sub(self.since_boot))
    }

    /// Returns when `time` has passed since this moment.
    pub(crate) async fn wait(self, time: Duration) {
        while let Some(left) = time.checked_sub(self.elapsed()).filter(|left| !left.is_zero()) {
            sleep(left.min(NAP_MAX)).await;
        }
    }
}

#[cfg(unix)]
fn since_boot() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(target_os = "linux")]
    let now = clock_gettime(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    let now = clock_gettime(ClockId::Monotonic);
    now.try_into().unwrap_or_default()
}

#[cfg(not(unix))]
fn since_boot() -> Duration {
    Duration::ZERO
}
