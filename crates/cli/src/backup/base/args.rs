//! The arguments of `understudy backup`.

use std::path::PathBuf;

use clap::builder::{StringValueParser, TypedValueParser};
use clap::{Args, Subcommand};
use understudy_backup::repository::PublicKey;
use understudy_types::SystemId;

use crate::args::{Span, parse_size, repository_url};
use crate::backup::KeyFileArgs;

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
    /// Remove old backups, and the files and the archived WAL that only they need. The newest backup stays, and the last whole one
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
    /// Choose the keys that open an encrypted repository; all others no longer do. No backup is rewritten
    Rekey {
        /// The repository, for example /mnt/backups or s3://bucket/prefix
        #[arg(long, value_name = "URL", value_parser = StringValueParser::new().map(repository_url))]
        from: String,
        /// All keys in this file open the repository afterwards, and one of them must do so now
        #[arg(long, value_name = "FILE")]
        archive_key_file: PathBuf,
        /// The public half of a further key, such as one that is kept offline; may be repeated
        #[arg(long, value_name = "PUBLIC_KEY")]
        recipient: Vec<PublicKey>,
    },
}

#[derive(Debug, Args)]
#[command(mut_arg("archive_key_file", |arg| arg.requires("to")))]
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
    #[command(flatten)]
    pub key: KeyFileArgs,
}

#[derive(Debug, Args)]
#[command(mut_arg("archive_key_file", |arg| arg.requires("from")))]
pub struct RepositoryArgs {
    /// Read this repository without a server, for example /mnt/backups or s3://bucket/prefix [default: the cluster's]
    #[arg(long, value_name = "URL", value_parser = StringValueParser::new().map(repository_url))]
    pub from: Option<String>,
    /// The cluster, if the repository of --from has several
    #[arg(long, value_name = "ID", requires = "from")]
    pub system_id: Option<SystemId>,
    #[command(flatten)]
    pub key: KeyFileArgs,
}
