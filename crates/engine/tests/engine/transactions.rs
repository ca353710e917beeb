//! Transactions, expiry, leases, two-phase commit, slots and subscriptions on engines whose clocks the tests move.

mod ages;
mod archive_timeout;
mod expiry;
mod full_disk;
mod limits;
mod link;
mod model;
mod resync;
mod revert;
mod rig;
mod slots;
mod subscriptions;
mod two_phase;
