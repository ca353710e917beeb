//! Checks that this node could use the repository of its cluster, before a failover makes it the one that must. Also
//! searches the repository of a replaced cluster for lost commits.

pub(crate) mod access;
pub(crate) mod key;
pub(crate) mod lost_commits;
