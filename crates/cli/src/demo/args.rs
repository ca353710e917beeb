//! The arguments of `understudy demo`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
#[command(after_help = DEMO_HELP)]
pub struct DemoArgs {
    /// Number of times to kill the primary; the demo waits for a healthy cluster before each one
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub kills: u32,
    /// Leave the servers running at the end
    #[arg(long)]
    pub keep: bool,
    /// File whose records are written, in any format of "understudy load" [default: Debian's list of installed packages,
    /// or generated records]
    #[arg(long, value_name = "FILE")]
    pub input: Option<PathBuf>,
    /// Print the result as one line of JSON on standard output, and everything else on standard error; like -o json
    #[arg(long)]
    pub json: bool,
    /// Maximum number of parallel commits
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub in_flight: u16,
    /// Maximum number of records per second; 0 means no limit
    #[arg(long, value_name = "N", default_value_t = 2_000)]
    pub rate: u32,
    /// Directory for data and logs; must be empty [default: a new directory in the user's cache]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Binary that runs the servers and the load, for example another version [default: this binary]
    #[arg(long, value_name = "FILE")]
    pub server: Option<PathBuf>,
}

const DEMO_HELP: &str = "\
The servers listen on free ports of 127.0.0.1 and ignore UNDERSTUDY_* variables, so the demo never touches another
cluster. A new demo removes the data of earlier ones from the user's cache, unless their servers still run.

The exit code is 0 if nothing was lost or written twice, and every killed server has rejoined.

Examples:
  understudy demo
  understudy demo --keep
  understudy demo --kills 10 --json";
