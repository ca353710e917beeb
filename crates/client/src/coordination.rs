//! Leases, and the locks and leader elections that are built on them.

pub(crate) mod election;
pub(crate) mod lease;
pub(crate) mod lock;
