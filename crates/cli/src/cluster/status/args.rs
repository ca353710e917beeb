//! The arguments of `understudy status`.

use clap::Args;

use crate::args::Span;

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Repeat until Ctrl-C
    #[arg(short, long)]
    pub watch: bool,
    /// Time between two updates
    #[arg(long, value_name = "DURATION", default_value = "2s", requires = "watch")]
    pub interval: Span,
    /// First wait until this node has joined and caught up, and has its vote
    #[arg(long, value_name = "NODE", conflicts_with = "watch")]
    pub wait_for: Option<String>,
}
