//! The arguments of every command that writes keys.

use clap::Args;
use understudy_types::{DurabilityLevel, RequestId};

use super::values::parse_request_id;

/// Options of every write.
#[derive(Debug, Clone, Copy, Args)]
pub struct WriteArgs {
    /// Durability level: off, local, remote_write, on or remote_apply [default: the user's, or the cluster's]
    #[arg(long, value_name = "LEVEL")]
    pub durability: Option<DurabilityLevel>,
    /// Find out the outcome of an earlier commit: repeat its command unchanged, with its request id
    #[arg(long, value_name = "ID", value_parser = parse_request_id)]
    pub request_id: Option<RequestId>,
}
