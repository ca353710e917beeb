//! The pause after a conflict of [`crate::Client::transact`].
//!
//! A transaction pauses for about one run of each that has had its first conflict earlier. So the oldest loser of a client goes
//! first, and none waits for all later ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::transport::call::random_bytes;

/// The first in line competes with those of other clients. Each conflict that it loses adds a run to its pause, up to this many.
const LOSSES_MAX: u32 = 16;
const JITTER_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The tickets of the transactions that have met a conflict.
#[derive(Default)]
pub(crate) struct Contention(Mutex<BTreeSet<u64>>);

/// Dropping it leaves the line.
pub(crate) struct Place {
    line: Arc<Contention>,
    ticket: u64,
    losses_as_first: u32,
}

impl Contention {
    pub(crate) fn join(self: &Arc<Self>) -> Place {
        let mut tickets = self.0.lock();
        let ticket = tickets.last().map_or(0, |last| last + 1);
        tickets.insert(ticket);
        Place { line: Arc::clone(self), ticket, losses_as_first: 0 }
    }
}

impl Place {
    pub(crate) fn pause(&mut self, run_time: Duration) -> Duration {
        let ahead = u32::try_from(self.line.0.lock().range(..self.ticket).count()).unwrap_or(u32::MAX);
        let half = run_time.saturating_mul(ahead).min(PAUSE_MAX) / 2;
        let jitter = run_time.saturating_mul(self.losses_as_first).clamp(JITTER_MIN, PAUSE_MAX);
        self.losses_as_first = (self.losses_as_first + u32::from(ahead == 0)).min(LOSSES_MAX);
        half + (half + jitter) * u32::from(u16::from_le_bytes(random_bytes())) / u32::from(u16::MAX)
    }
}

impl Drop for Place {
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
        let contention = Arc::<Contention>::default();
        let mut places = Vec::from_iter((0..64).map(|_| contention.join()));
        assert!(places[0].pause(run_time) <= JITTER_MIN);
        assert!(places[1].pause(run_time) > JITTER_MIN);
        assert!(places[63].pause(run_time) <= PAUSE_MAX + JITTER_MIN);
        places.remove(0);
        assert!(places[0].pause(run_time) <= JITTER_MIN);
    }

    #[test]
    fn a_loser_against_other_clients_backs_off_within_a_limit() {
        let run_time = Duration::from_millis(10);
        let contention = Arc::<Contention>::default();
        let mut place = contention.join();
        let longest = (0..100).map(|_| place.pause(run_time)).max().unwrap();
        assert!(longest > run_time && longest <= run_time * LOSSES_MAX);
    }
}
