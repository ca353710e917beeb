//! Clocks behind a trait, so that tests and simulations can supply their own.

use std::time::{Duration, Instant};

pub trait Clock: Send + Sync + 'static {
    /// Wall-clock time in microseconds since 1970. It may jump back. WAL records contain it, for people and for recovery
    /// up to a point in time. In a running cluster it decides only which of two concurrent writes wins a conflict.
    fn now_us(&self) -> i64;

    /// Measures how long commits wait and how long history is kept.
    fn monotonic(&self) -> Instant;

    /// Time since the machine started, including the time it was suspended. It decides whether the primary is still
    /// confirmed: after a suspension the confirmation has expired.
    fn boot_time(&self) -> Duration;

    /// How often the calling thread has slept, for example in a read from a disk. A clock that invents its time does not know.
    fn sleeps(&self) -> Option<u64> {
        None
    }
}
