//! The arguments of `backup` and `restore`.

use std::path::PathBuf;

use clap::builder::{StringValueParser, TypedValueParser};
use clap::{Args, Subcommand};
use understudy_backup::restore::{EXIT_CODE_MAX, FollowedTimeline, Then};
use understudy_types::{NodeName, Position, RequestId, RestorePointName, SystemId};

use super::time::parse_time_us;
use super::values::{Span, parse_position, parse_request_id, parse_size, repository_url};
use crate::backup::restore::{parse_then, parse_timeline};

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Make a base backup of a standby, or of the primary if no standby is streaming
    Create(CreateBackupArgs),
    /// List the backups, oldest first, and the moments and restore points that can be restored
    List {
        /// Search the archived WAL for restore points for this long, the newest first
        #[arg(long, value_name = "DURATION", default_value = "5s")]
        search_time: Span,
        #[command(flatten)]
        repository: RepositoryArgs,
    },
    /// Read backups and the archived WAL after them; lists what is damaged or missing, and exits with 1 if there is anything
    Verify {
        /// The backup [default: all]
        id: Option<String>,
        #[command(flatten)]
        repository: RepositoryArgs,
    },
    /// Remove old backups, and the files and the archived WAL that only they need. The newest backup always stays
    #[command(group(clap::ArgGroup::new("which").required(true)))]
    Expire {
        /// Keep this many of the newest backups
        #[arg(long, value_name = "NUMBER", group = "which", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        /// Remove backups that are older than this, for example 30d
        #[arg(long, value_name = "DURATION", group = "which")]
        older_than: Option<Span>,
        #[command(flatten)]
        repository: RepositoryArgs,
    },
}

#[derive(Debug, Args)]
pub struct CreateBackupArgs {
    /// A note for people
    #[arg(long, default_value = "", hide_default_value = true)]
    pub label: String,
    /// Read at most this much per second, for example 50MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub rate_limit: Option<u64>,
    /// Store the backup in this directory, or write a tar archive to standard output with -, instead of the repository of
    /// the cluster
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct RepositoryArgs {
    /// Read this repository without a server, for example /mnt/backups or s3://bucket/prefix [default: the cluster's]
    #[arg(long, value_name = "URL", value_parser = StringValueParser::new().map(repository_url))]
    pub from: Option<String>,
    /// The cluster, if the repository of --from has several
    #[arg(long, value_name = "ID", requires = "from")]
    pub system_id: Option<SystemId>,
}

#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("target")))]
pub struct RestoreArgs {
    /// The repository, for example /mnt/backups or s3://bucket/prefix
    #[arg(long, value_name = "URL", value_parser = StringValueParser::new().map(repository_url))]
    pub from: String,
    /// The cluster, if the repository has several
    #[arg(long, value_name = "ID")]
    pub system_id: Option<SystemId>,
    /// The directory for the restored data: empty, or with the same restore or a paused one, which then continues
    #[arg(long, value_name = "DIR", required_unless_present = "dry_run")]
    pub data_dir: Option<PathBuf>,
    /// Restore all commits up to this time, for example 2026-12-17T07:15:00Z or "10 minutes ago"
    #[arg(long, value_name = "TIME", value_parser = parse_time_us, group = "target")]
    pub to_time: Option<i64>,
    /// Restore all commits up to this position, the version of the last one. With LSN@TIMELINE, that timeline is followed
    /// instead of the latest
    #[arg(long, value_name = "LSN", value_parser = parse_position, group = "target")]
    pub to_lsn: Option<Position>,
    /// Restore all commits up to this restore point; if several have the name, up to the newest
    #[arg(long, value_name = "NAME", group = "target")]
    pub to_name: Option<RestorePointName>,
    /// Restore all commits up to the one with this request id
    #[arg(long, value_name = "ID", value_parser = parse_request_id, group = "target")]
    pub to_request_id: Option<RequestId>,
    /// Restore only this backup, without the WAL after it
    #[arg(long, value_name = "ID", group = "target")]
    pub to_backup: Option<String>,
    /// Leave out the commit at the target itself, or all commits of exactly this time
    #[arg(long, requires = "target", conflicts_with = "to_backup")]
    pub exclusive: bool,
    /// Follow the timelines up to the latest one, up to the one of the backup (current), or up to this number
    #[arg(long, value_name = "TIMELINE", value_parser = parse_timeline, default_value = "latest", conflicts_with = "to_backup")]
    pub timeline: FollowedTimeline,
    /// With archive_mode=always, the node whose archive has the WAL
    #[arg(long, value_name = "NODE")]
    pub archive_of: Option<NodeName>,
    /// Fetch archived WAL with this shell command, and store it in the repository: %f is the name of the file, %p the path
    /// to which the command copies it, %r the first segment that is needed. For clusters with an archive_command
    #[arg(long, value_name = "COMMAND", conflicts_with = "archive_of")]
    pub restore_command: Option<String>,
    /// Exit codes besides 1 with which the restore command says that the archive lacks a file, for example 23 for rsync.
    /// Every other failure ends the restore
    #[arg(long, value_name = "CODES", value_delimiter = ',', requires = "restore_command",
        value_parser = clap::value_parser!(u8).range(1..=i64::from(EXIT_CODE_MAX)))]
    pub absent_exit_codes: Vec<u8>,
    /// The new cluster does not archive and makes no backups, so it writes nothing to the repository. For tests and
    /// temporary copies
    #[arg(long)]
    pub no_archive: bool,
    /// Show which backup would be used and where the restore would end, but write nothing
    #[arg(long, conflicts_with = "restore_command")]
    pub dry_run: bool,
    /// At the target, make a new cluster (promote), or keep the data as it is (pause): a server then answers reads, and
    /// another restore may continue to a later target
    #[arg(long, value_name = "ACTION", value_parser = parse_then, default_value = "promote")]
    pub then: Then,
}
