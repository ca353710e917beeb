//! Health is progress: a part of a node is healthy when it has recently done its work, not when it has returned no error.

/// The longest time between two checks that counts, in milliseconds, so that a paused process does not report a stall.
pub(super) const CHECK_INTERVAL_MS_MAX: u64 = 100;

/// Measures how long work has been waiting without any progress, such as WAL that is not flushed. A thread that hangs cannot
/// report this, so another one has to check regularly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProgressWatch {
    done: u64,
    checked_at_ms: u64,
    stuck_ms: u64,
}

impl ProgressWatch {
    /// Checks work that should reach the position `wanted` and has reached `done`.
    pub fn check(&mut self, wanted: u64, done: u64, now_ms: u64) {
        let passed_ms = now_ms.saturating_sub(self.checked_at_ms).min(CHECK_INTERVAL_MS_MAX);
        let is_stuck = wanted > done && done == self.done;
        self.stuck_ms = if is_stuck { self.stuck_ms.saturating_add(passed_ms) } else { 0 };
        (self.done, self.checked_at_ms) = (done, now_ms);
    }

    pub fn stuck_ms(&self) -> u64 {
        self.stuck_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_stuck_while_it_waits_and_the_position_stays() {
        let mut watch = ProgressWatch::default();
        let mut check = |wanted, done, now_ms| {
            watch.check(wanted, done, now_ms);
            watch.stuck_ms()
        };
        assert_eq!(check(10, 10, 1_000), 0);
        assert_eq!(check(10, 10, 9_000), 0, "idle");
        assert_eq!(check(20, 10, 9_050), 50);
        assert_eq!(check(30, 10, 9_100), 100, "new work is not progress");
        assert_eq!(check(30, 20, 9_150), 0, "slow work is not stuck");
        assert_eq!(check(30, 20, 9_200), 50);
        assert_eq!(check(30, 20, 60_000), 150, "the process was paused, and the worker with it");
        assert_eq!(check(30, 30, 60_050), 0);
        assert_eq!(check(20, 15, 60_100), 0, "the WAL was truncated");
    }
}
