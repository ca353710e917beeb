//! What ten open pages of the console cost the primary. The script that opens them prints the result.

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use cluster_tests::{cluster, console};

#[derive(Debug, Parser)]
pub struct Options {
    #[arg(long, value_name = "FILE")]
    server: PathBuf,
    #[arg(long, value_name = "FILE")]
    chromium: PathBuf,
}

pub async fn main(options: &Options) -> Result<()> {
    let servers = cluster::Options { binary: Some(options.server.clone()), ..cluster::Options::default() };
    let mut cluster = console::prepare(servers)?;
    for name in cluster.names() {
        console::show_data(&mut cluster, &name);
    }

    console::run("benches/cost.js", &options.chromium, cluster, "").await
}
