//! The arguments and the parsers of values that several commands share. Doc comments here are the help texts.

mod keys;
mod moment;
mod read;
mod security;
mod time;
mod values;
mod write;

use clap::Args;
use understudy_client::Options;
use understudy_types::SystemId;

pub use self::keys::{KEY_FLAGS, KeyArgs, KeySetArgs, RangeArgs};
pub use self::moment::{Moment, parse_moment};
pub use self::read::{ReadArgs, ReadFrom};
pub use self::security::SecurityArgs;
pub use self::time::{parse_time, parse_time_us};
pub use self::values::{
    Span, Ttl, accept_spellings, parse_assignment, parse_lease, parse_lease_ttl, parse_lsn, parse_position,
    parse_request_id, parse_size, parse_version, repository_url,
};
pub use self::write::WriteArgs;
use crate::output::Printer;

/// Options of every command that connects to a cluster.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Addresses of nodes, host:port, comma separated; one is enough, with forward_to_primary also a forwarded port or a
    /// load balancer; https:// before one means TLS
    #[arg(
        long,
        global = true,
        env = "UNDERSTUDY_ENDPOINTS",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400"
    )]
    pub endpoints: Vec<String>,
    /// Output format; in JSON an LSN is a number of bytes
    #[arg(short, long, global = true, value_enum, ignore_case = true, default_value = "table")]
    pub output: Printer,
    /// How long to retry, also through failovers [default: 30s]. If no node can be reached, a command waits only with
    /// this option
    #[arg(long, global = true, value_name = "DURATION")]
    pub timeout: Option<Span>,
    /// Do nothing unless the cluster has this id, which status shows; printed commands carry it
    #[arg(long, global = true, value_name = "ID")]
    pub expect_cluster: Option<SystemId>,
    #[command(flatten)]
    pub security: SecurityArgs,
}

impl Global {
    pub fn options(&self) -> Options {
        let default = Options::default();
        let deadline = self.timeout.map_or(default.deadline, |timeout| timeout.0);
        let attempt_timeout = default.attempt_timeout.min(deadline);
        Options { deadline, attempt_timeout, wait_for_nodes: self.timeout.is_some(), ..default }
    }
}
