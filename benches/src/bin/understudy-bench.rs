//! The binary that `cargo xtask bench`, `compare` and `growth` build and run; see the library of this crate.

use std::process::ExitCode;

use benches::{compare, growth, run};
use clap::Parser;

#[tokio::main]
async fn main() -> ExitCode {
    // The name of the task takes the place of the program's name.
    let arguments = std::env::args_os().skip(1);
    let measured = match std::env::args_os().nth(1) {
        Some(task) if task == "compare" => compare::main(&compare::Options::parse_from(arguments)).await,
        Some(task) if task == "growth" => growth::main(&growth::Options::parse_from(arguments)).await,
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
