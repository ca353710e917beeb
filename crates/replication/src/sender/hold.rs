//! Lets the safe LSN ride on the next WAL, instead of sending a message for it alone.
//!
//! While commits follow each other closely, that saves a message and two wake-ups on each standby for each group of commits.
//! But the next commit may be waiting for a read or a watch on the standby. So a hold that ends without WAL is not tried again
//! for a while, unless many have ended with WAL before it: then the likely cause is one slow flush.

/// WAL is steady if its messages are at most this far apart. A hold ends this long after the last one.
const HOLD_MS: u64 = 3;
const PAUSE_MS: u64 = 200;
/// A run of this many useful holds excuses one in vain.
const USEFUL_RUN_MIN: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct SafeHold {
    last_data_ms: Option<u64>,
    /// A safe LSN that moves before this time is held.
    until_ms: u64,
    is_holding: bool,
    /// The holds that have ended with WAL, since the last one that has not.
    useful_run: u32,
    paused_until_ms: u64,
}

impl SafeHold {
    /// The WAL has carried the safe LSN.
    pub(super) fn data_sent(&mut self, now_ms: u64, may_hold: bool) {
        let is_steady = self.last_data_ms.replace(now_ms).is_some_and(|last_ms| now_ms <= last_ms + HOLD_MS);
        self.until_ms = if may_hold && is_steady && now_ms >= self.paused_until_ms { now_ms + HOLD_MS } else { 0 };
        if std::mem::take(&mut self.is_holding) {
            self.useful_run = self.useful_run.saturating_add(1);
        }
    }

    /// The safe LSN is ahead of the one that was sent.
    pub(super) fn safe_is_unsent(&mut self, now_ms: u64) {
        self.is_holding |= self.holds(now_ms);
    }

    pub(super) fn keepalive_sent(&mut self, now_ms: u64) {
        if std::mem::take(&mut self.is_holding) && std::mem::take(&mut self.useful_run) < USEFUL_RUN_MIN {
            self.paused_until_ms = now_ms + PAUSE_MS;
        }
    }

    pub(super) fn holds(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.is_holding.then_some(self.until_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_data(times_ms: &[u64], may_hold: bool) -> SafeHold {
        let mut hold = SafeHold::default();
        times_ms.iter().for_each(|now_ms| hold.data_sent(*now_ms, may_hold));
        hold
    }

    #[test]
    fn only_steady_wal_that_nobody_awaits_holds_the_safe_lsn() {
        assert!(after_data(&[10, 11], true).holds(12));
        assert!(!after_data(&[10, 11], true).holds(11 + HOLD_MS));
        assert!(!after_data(&[11], true).holds(12));
        assert!(!after_data(&[1, 11], true).holds(12));
        assert!(!after_data(&[10, 11], false).holds(12));
    }

    #[test]
    fn a_hold_in_vain_is_not_repeated_during_the_pause() {
        let mut hold = after_data(&[10, 11], true);
        assert_eq!(hold.deadline_ms(), None);
        hold.safe_is_unsent(12);
        assert_eq!(hold.deadline_ms(), Some(14));
        hold.keepalive_sent(14);
        assert_eq!(hold.deadline_ms(), None);
        for now_ms in 15..14 + PAUSE_MS {
            hold.data_sent(now_ms, true);
            assert!(!hold.holds(now_ms));
        }
        hold.data_sent(14 + PAUSE_MS, true);
        assert!(hold.holds(14 + PAUSE_MS));
    }

    #[test]
    fn a_run_of_useful_holds_excuses_only_one_in_vain() {
        let mut hold = after_data(&[10, 11], true);
        for _ in 0..USEFUL_RUN_MIN {
            hold.safe_is_unsent(11);
            hold.data_sent(11, true);
        }

        for (now_ms, holds_again) in [(11, true), (11 + HOLD_MS, false)] {
            hold.safe_is_unsent(now_ms);
            hold.keepalive_sent(now_ms + HOLD_MS);
            hold.data_sent(now_ms + HOLD_MS, true);
            assert_eq!(hold.holds(now_ms + HOLD_MS), holds_again);
        }
    }
}
