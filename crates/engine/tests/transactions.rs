//! Transactions, expiry, leases and two-phase commit on one engine, whose clock the tests move.

#![allow(clippy::unwrap_used, reason = "a test ends by a panic")]

mod common;

mod transactions {
    mod expiry;
    mod limits;
    mod model;
    mod rig;
    mod two_phase;
}
