//! The arguments of `understudy restore`.

use std::path::PathBuf;

use clap::Args;
use clap::builder::{StringValueParser, TypedValueParser};
use understudy_backup::reading::EXIT_CODE_MAX;
use understudy_backup::restore::{FollowedTimeline, TargetAction};
use understudy_types::{NodeName, Position, RequestId, RestorePointName, SystemId};

use crate::args::{parse_position, parse_request_id, parse_time_us, repository_url};
use crate::backup::restore::{parse_then, parse_timeline};
use crate::backup::{IntentArgs, KeyFileArgs, RevisionArgs};

#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("target")))]
pub struct RestoreArgs {
    /// The repository, for example /mnt/backups or s3://bucket/prefix
    #[arg(long, value_name = "URL", value_parser = StringValueParser::new().map(repository_url))]
    pub from: String,
    /// The cluster, if the repository has several
    #[arg(long, value_name = "ID")]
    pub system_id: Option<SystemId>,
    #[command(flatten)]
    pub key: KeyFileArgs,
    /// Also restore the newest commits from this directory, which is only read: the wal/ of a node, or the --unfinished-dir of
    /// wal receive
    #[arg(long, value_name = "DIR")]
    pub unfinished_dir: Option<PathBuf>,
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
    /// Fetch archived WAL with this shell command, and store it in the repository, or with --copy in the data directory: %f is the name of the file, %p the path
    /// to which the command copies it, %r the first segment that is needed. For clusters with an archive_command
    #[arg(long, value_name = "COMMAND", conflicts_with = "archive_of")]
    pub restore_command: Option<String>,
    /// Exit codes with which the restore command says that the archive lacks a file, for example 23 for rsync. Code 1
    /// also does, unless its message names another failure. Every other failure ends the restore
    #[arg(long, value_name = "CODES", value_delimiter = ',', requires = "restore_command",
        value_parser = clap::value_parser!(u8).range(1..=i64::from(EXIT_CODE_MAX)))]
    pub absent_exit_codes: Vec<u8>,
    #[command(flatten)]
    pub intent: IntentArgs,
    #[command(flatten)]
    pub revisions: RevisionArgs,
    /// Show which backup would be used, where the restore would end and who would be fenced, but write nothing
    #[arg(long, conflicts_with = "restore_command")]
    pub dry_run: bool,
    /// At the target, make a new cluster (promote), or keep the data as it is (pause): a server then answers reads, and
    /// another restore may continue to a later target
    #[arg(long, value_name = "ACTION", value_parser = parse_then, default_value = "promote")]
    pub then: TargetAction,
}
