//! The pause after a conflict of [`crate::Client::transact`].
//!
//! A transaction pauses for about one run of each that has had its first conflict earlier. So the oldest loser of a client goes
//! first, and none waits for all later ones.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;

use crate::transport::call::random_bytes;

/// For the first in line, which may compete with the first of another client.
const JITTER_MAX: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The tickets of the transactions that have met a conflict.
#[derive(Default)]
pub(crate) struct Contention(Mutex<BTreeSet<u64>>);

/// Dropping it leaves the line.
pub(crate) struct Place<'a> {
    line: &'a Contention,
    ticket: u64,
}

impl Contention {
    pub(crate) fn join(&self) -> Place<'_> {
        let mut tickets = self.0.lock();
        let ticket = tickets.last().map_or(0, |last| last + 1);
        tickets.insert(ticket);
        Place { line: self, ticket }
    }
}

impl Place<'_> {
    pub(crate) fn pause(&self, run_time: Duration) -> Duration {
        let ahead = u32::try_from(self.line.0.lock().range(..self.ticket).count()).unwrap_or(u32::MAX);
        let half = run_time.saturating_mul(ahead).min(PAUSE_MAX) / 2;
        half + (half + JITTER_MAX) * u32::from(u16::from_le_bytes(random_bytes())) / u32::from(u16::MAX)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.line.0.lock().remove(&self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_loser_pauses_least() {
        let run_time = Duration::from_millis(10);
        let contention = Contention::default();
        let mut places = Vec::from_iter((0..64).map(|_| contention.join()));
        assert!(places[0].pause(run_time) <= JITTER_MAX);
        assert!(places[1].pause(run_time) > JITTER_MAX);
        assert!(places[63].pause(run_time) <= PAUSE_MAX + JITTER_MAX);
        places.remove(0);
        assert!(places[0].pause(run_time) <= JITTER_MAX);
    }
}
