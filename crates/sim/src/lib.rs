//! Whole clusters in one process, under simulated time and over a simulated network.
//!
//! | module | what it contains |
//! |---|---|
//! | [`world`] | all hosts, and the passing of time |
//! | [`host`] | a machine whose tasks run only when the simulation says so |
//! | [`network`] | the connections between the hosts, with faults |
//! | [`disk`] | the files of a node, which belong to one process at a time |
//! | [`clock`], [`settle`] | simulated time, and how the threads of the nodes keep up with it |
//! | [`invariants`] | what is checked on all nodes after every step |
//! | [`round`] | a cluster under faults, determined by a seed |
//! | [`runner`] | many seeds side by side |

pub mod clock;
pub mod disk;
pub mod host;
pub mod invariants;
pub mod network;
pub mod round;
pub mod runner;
pub mod settle;
pub mod world;
