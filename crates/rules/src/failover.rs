//! Failover: when an election begins, which node wins it, and how each node reaches its role.
//!
//! | module | decides | runs on |
//! |---|---|---|
//! | [`plan`] | which command to propose next, or why none | the Raft leader |
//! | [`election`] | which nodes may be promoted, which one wins, F and S | the Raft leader |
//! | [`outcome`] | why a requested move of the primary did not happen | the node that was asked |
//! | [`reconcile`] | what a node does to reach its assigned role | every node |
//! | [`sites`] | what the loss of a site would cost, and which settings lower that cost | every node |
//! | [`tolerance`] | how many nodes may fail now, and which may be stopped | every node |

pub mod election;
pub mod outcome;
pub mod plan;
pub mod reconcile;
pub mod sites;
pub mod tolerance;

/// The time limit for an exchange of a few round trips and flushes. It is `primary_timeout`, which operators match to their
/// network. A shorter timeout makes no disk faster, and a longer one than 5 s is meant for pauses, not for distance.
pub fn exchange_ms_max(primary_timeout_ms: u64) -> u64 {
    primary_timeout_ms.clamp(1_000, 5_000)
}
