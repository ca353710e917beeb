//! The pause after a conflict of [`crate::Client::transact`].
//!
//! All transactions of a client share one window, which grows while their reruns fail, and shrinks while they succeed. With a window
//! of its own, a loser would pause for much longer than each newcomer. Here a transaction pauses less with each conflict.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::transport::call::random_bytes;

const WINDOW_MIN: Duration = Duration::from_millis(2);
const WINDOW_MAX: Duration = Duration::from_millis(250);
/// The window begins again after this time without a conflict.
const FORGET_TIME: Duration = Duration::from_secs(2);

/// The window, and the time of the last conflict.
#[derive(Default)]
pub(crate) struct Contention(Mutex<Option<(Duration, Instant)>>);

impl Contention {
    /// Notes that the last of `runs` has met a conflict, and returns a random pause.
    pub(crate) fn pause_after(&self, runs: u32) -> Duration {
        self.longest_pause_after(runs) * u32::from(u16::from_le_bytes(random_bytes())) / u32::from(u16::MAX)
    }

    fn longest_pause_after(&self, runs: u32) -> Duration {
        let mut state = self.0.lock();
        let window = state.filter(|(_, at)| at.elapsed() < FORGET_TIME).map_or(WINDOW_MIN, |(window, _)| window);
        let window = if runs > 1 { (window * 3 / 2).min(WINDOW_MAX) } else { window };
        *state = Some((window, Instant::now()));
        (window / runs).max(WINDOW_MIN)
    }

    /// Notes that a rerun has succeeded. A first run may have nothing to do with the contended keys.
    pub(crate) fn ease(&self) {
        if let Some((window, _)) = &mut *self.0.lock() {
            *window = (*window / 2).max(WINDOW_MIN);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_loser_pauses_no_longer_than_a_newcomer() {
        let contention = Contention::default();
        for runs in 2..20 {
            assert!(contention.longest_pause_after(runs) <= contention.longest_pause_after(1));
        }
        assert_eq!(contention.longest_pause_after(1), WINDOW_MAX);
        contention.ease();
        assert_eq!(contention.longest_pause_after(1), WINDOW_MAX / 2);

        tokio::time::advance(FORGET_TIME).await;
        assert_eq!(contention.longest_pause_after(1), WINDOW_MIN);
    }
}
