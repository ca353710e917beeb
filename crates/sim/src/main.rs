//! Whole clusters in one process, under simulated time and over a simulated network.
//!
//! | module | what it contains |
//! |---|---|
//! | [`world`] | all hosts, and the passing of time |
//! | [`host`] | a machine whose tasks run only when the simulation says so |
//! | [`network`] | the connections between the hosts, with faults |
//! | [`disk`] | the files of a node, which belong to one process at a time |
//! | [`clock`], [`settle`] | simulated time, and how the threads of the nodes keep up with it |
//! | [`invariants`], [`copies`] | what is checked on all nodes after every step |
//! | [`round`] | a cluster under faults, determined by a seed |
//! | [`runner`] | many seeds side by side, each in a process of its own |

mod clock;
mod copies;
mod disk;
mod host;
mod invariants;
mod network;
mod round;
mod runner;
mod settle;
mod world;

use std::process::ExitCode;

use clap::Parser;

use crate::runner::Options;

fn main() -> ExitCode {
    match runner::run(&Options::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("sim: {error:#}");
            ExitCode::FAILURE
        }
    }
}
