//! The control plane of one node: its part in the Raft group that stores the cluster state.
//!
//! Only this crate uses the consensus library (openraft 0.10), so that another release or another library can replace
//! it. Raft agrees on [`understudy_rules::state::ClusterState`]. The state machine here applies each command to it with
//! `understudy_rules::state::command::apply`, on every node.
//!
//! | module | contents | runs on |
//! |---|---|---|
//! | `database` | the RocksDB database of the log, with one writer thread | that thread |
//! | `log_store` | votes, entries, the committed index | the task of the Raft core |
//! | `state_machine` | the cluster state and its snapshots | the task of the state machine |
//! | `network`, `heartbeats`, `wire` | gRPC messages to other nodes | the replication tasks of Raft |
//! | [`RaftService`] | gRPC messages from other nodes | the node's gRPC server |
//! | [`Control`] | the handle: propose, watch, transfer leadership | any task |
//! | [`PeerFilter`], `recall` | keeps copied and reverted members out, and brings a reverted one back | any task |
//! | [`bootstrap`] | creation of a new cluster from empty nodes | the node, at its start |
//!
//! INV-ONE-PRIMARY and INV-SEALED rely on majorities, so this crate keeps two rules. Votes and entries are fsynced
//! before they are answered. And a message is refused if it is for another node, or for a node that had this data
//! directory before. A node that lost its disk gets a new id, so it never votes or counts as the old one.
//!
//! This crate decides nothing about timelines, primaries or sync lists.

mod batches;
pub mod bootstrap;
mod control;
mod database;
mod error;
mod handover;
mod heartbeats;
mod leadership;
mod log_store;
mod members;
mod network;
mod offline;
mod peer_filter;
mod propose;
mod recall;
mod service;
mod state_machine;
pub mod timing;
mod wire;

pub use control::{Control, ControlConfig};
pub use error::{ControlError, HandoverError, ProposeError};
pub use leadership::Leadership;
pub use log_store::DurableState;
pub use offline::{check_log, peek_state, read_state};
pub use peer_filter::PeerFilter;
pub use recall::RecallProof;
pub use service::RaftService;
pub use state_machine::AppliedState;

#[cfg(test)]
mod cluster_tests;
#[cfg(test)]
mod durability_tests;
#[cfg(test)]
mod suite_tests;
#[cfg(test)]
mod test_cluster;
