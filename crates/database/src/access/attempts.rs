//! Remembers wrong passwords, in a table of bounded size.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;
use tokio::sync::Mutex;
use tokio::time::Instant;
use understudy_types::limits::LOGIN_FAILURES_MAX;

const DELAY_FIRST: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(30);
const FORGOTTEN_AFTER: Duration = Duration::from_secs(15 * 60);
const ENTRIES_MAX: usize = 10_000;
/// How many different wrong passwords an entry recognizes.
const WRONG_PASSWORDS_MAX: usize = 8;

/// Attempts since the last success. An attempt counts from its beginning, so that giving it up gains nothing.
#[derive(Default)]
pub struct Failures {
    count: u32,
    pub last: Option<Instant>,
    /// Keyed hashes of the latest passwords that were compared and found wrong. A success keeps them.
    wrong: VecDeque<hmac::Tag>,
}

impl Failures {
    fn count_at(&self, now: Instant) -> u32 {
        if self.last.is_some_and(|last| now < last + FORGOTTEN_AFTER) { self.count } else { 0 }
    }

    /// How long the next attempt must wait. The delay doubles with each failure.
    pub fn wait(&self, now: Instant) -> Option<Duration> {
        let doublings = self.count_at(now).checked_sub(LOGIN_FAILURES_MAX)?;
        let delay = DELAY_FIRST.saturating_mul(2_u32.saturating_pow(doublings)).min(DELAY_MAX);
        Some((self.last? + delay).saturating_duration_since(now)).filter(|wait| !wait.is_zero())
    }

    pub fn add(&mut self, now: Instant) {
        self.count = self.count_at(now).saturating_add(1);
        self.last = Some(now);
    }

    pub fn reset(&mut self) {
        self.count = 0;
        self.last = None;
    }

    pub(super) fn is_known_wrong(&self, password: &hmac::Tag) -> bool {
        self.wrong.iter().any(|wrong| verify_slices_are_equal(wrong.as_ref(), password.as_ref()).is_ok())
    }

    pub(super) fn note_wrong(&mut self, password: hmac::Tag) {
        if self.wrong.len() == WRONG_PASSWORDS_MAX {
            self.wrong.pop_front();
        }
        self.wrong.push_back(password);
    }
}

/// Attempts with the same key take turns by locking its entry.
pub(super) struct Attempts<K>(parking_lot::Mutex<BTreeMap<K, Arc<Mutex<Failures>>>>);

impl<K: Ord> Attempts<K> {
    pub fn new() -> Self {
        Self(parking_lot::Mutex::default())
    }

    pub fn entry(&self, key: K) -> Arc<Mutex<Failures>> {
        let mut table = self.0.lock();
        if table.len() >= ENTRIES_MAX {
            // The half with the most failures stays, so that made-up names do not displace the name that is being guessed.
            let now = Instant::now();
            let rank = |entry: &Arc<Mutex<Failures>>| {
                let failures = entry.try_lock().ok().filter(|_| Arc::strong_count(entry) == 1)?;
                Some((failures.count_at(now), failures.last))
            };
            let mut ranks: Vec<_> = table.values().filter_map(rank).collect();
            ranks.sort_unstable();
            let middle = ranks.get(ranks.len() / 2).copied();
            table.retain(|_, entry| rank(entry).is_none_or(|rank| Some(rank) > middle));
        }
        Arc::clone(table.entry(key).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_a_limit_and_is_forgotten() {
        let (mut failures, now) = (Failures::default(), Instant::now());
        let mut next_wait = || {
            failures.add(now);
            failures.wait(now).map_or(0, |wait| wait.as_secs())
        };
        assert_eq!([(); 11].map(|()| next_wait()), [0, 0, 0, 0, 1, 2, 4, 8, 16, 30, 30]);
        assert_eq!((0..100).map(|_| next_wait()).min(), Some(30));
        assert_eq!(failures.wait(now + DELAY_MAX), None);
        failures.add(now + FORGOTTEN_AFTER);
        assert_eq!(failures.wait(now + FORGOTTEN_AFTER), None);
    }

    #[test]
    fn many_keys_neither_grow_the_table_nor_displace_the_worst() {
        let (attempts, now) = (Attempts::new(), Instant::now());
        let fail = |key: usize| attempts.entry(key).try_lock().unwrap().add(now);
        (0..LOGIN_FAILURES_MAX).for_each(|_| fail(0));
        (1..3 * ENTRIES_MAX).for_each(fail);
        assert!(attempts.0.lock().len() <= ENTRIES_MAX);
        assert!(attempts.entry(0).try_lock().unwrap().wait(now).is_some());
    }
}
