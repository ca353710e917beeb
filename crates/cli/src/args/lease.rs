//! The arguments of leases and locks.

use std::ffi::OsString;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use understudy_types::LeaseId;

use super::values::{Span, Ttl, parse_lease, parse_lease_ttl};

#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Make a lease, and print its id; put --lease attaches keys to it
    Grant {
        /// How long the lease lasts without a keep-alive; at least 1s
        #[arg(value_parser = parse_lease_ttl)]
        ttl: Ttl,
    },
    /// Keep a lease alive until Ctrl-C; fails when the lease has ended
    KeepAlive {
        #[command(flatten)]
        lease: LeaseArg,
        /// Renew the lease once, and exit
        #[arg(long)]
        once: bool,
    },
    /// End a lease, and delete its keys
    Revoke(LeaseArg),
    /// Show the remaining time and the keys of a lease
    Show(LeaseArg),
    /// List the leases that you may use
    List,
}

#[derive(Debug, Clone, Copy, Args)]
pub struct LeaseArg {
    /// The id that lease grant has printed
    #[arg(value_parser = parse_lease)]
    pub id: LeaseId,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The command runs without a shell, and finds its fencing token in UNDERSTUDY_FENCING_REVISION. The one in
UNDERSTUDY_FENCING_TOKEN can go back after a restore. If the lock may be lost, the command and its descendants
get SIGTERM and then SIGKILL.

Exit codes: that of the command, or 128 + N after signal N; 3 somebody else has the lock; 1 the lock may be
lost, or another failure; 126 the command cannot be run; 127 it does not exist.

Example:
  understudy lock locks/report --try -- ./make-report --daily")]
pub struct LockArgs {
    /// The name of the lock; its keys begin with this
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub name: String,
    /// How long the lock outlasts a holder that has crashed or is cut off
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_lease_ttl)]
    pub ttl: Ttl,
    /// Wait at most this long for the lock [default: no limit]
    #[arg(long, value_name = "DURATION")]
    pub wait: Option<Span>,
    /// Do not wait if somebody else has the lock
    #[arg(long = "try", conflicts_with = "wait")]
    pub only_try: bool,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
}
