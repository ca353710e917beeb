//! Adapts the bytes in flight to a cluster that takes less than it is sent.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// The bounds for the keys and values in flight. A larger commit is sent when no other one is in flight.
const WINDOW_BYTES_MIN: usize = 2 << 20;
const WINDOW_BYTES_MAX: usize = 64 << 20;
/// A commit that takes longer has mostly waited behind the others.
const SLOW: Duration = Duration::from_secs(2);

/// Clones share one window.
#[derive(Debug, Clone, Default)]
pub struct Pace {
    /// By how much the window exceeds its minimum.
    grown_bytes: Arc<Mutex<usize>>,
}

impl Pace {
    pub fn window_bytes(&self) -> usize {
        WINDOW_BYTES_MIN + *self.grown_bytes.lock()
    }

    /// In one round trip, the window doubles or halves.
    pub fn note_success(&self, bytes: usize, took: Duration) {
        let mut grown_bytes = self.grown_bytes.lock();
        *grown_bytes = if took < SLOW {
            (*grown_bytes + bytes).min(WINDOW_BYTES_MAX - WINDOW_BYTES_MIN)
        } else {
            grown_bytes.saturating_sub(bytes / 2)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_grows_while_answers_are_quick_and_shrinks_while_they_are_slow() {
        let pace = Pace::default();
        let windows = [0, 0, 0, 0, 0, 0, 2, 2, 2, 2, 2, 2].map(|seconds| {
            pace.note_success(pace.window_bytes(), Duration::from_secs(seconds));
            pace.window_bytes() >> 20
        });
        assert_eq!(windows, [4, 8, 16, 32, 64, 64, 32, 16, 8, 4, 2, 2]);
    }
}
