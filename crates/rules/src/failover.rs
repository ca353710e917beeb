//! Failover: when an election begins, which node wins it, and how each node reaches its role.
//!
//! | module | decides | runs on |
//! |---|---|---|
//! | [`plan`] | which command to propose next, or why none | the Raft leader |
//! | [`election`] | which nodes may be promoted, which one wins, F and S | the Raft leader |
//! | [`reconcile`] | what a node does to reach its assigned role | every node |
//! | [`sites`] | what the loss of a site would cost, and which settings lower that cost | every node |
//! | [`tolerance`] | how many nodes may fail now, and which may be stopped | every node |

pub mod election;
pub mod plan;
pub mod reconcile;
pub mod sites;
pub mod tolerance;
