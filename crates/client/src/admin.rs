//! The calls of operators.

mod access;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod preferred;
pub(crate) mod restart;
mod revisions;
mod subscriptions;
