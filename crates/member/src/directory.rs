//! The data directory of a node.
//!
//! | module | what it does |
//! |---|---|
//! | [`start`] | locks it, and acts on its [state](understudy_types::data_dir::State) |
//! | `moves` | moves and deletes, with a proof |
//! | [`identity`], [`promises`] | its identity, and the node's persistent promises |
//! | `lost_raft_state` | notices that the Raft log or the promises are lost |
//! | `shown` | how far the data was visible before a crash |
//! | `opening` | joins the cluster and opens the data |
//! | `staging` | restores while the server runs |
//! | [`disk`] | measures the free space and keeps a reserve |
//! | `seed_wait` | how long a delayed standby has waited for its seed |
//! | `trial` | how long the node has run a new release |
//! | `reseed` | an operator's order to seed this node |
//! | `vanish` | notices a data directory that is no longer at its path |

pub mod disk;
pub mod identity;
pub(crate) mod lost_raft_state;
pub(crate) mod moves;
pub(crate) mod opening;
pub mod promises;
pub(crate) mod reseed;
pub(crate) mod seed_wait;
pub(crate) mod shown;
pub(crate) mod staging;
pub mod start;
pub(crate) mod trial;
pub(crate) mod vanish;
