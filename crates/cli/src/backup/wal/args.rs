//! The arguments of `understudy wal`.

use std::path::PathBuf;

use chrono::{DateTime, Utc};
use clap::{Args, Subcommand, ValueEnum};
use understudy_types::{Lsn, NodeName, ReplicationName, RequestId, SystemId};

use crate::args::{KeyArgs, parse_lsn, parse_request_id, parse_time};
use crate::backup::KeyFileArgs;

#[derive(Debug, Subcommand)]
pub enum WalCommand {
    /// Print the records of a write-ahead log from its files
    Dump(Box<WalDumpArgs>),
    /// End the current WAL segment, so that it can be archived now
    Switch,
    /// Copy the WAL into a directory while it is written, until this command is interrupted
    #[command(after_help = RECEIVE_HELP)]
    Receive(WalReceiveArgs),
}

#[derive(Debug, Args)]
#[command(mut_arg("archive_key_file", |arg| arg.requires("unfinished_dir")))]
pub struct WalReceiveArgs {
    /// The directory, usually that of backup create --to; created if it does not exist
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// A physical slot, with which the cluster keeps the WAL that the directory lacks
    #[arg(long, value_name = "NAME")]
    pub slot: Option<ReplicationName>,
    #[command(flatten)]
    pub key: KeyFileArgs,
    /// With a key: a private directory outside of --to for the newest segment, which cannot be encrypted while it grows
    #[arg(long, value_name = "DIR", requires = "archive_key_file")]
    pub unfinished_dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = DUMP_HELP)]
pub struct WalDumpArgs {
    /// Data directories, WAL directories, or single segment files, also compressed ones from a backup repository
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<PathBuf>,
    /// PATH is a repository, such as /mnt/backups or s3://bucket/prefix: print the archive of this cluster in it
    #[arg(long, value_name = "ID")]
    pub system_id: Option<SystemId>,
    /// With archive_mode=always: the node whose archive is printed
    #[arg(long, value_name = "NODE", requires = "system_id")]
    pub archive_of: Option<NodeName>,
    #[command(flatten)]
    pub key: KeyFileArgs,
    /// Only records at this position or later
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub from: Option<Lsn>,
    /// Only records at this position or earlier
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub to: Option<Lsn>,
    /// Only records written at this time or later, for example 2026-12-17T07:15:00Z or "10 minutes ago"
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub since: Option<DateTime<Utc>>,
    /// Only records written at this time or earlier
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub until: Option<DateTime<Utc>>,
    /// Only records of this kind; may be repeated
    #[arg(long, value_enum, value_name = "KIND")]
    pub kind: Vec<RecordKind>,
    /// Only operations on keys that begin with this
    #[arg(long)]
    pub prefix: Option<String>,
    #[command(flatten)]
    pub keys: KeyArgs,
    /// Only the commits of this request
    #[arg(long, value_name = "ID", value_parser = parse_request_id)]
    pub request_id: Option<RequestId>,
    /// Print the values, not only their sizes
    #[arg(long)]
    pub values: bool,
    /// Print only the number and size of the records of each kind
    #[arg(long, conflicts_with = "values")]
    pub stats: bool,
}

const RECEIVE_HELP: &str = "\
The directory has all commits that no failover can take back, a moment after they were made.
Then make a base backup in the same directory. Together they restore the cluster, also while this command runs:
  understudy wal receive --to /mnt/copy &
  understudy backup create --to /mnt/copy
  understudy restore --from /mnt/copy --data-dir ./restored --copy

If the command was interrupted, run it again: it continues where it ended. A slot keeps the WAL meanwhile:
  understudy slot create copy
  understudy wal receive --to /mnt/copy --slot copy";

const DUMP_HELP: &str = "\
A position is the end of a record, as put and scan print it. The server may be running. An incomplete record at the end is
normal after a crash. A damaged record before the end is an error: the exit code is then 1.

Examples:
  understudy wal dump ./data --prefix dpkg/ --since 2026-12-17T07:15:00Z
  understudy wal dump ./data --stats
  understudy wal dump ./data/wal/diverged/*.wal   # what a failover took back";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum RecordKind {
    Commit,
    /// A named position to which a backup can be restored
    #[value(alias = "restore_point")]
    RestorePoint,
    /// The first record of a timeline
    #[value(alias = "end_of_recovery")]
    EndOfRecovery,
    /// How far back data can be read, and request ids are known
    #[value(alias = "gc_horizon")]
    GcHorizon,
    /// Unused space at the end of a segment
    Filler,
    /// No effect
    Noop,
}
