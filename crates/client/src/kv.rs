//! Reads and writes of keys.
//!
//! | module | job |
//! |---|---|
//! | `commit`, `scan`, `read`, `keys` | requests, options and results |
//! | `batch` | many commits in one call |
//! | `bulk` | commits of a batch job, which are repeated while the cluster makes progress |
//! | `session` | reads that never return an older state |
//! | `txn` | transactions that the server evaluates |
//! | `transact`, `contention` | transactions that run the application's code, and their pauses after a conflict |
//! | `write` | any write as a value that can be stored and sent again |
//! | `two_phase` | prepared transactions |

mod batch;
pub(crate) mod bulk;
pub(crate) mod commit;
pub(crate) mod contention;
pub(crate) mod keys;
pub(crate) mod read;
pub(crate) mod scan;
pub(crate) mod series;
pub(crate) mod session;
pub(crate) mod transact;
pub(crate) mod two_phase;
pub(crate) mod txn;
pub(crate) mod write;
