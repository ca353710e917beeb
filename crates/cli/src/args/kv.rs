//! The arguments of the commands that read and write keys.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use understudy_client::{ReadOptions, ReadPreference};
use understudy_types::{DurabilityLevel, LeaseId, Position, ReplicationName, RequestId, SessionToken};

use super::values::{Span, Ttl, parse_lease, parse_position, parse_request_id, parse_token, parse_version};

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

#[derive(Debug, Clone, Copy, Args)]
pub struct KeyArgs {
    /// Read keys as hexadecimal digits, two per byte, for keys that are not text
    #[arg(long)]
    pub hex_key: bool,
}

/// Options of reads.
#[derive(Debug, Clone, Args)]
pub struct ReadArgs {
    /// What the read is guaranteed to see [default: session with --token, eventual with --max-staleness, else
    /// linearizable]
    #[arg(long, value_enum, value_name = "LEVEL")]
    pub consistency: Option<ReadLevel>,
    /// See at least everything up to this token, which put and get print with -o json
    #[arg(long, value_name = "HEX", value_parser = parse_token)]
    pub token: Option<SessionToken>,
    /// Read exactly at this position, as other commands print it: LSN@TIMELINE, or an LSN of the present history
    #[arg(long, value_name = "POSITION", value_parser = parse_position, conflicts_with_all = ["consistency", "token", "max_staleness"])]
    pub at: Option<Position>,
    /// Maximum age of the data
    #[arg(long, value_name = "DURATION")]
    pub max_staleness: Option<Span>,
    /// Which nodes may answer a read that is not linearizable [default: any; for a dump prefer-standby]
    #[arg(long, value_enum, value_name = "WHO")]
    pub read_from: Option<ReadFrom>,
    /// Short for --consistency eventual --read-from endpoints: read what the given endpoint has applied
    #[arg(long, conflicts_with_all = ["consistency", "token", "at", "read_from"])]
    pub eventual: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ReadLevel {
    /// Every commit acknowledged at level on or remote_apply before the read; only the primary answers
    Linearizable,
    /// Everything up to the token
    Session,
    /// Whatever the answering node has applied
    Eventual,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ReadFrom {
    /// The primary and all streaming standbys
    Any,
    /// The primary
    Primary,
    /// Streaming standbys, or the primary if none answers
    #[value(alias = "prefer_standby")]
    PreferStandby,
    /// The given endpoints, whatever their role
    Endpoints,
}

impl ReadArgs {
    fn level(&self) -> ReadLevel {
        self.consistency.unwrap_or(match (self.eventual, self.token, self.max_staleness) {
            (false, Some(_), _) => ReadLevel::Session,
            (true, _, _) | (false, None, Some(_)) => ReadLevel::Eventual,
            (false, None, None) => ReadLevel::Linearizable,
        })
    }

    /// Whether the read must see every acknowledged commit.
    pub fn is_linearizable(&self) -> bool {
        self.at.is_none() && self.level() == ReadLevel::Linearizable
    }

    pub fn options(&self) -> ReadOptions {
        let mut options = match (self.at, self.level()) {
            (Some(position), _) => ReadOptions::at(position),
            (None, ReadLevel::Linearizable) => ReadOptions::linearizable(),
            (None, ReadLevel::Session) => ReadOptions::session(None),
            (None, ReadLevel::Eventual) => ReadOptions::eventual(),
        };
        if let Some(token) = self.token {
            options = options.token(token);
        }
        if let Some(Span(age)) = self.max_staleness {
            options = options.max_staleness(age);
        }
        options.preference(match (self.eventual, self.read_from.unwrap_or(ReadFrom::Any)) {
            (true, _) | (false, ReadFrom::Endpoints) => ReadPreference::Endpoints,
            (false, ReadFrom::Any) => ReadPreference::Any,
            (false, ReadFrom::Primary) => ReadPreference::Primary,
            (false, ReadFrom::PreferStandby) => ReadPreference::PreferStandby,
        })
    }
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

/// A range of keys.
#[derive(Debug, Args)]
pub struct RangeArgs {
    /// Only keys that begin with this
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub prefix: Option<String>,
    /// First key
    #[arg(long)]
    pub start: Option<String>,
    /// End of the range; this key is not included
    #[arg(long)]
    pub end: Option<String>,
    #[command(flatten)]
    pub keys: KeyArgs,
}

#[derive(Debug, Args)]
pub struct ScanArgs {
    #[command(flatten)]
    pub range: RangeArgs,
    /// Maximum number of keys; 0 means no limit
    #[arg(long, default_value_t = 0)]
    pub limit: u64,
    /// Begin with the last key
    #[arg(long)]
    pub reverse: bool,
    /// Print only the keys, one on each line
    #[arg(long)]
    pub keys_only: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["limit", "reverse", "keys_only"])]
    pub count: bool,
    #[command(flatten)]
    pub read: ReadArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each change is one line that begins with the position of its commit. To continue later, give --from the last
position of which you have processed all lines. With -o json, each commit is one line, and a line without
changes tells how far the watch has come.

With --slot, the cluster remembers the position. What is written to standard output is confirmed about once a
second, and at the end. After a crash or a closed pipe, the next watch repeats what was not confirmed.

Examples:
  understudy watch config/
  understudy slot create search --prefix shop/ && understudy watch --slot search -o json")]
pub struct WatchArgs {
    /// Watch the keys that begin with this; '' for all keys
    #[arg(required_unless_present = "slot")]
    pub prefix: Option<String>,
    /// Watch the keys of this logical slot, and continue where its last watch has ended
    #[arg(long, value_name = "NAME", conflicts_with_all = ["prefix", "from", "previous", "hex_key"])]
    pub slot: Option<ReplicationName>,
    /// Begin after this position, as this or another command has printed it [default: now]
    #[arg(long, value_name = "POSITION", value_parser = parse_position)]
    pub from: Option<Position>,
    /// Also print the value that each change has replaced
    #[arg(long)]
    pub previous: bool,
    /// Exit after this number of commits [default: no limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    #[command(flatten)]
    pub keys: KeyArgs,
}
