//! Adapts a load to a cluster that takes less than it is sent: fewer bytes are in flight, and late commits are sent again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The bounds for the keys and values in flight. A larger commit is sent when no other one is in flight.
const WINDOW_BYTES_MIN: usize = 2 << 20;
const WINDOW_BYTES_MAX: usize = 64 << 20;
/// A commit that takes longer has mostly waited behind the others.
const SLOW: Duration = Duration::from_secs(2);
/// Enough for the largest window at the lowest pace of a store, and much less than `request_id_retention`.
const REPEAT_TIME_MAX: Duration = Duration::from_secs(5 * 60);

/// Clones share one state.
#[derive(Debug, Clone, Default)]
pub struct Pace(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// By how much the window exceeds its minimum.
    grown_bytes: usize,
    last_success: Option<Instant>,
}

impl Pace {
    pub fn window_bytes(&self) -> usize {
        WINDOW_BYTES_MIN + self.0.lock().grown_bytes
    }

    /// In one round trip, the window doubles or halves.
    pub fn note_success(&self, bytes: usize, first_sent: Instant, now: Instant) {
        let mut state = self.0.lock();
        state.last_success = Some(now);
        state.grown_bytes = if now - first_sent < SLOW {
            (state.grown_bytes + bytes).min(WINDOW_BYTES_MAX - WINDOW_BYTES_MIN)
        } else {
            state.grown_bytes.saturating_sub(bytes / 2)
        };
    }

    /// Whether a commit that has just timed out is sent again. Only a success in the second half of its wait shows that the
    /// cluster still works.
    pub fn may_repeat(&self, first_sent: Instant, last_sent: Instant, now: Instant) -> bool {
        let middle = last_sent + (now - last_sent) / 2;
        now - first_sent < REPEAT_TIME_MAX && self.0.lock().last_success.is_some_and(|at| at > middle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_grows_while_answers_are_quick_and_shrinks_while_they_are_slow() {
        let pace = Pace::default();
        let sent = Instant::now();
        let windows = [0, 0, 0, 0, 0, 0, 2, 2, 2, 2, 2, 2].map(|seconds| {
            pace.note_success(pace.window_bytes(), sent, sent + Duration::from_secs(seconds));
            pace.window_bytes() >> 20
        });
        assert_eq!(windows, [4, 8, 16, 32, 64, 64, 32, 16, 8, 4, 2, 2]);
    }

    #[test]
    fn a_late_commit_is_repeated_only_while_others_succeed() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        for (last_sent, success, expected) in [(0, 1, false), (0, 20, true), (30, 20, false), (280, 300, false)] {
            let pace = Pace::default();
            pace.note_success(1, began, at(success));
            assert_eq!(pace.may_repeat(began, at(last_sent), at(last_sent + 30)), expected, "{last_sent}, {success}");
        }
    }
}
