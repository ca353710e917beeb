//! Slows the clients of a test down while nothing happens, which saves much CPU time.
//!
//! Races are found when a fault begins or ends, and when the cluster reacts. The load is full at these moments, and while a test waits
//! for its progress. All clusters of a process share one pace, because a fault of a process, link or disk knows no workload.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const FULL_AFTER_EVENT: Duration = Duration::from_millis(500);
const SLOWDOWN: u32 = 10;

static PACE: Mutex<Pace> = Mutex::new(Pace::new());

/// Returns how long a client rests now, if it rests for `shortest` under the full load.
pub(crate) fn pause(shortest: Duration) -> Duration {
    PACE.lock().pause(shortest, Instant::now())
}

/// Makes the load full for a moment.
pub(crate) fn hurry() {
    PACE.lock().hurry(Instant::now());
}

/// Like [`hurry`], and blocks until no client is in a long pause any more. The start and the end of a fault call this first.
pub(crate) fn reach_full_load() {
    let until_awake = PACE.lock().hurry(Instant::now());
    std::thread::sleep(until_awake);
}

struct Pace {
    full_until: Option<Instant>,
    /// The end of the last long pause.
    resting_until: Option<Instant>,
}

impl Pace {
    const fn new() -> Self {
        Self { full_until: None, resting_until: None }
    }

    fn pause(&mut self, shortest: Duration, now: Instant) -> Duration {
        if self.full_until.is_some_and(|until| now < until) {
            return shortest;
        }

        let pause = shortest * SLOWDOWN;
        self.resting_until = self.resting_until.max(Some(now + pause));
        pause
    }

    /// Returns the time until all clients are awake.
    fn hurry(&mut self, now: Instant) -> Duration {
        let awake = self.resting_until.map_or(now, |until| until.max(now));
        self.full_until = Some(awake + FULL_AFTER_EVENT);
        awake - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_waits_for_resting_clients_and_meets_the_full_load() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let mut pace = Pace::new();

        assert_eq!(pace.pause(ms(3), start), ms(30));
        assert_eq!(pace.hurry(start + ms(10)), ms(20));
        assert_eq!(pace.pause(ms(3), start + ms(529)), ms(3));

        assert_eq!(pace.hurry(start + ms(600)), Duration::ZERO);
        assert_eq!(pace.pause(ms(3), start + ms(1_100)), ms(30));
    }
}
