//! Limits how many bytes per second a backup reads.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Shared by everything that reads for one backup.
#[derive(Debug)]
pub struct Throttle {
    /// Zero for no limit.
    bytes_per_second: u64,
    /// When the bytes that were taken so far are used up.
    free_at: Mutex<Instant>,
}

impl Throttle {
    /// Zero means no limit.
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, free_at: Mutex::new(Instant::now()) }
    }

    /// Whether the limit holds readers back now.
    pub fn is_limiting(&self) -> bool {
        *self.free_at.lock() > Instant::now()
    }

    /// Waits until the limit allows to read `bytes` more.
    pub async fn take(&self, bytes: u64) {
        if self.bytes_per_second == 0 {
            return;
        }
        let begin = {
            let mut free_at = self.free_at.lock();
            let begin = (*free_at).max(Instant::now());
            *free_at = begin + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
            begin
        };
        sleep_until(begin).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_average_stays_at_the_limit_over_all_readers() {
        let (throttle, began) = (Throttle::new(10_000), Instant::now());
        tokio::join!(
            async {
                for _ in 0..10 {
                    throttle.take(100).await
                }
            },
            async {
                for _ in 0..10 {
                    throttle.take(100).await
                }
            },
        );
        throttle.take(0).await;
        assert!(began.elapsed() >= Duration::from_millis(200), "{:?}", began.elapsed());
        // Without a limit, this does not wait.
        let unlimited = Throttle::new(0);
        unlimited.take(u64::MAX).await;
    }
}
