//! The decisions of Understudy as pure functions: no IO, no async, no clock, no randomness.
//!
//! Everything that safety depends on is a function of plain data, with the time as an argument, so that it can be read,
//! property-tested and simulated. The callers do the IO: they pass in an event, persist the result and then send it.
//!
//! | module | decides |
//! |---|---|
//! | [`state`] | how a committed Raft command changes the cluster state, and what the log of decisions says |
//! | [`health`] | which nodes run, and what is wrong with them |
//! | [`failover`] | when an election begins, which node wins it, and how each node reaches its role |
//! | [`lifecycle`] | whether the cluster may still accept writes, after a demotion or beside its successor |
//! | [`replacement`] | whether a copy or a replacement of a cluster is made now, and whom it fences |
//! | [`members`] | which members vote, which process counts as a member, and where a standby gets its data |
//! | [`sync`] | which commits may be acknowledged, and how the sync-standby list changes |
//! | [`writes`] | which write is next, and whether it may enter the WAL now |
//! | [`reads`] | whether a node may answer a read |
//! | [`retention`] | which WAL and history are kept, and which node archives them |
//! | [`resources`] | how memory is divided, and what is refused when a disk fills up or hangs |
//! | [`access`] | who may do what |
//! | [`upgrade`] | when the cluster version rises |
//! | [`settings`] | which cluster settings exist and which values are valid |

pub mod access;
pub mod failover;
pub mod health;
pub mod lifecycle;
pub mod members;
pub mod reads;
pub mod replacement;
pub mod resources;
pub mod retention;
pub mod settings;
pub mod state;
pub mod sync;
pub mod upgrade;
pub mod writes;
