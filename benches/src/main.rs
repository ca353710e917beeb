//! `cargo xtask compare`: one [`runner`] measures a table of [`rows`] on a table of [`systems`], and prints one [`report`].
//!
//! Each module imports only modules from the lines below its own.
//!
//! | module | what it contains |
//! |---|---|
//! | [`runner`] | starts and fills the clusters, and lets the systems take turns |
//! | [`tasks`], [`commands`] | one task on all keys, such as a backup, with commits beside it; one bulk command |
//! | [`load`], [`events`], [`report`] | one turn of a load; one failover or recovery; the tables of results |
//! | [`servers`], [`worker`] | the three nodes of a system; the calls of one client |
//! | [`options`], [`connection`] | the command line; the same operations on every API |
//! | [`rows`] | what is measured |
//! | [`systems`], [`dataset`], [`floor`] | what is compared; its keys and values; a server that only replicates and flushes |
//! | [`sample`], [`usage`], [`cold_disk`] | rates and percentiles; CPU time and memory of processes; a simulated cloud disk |
//!
//! [`console`], [`ranges`] and `benches/wal.rs`, a microbenchmark of the WAL, are independent of the runner.

mod cold_disk;
mod commands;
mod connection;
mod console;
mod dataset;
mod events;
mod floor;
mod load;
mod options;
mod ranges;
mod report;
mod rows;
mod runner;
mod sample;
mod servers;
mod systems;
mod tasks;
mod usage;
mod worker;

use anyhow::Result;
use clap::Parser;
use tokio::runtime::Runtime;

#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
enum Task {
    Compare(Box<options::Options>),
    Console(console::Options),
    Ranges(ranges::Options),
    Floor(floor::Options),
}

fn main() -> Result<()> {
    match Task::parse() {
        Task::Compare(options) => Runtime::new()?.block_on(runner::main(&options)),
        Task::Console(options) => Runtime::new()?.block_on(console::main(&options)),
        Task::Ranges(options) => Runtime::new()?.block_on(ranges::main(&options)),
        Task::Floor(options) => floor::main(&options),
    }
}
