//! The binary that `cargo xtask soak` builds and runs; see `cluster_tests::soak`.

use std::process::ExitCode;

use clap::Parser;
use cluster_tests::soak::{self, Options};

#[tokio::main]
async fn main() -> ExitCode {
    match soak::run(&Options::parse()).await {
        Ok(report) if report.violations.is_empty() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("soak: {error:#}");
            ExitCode::FAILURE
        }
    }
}
