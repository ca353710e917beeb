//! The arguments of `get`, `put`, `delete` and `scan`.

use std::path::PathBuf;

use clap::Args;
use understudy_types::{LeaseId, Position};

use crate::args::{KeyArgs, RangeArgs, ReadArgs, Ttl, WriteArgs, parse_lease, parse_version};

#[derive(Debug, Args)]
pub struct GetArgs {
    /// The key to read
    pub key: String,
    /// Show the version, the creation, the number of writes, the lease and the remaining time; -o json always does
    #[arg(long)]
    pub info: bool,
    #[command(flatten)]
    pub keys: KeyArgs,
    #[command(flatten)]
    pub read: ReadArgs,
}

#[derive(Debug, Args)]
pub struct PutArgs {
    /// The key to set
    pub key: String,
    /// The value, unless --file is given
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    pub value: Option<String>,
    /// Read the value from a file, or from standard input with -
    #[arg(long, value_name = "PATH")]
    pub file: Option<PathBuf>,
    /// Only if the key does not exist
    #[arg(long, conflicts_with = "if_version")]
    pub if_absent: bool,
    /// Delete the key after this time [default: never, even if its previous value would have expired]
    #[arg(long, value_name = "DURATION")]
    pub ttl: Option<Ttl>,
    /// Delete the key when this lease ends
    #[arg(long, value_name = "ID", value_parser = parse_lease, conflicts_with = "ttl")]
    pub lease: Option<LeaseId>,
    #[command(flatten)]
    pub keys: KeyArgs,
    #[command(flatten)]
    pub commit: CommitArgs,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The key to delete
    pub key: String,
    /// Delete all keys that begin with KEY; many keys take several commits
    #[arg(long, conflicts_with_all = ["if_version", "durability", "request_id"])]
    pub prefix: bool,
    /// Allow an empty prefix, which deletes all keys
    #[arg(long, requires = "prefix")]
    pub yes: bool,
    /// Only count the keys that --prefix would delete
    #[arg(long, requires = "prefix", conflicts_with_all = ["if_version", "durability", "request_id"])]
    pub dry_run: bool,
    #[command(flatten)]
    pub keys: KeyArgs,
    #[command(flatten)]
    pub commit: CommitArgs,
}

#[derive(Debug, Args)]
pub struct CommitArgs {
    /// Only if the key has this version, LSN@TIMELINE, as put and scan print it
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    pub if_version: Option<Position>,
    #[command(flatten)]
    pub write: WriteArgs,
}

#[derive(Debug, Args)]
pub struct ScanArgs {
    /// Only keys that begin with this, like --prefix [default: all keys]
    #[arg(value_name = "PREFIX", conflicts_with_all = ["prefix", "start", "end"])]
    pub bare_prefix: Option<String>,
    #[command(flatten)]
    pub range: RangeArgs,
    /// Maximum number of keys; 0 means no limit
    #[arg(long, default_value_t = 0)]
    pub limit: u64,
    /// Begin with the last key
    #[arg(long)]
    pub reverse: bool,
    /// Print only the keys, one on each line; a key that is not printable needs --hex-key in a pipe
    #[arg(long)]
    pub keys_only: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["limit", "reverse", "keys_only"])]
    pub count: bool,
    #[command(flatten)]
    pub read: ReadArgs,
}
