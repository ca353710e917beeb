//! The calls of operators.

mod access;
pub(crate) mod backup;
pub(crate) mod cluster;
mod diagnostics;
pub(crate) mod preferred;
pub(crate) mod restart;
mod revisions;
mod sites;
mod subscriptions;
pub(crate) mod undo;
mod usage;
mod verify;
