//! A node's part in the cluster: joins it, takes the role that the cluster state assigns, and reports the node's state.
//!
//! | subject | what it does |
//! |---|---|
//! | [`directory`] | the data directory: whose it is, what it promises, and how it is opened and repaired |
//! | [`mesh`] | what members say to each other: how they meet, their heartbeats, and the confirmation of the primary |
//! | [`agent`] | the failover agent, which carries out the decisions of the rules |
//! | [`lifecycle`] | whether the cluster is demoted or replaced |
//! | [`users`], [`exposure`] | which users are in force, and who gets in without one |
//! | `repository` | whether this node could use the repository, and whether a replaced cluster has left commits there |
//! | [`restored`] | runs instead of the agent for data that belongs to no cluster: a standby of an archive, or a paused restore |
//! | [`recover`] | the command that makes a new cluster of one stopped member |
//!
//! [`node`] starts and ends them on a [`machine`]. The services read what they publish in [`view`] and [`tasks`].

pub mod agent;
pub mod audit;
pub mod directory;
mod error;
pub mod exposure;
pub mod facts;
pub mod lifecycle;
pub mod machine;
pub mod mesh;
pub mod node;
pub mod recover;
mod repository;
pub mod restored;
pub mod tasks;
pub mod trace;
pub mod users;
pub mod view;
