//! Checks that this node could use the repository of its cluster, before a failover makes it the one that must.

pub(crate) mod access;
pub(crate) mod key;
