//! `cargo xtask bench`, `compare` and `growth`: measure the performance of a cluster.
//!
//! | module | what it contains |
//! |---|---|
//! | [`run`] | the command line options and the order of the measurements |
//! | [`setup`] | the directory of a run, and the printing of its report |
//! | [`probes`], [`null_server`] | the raw speed of the disk and of gRPC on loopback, with which the other results are compared |
//! | [`workloads`] | commits at every durability level, batches, reads |
//! | [`load`] | runs concurrent clients for a fixed time |
//! | [`profile`] | latency by stage and CPU time by thread for a commit |
//! | [`archive`] | what archiving costs |
//! | [`recovery`] | a standby that catches up, and one that is seeded |
//! | [`planned`], [`etcd`] | the pauses during switchovers and restarts, and how long a new member takes |
//! | [`security`] | what TLS and tokens cost |
//! | [`applications`] | what transactions, watches, expiry and forwarding cost |
//! | [`logical`], [`postgres`] | how fast subscriptions are, and what slots cost |
//! | [`lasting`] | whether the rates hold under minutes of load and with many keys |
//! | [`console`] | what open pages of the console cost |
//! | [`compare`] | Understudy beside PostgreSQL and etcd |
//! | [`growth`] | how cost grows with nodes, values, connections and keys |
//! | [`deployment`], [`connection`], [`dataset`] | the servers of each compared system, one kind of client for all, and their keys |
//! | [`meter`], [`kubernetes`] | a load on one of them with its CPU time, and the loads of Kubernetes |
//! | [`scratch`] | a cluster for one measurement |
//! | [`scrape`], [`cpu`] | read `/metrics` and `/proc` |
//! | [`figures`], [`turns`] | rates and percentiles, and the comparison of two rates |
//! | [`report`] | prints the results as tables |
//!
//! The servers and the clients share one machine. The results are therefore useful for comparing versions with each
//! other and with the raw probes of the same run, not as absolute numbers.
//!
//! `benches/wal.rs` is a micro benchmark of the WAL alone.

mod applications;
mod archive;
mod compare;
mod connection;
mod console;
mod cpu;
mod dataset;
mod deployment;
mod etcd;
mod figures;
mod growth;
mod kubernetes;
mod lasting;
mod load;
mod logical;
mod meter;
mod null_server;
mod planned;
mod postgres;
mod probes;
mod profile;
mod recovery;
mod report;
mod run;
mod scrape;
mod scratch;
mod security;
mod setup;
mod turns;
mod workloads;

use std::process::ExitCode;

use clap::Parser;

#[tokio::main]
async fn main() -> ExitCode {
    // The name of the task takes the place of the program's name.
    let arguments = std::env::args_os().skip(1);
    let measured = match std::env::args_os().nth(1) {
        Some(task) if task == "compare" => compare::main(&compare::Options::parse_from(arguments)).await,
        Some(task) if task == "growth" => growth::main(&growth::Options::parse_from(arguments)).await,
        Some(task) if task == "console" => console::main(&console::Options::parse_from(arguments)).await,
        Some(_) | None => run::main(&run::Options::parse()).await,
    };
    match measured {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}
