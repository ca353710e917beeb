//! The arguments of `understudy lock`.

use std::ffi::OsString;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use crate::args::{Span, Ttl, parse_lease_ttl};

#[derive(Debug, Args)]
#[command(after_help = "\
The command runs without a shell, and finds its fencing token in UNDERSTUDY_FENCING_TOKEN, and also in
UNDERSTUDY_FENCING_REVISION. If the lock may be lost, the command and its descendants get SIGTERM and then SIGKILL.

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
