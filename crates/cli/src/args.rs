//! The arguments of the command line. Doc comments here are the help texts.

use std::ffi::OsString;
use std::path::PathBuf;

use chrono::{DateTime, Utc};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use understudy_client::Options;
use understudy_types::{RequestId, RestorePointName};

pub use self::access::{
    AccessCommand, GrantArgs, NewPasswordArgs, RegainArgs, RoleCommand, SecurityArgs, UserCommand, UserRolesArgs,
};
pub use self::backup::{BackupCommand, CreateBackupArgs, RepositoryArgs, RestoreArgs};
pub use self::cert::{CertCommand, IssueArgs, NodeHosts};
pub use self::demo::DemoArgs;
pub use self::dump_load::{DumpArgs, Format, LoadArgs};
pub use self::kv::{CommitArgs, DeleteArgs, GetArgs, KeyArgs, PutArgs, RangeArgs, ReadArgs, ReadFrom, ScanArgs};
use self::time::parse_time;
pub use self::values::Span;
use self::values::{accept_spellings, parse_assignment, parse_request_id};
pub use self::wal::{RecordKind, WalCommand, WalDumpArgs};
use crate::server::ServerArgs;

/// A replicated, transactional key-value database that fails over automatically.
#[derive(Debug, Parser)]
#[command(name = "understudy", version, propagate_version = true, max_term_width = 110, after_help = EXIT_CODES)]
#[command(mut_subcommands = accept_spellings)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses a command line. The error for a command or flag of another system points to ours.
    pub fn from_words(words: Vec<OsString>) -> Result<Self, clap::Error> {
        Self::try_parse_from(&words).map_err(|error| foreign::with_pointer(error, &words))
    }
}

const EXIT_CODES: &str = "\
Exit codes: 0 success, 1 failure, 2 invalid arguments or settings, 3 the key does not exist, a precondition failed,
the cluster accepts no writes (status), or something is failing (doctor), 4 the outcome of a commit is unknown.

Examples:
  understudy server --name a --data-dir ./a --initial-cluster a=127.0.0.1:7500
  understudy status
  understudy put greeting hello && understudy get greeting
  understudy dump > data.jsonl && understudy load data.jsonl";

/// Options of every command that connects to a cluster.
#[derive(Debug, Clone, Args)]
pub struct Global {
    /// Addresses of nodes, host:port, comma separated; one is enough, except from outside a container network; https://
    /// before one means TLS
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
    #[arg(short, long, global = true, value_enum, ignore_case = true, default_value_t = Output::Table)]
    pub output: Output,
    /// How long to retry, also through failovers [default: 30s]. If no node can be reached, a command waits only with
    /// this option
    #[arg(long, global = true, value_name = "DURATION")]
    pub timeout: Option<Span>,
    #[command(flatten)]
    pub security: SecurityArgs,
}

impl Global {
    pub fn options(&self) -> Options {
        let default = Options::default();
        let deadline = self.timeout.map_or(default.deadline, |timeout| timeout.0);
        Options { deadline, wait_for_nodes: self.timeout.is_some(), ..default }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    Table,
    Json,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node
    Server(Box<ServerArgs>),
    /// Start three servers on this machine, kill the primary under load, and check that nothing was lost
    Demo(DemoArgs),
    /// Show the primary, the state of every node, and whether the cluster accepts writes
    Status(StatusArgs),
    /// Show all timelines: which node opened each one, at which position, when and why
    History,
    /// Show what the cluster has decided: elections, and changes of the sync list, the members and the settings
    Events {
        /// Maximum number of events, the newest ones
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=200))]
        limit: u32,
    },
    /// Explain what keeps an election from ending, or which node would take over now, and why no other
    Why,
    /// Look for problems: settings, nodes, disks, clocks and backups, each with what to do about it
    Doctor,
    /// Make a new cluster of one surviving node, after a majority was lost permanently; its server must be stopped
    Recover(RecoverArgs),
    /// Make another node the primary, without losing commits and nearly without a pause
    Switchover(SwitchoverArgs),
    /// Promote another node without the help of the primary; usually the cluster does this automatically
    Failover(FailoverArgs),
    /// Do not replace a failed primary, for example during maintenance
    Pause,
    /// Replace a failed primary automatically again
    Resume,
    /// Stop a server; a primary first hands its role over
    Stop(StopArgs),
    /// Restart a server, or all servers one after the other, also to start a new version of the binary
    Restart(RestartArgs),
    /// List or change the members of the cluster
    #[command(subcommand)]
    Members(MembersCommand),
    /// Show the replication state of every standby: sent, written, flushed and applied positions, and the lag
    Replication,
    /// Show which standbys acknowledge commits, and list or cancel waiting commits
    Sync(SyncArgs),
    /// Make, list, verify and remove base backups
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Restore a cluster from its backups and archived WAL, up to any moment
    Restore(RestoreArgs),
    /// Make a cluster of a server that follows an archive (server --standby-of) or shows a paused restore
    Promote {
        /// Go on although the archive cannot be replayed to its end; the new cluster lacks the later commits
        #[arg(long)]
        allow_data_loss: bool,
    },
    /// Show, change or check settings
    Config(ConfigArgs),
    /// Print the records of a write-ahead log from its files, or end its current segment
    #[command(subcommand)]
    Wal(WalCommand),
    /// Give the present position a name, to which a backup can be restored
    RestorePoint {
        /// 1 to 63 bytes
        name: RestorePointName,
    },
    /// Print the value of a key, with a line break after it only at a terminal
    Get(GetArgs),
    /// Set a key
    Put(PutArgs),
    /// Delete a key
    Delete(DeleteArgs),
    /// List keys in order; all are read at one position
    Scan(ScanArgs),
    /// Write all keys and values to standard output as JSON lines, as they are at one position
    Dump(DumpArgs),
    /// Load dumps, JSON lines or Debian control files, with many commits in parallel
    Load(LoadArgs),
    /// Make a certificate authority, and certificates for nodes and users
    #[command(subcommand)]
    Cert(CertCommand),
    /// List or change users
    #[command(subcommand)]
    User(UserCommand),
    /// List or change roles, which may read or write ranges of keys
    #[command(subcommand)]
    Role(RoleCommand),
    /// Turn access control on or off, and show or change the host rules
    #[command(subcommand)]
    Access(AccessCommand),
    /// Print a token for the user of --user, for grpcurl or UNDERSTUDY_TOKEN; other commands log in automatically
    Login,
    /// Show as which user, and from which address, a node sees this command
    Whoami,
    /// Check that a server answers at each endpoint; this needs no user, and a refusal counts as an answer
    Ping,
    /// Print the version of this binary
    Version,
    /// Print a script that completes the arguments of this command in a shell
    Completion {
        /// The shell that reads the script
        shell: Shell,
    },
    /// Write the man pages of all commands into a directory
    Man {
        /// An existing directory
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Repeat until Ctrl-C
    #[arg(short, long)]
    pub watch: bool,
    /// Time between two updates
    #[arg(long, value_name = "DURATION", default_value = "2s", requires = "watch")]
    pub interval: Span,
    /// First wait until this node has joined and caught up, and has its vote
    #[arg(long, value_name = "NODE", conflicts_with = "watch")]
    pub wait_for: Option<String>,
}

#[derive(Debug, Args)]
pub struct SwitchoverArgs {
    /// Name of the next primary [default: the best standby]
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    pub to: Option<String>,
    /// Do it at this time instead of now, for example "in 2 hours", or a date and time with a zone
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub at: Option<DateTime<Utc>>,
    /// Cancel the scheduled switchover
    #[arg(long, conflicts_with_all = ["to", "at"])]
    pub cancel: bool,
}

#[derive(Debug, Args)]
pub struct FailoverArgs {
    /// Name of the next primary [default: the best node]
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    pub to: Option<String>,
    /// Go on although acknowledged commits may be missing; without this option, the error says how much WAL may be lost
    #[arg(long)]
    pub allow_data_loss: bool,
}

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Data directory of the survivor
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Make the new cluster; without this option, only the consequences are shown
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct StopArgs {
    /// Name of the server
    pub name: String,
    /// What happens to the open requests of clients
    #[arg(long, value_enum, default_value_t = StopMode::Fast)]
    pub mode: StopMode,
    /// Stop it even if the cluster accepts no writes without it
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum StopMode {
    /// Wait until they have ended
    Smart,
    /// They have a few seconds to end
    Fast,
    /// Stop at once, like a crash
    Immediate,
}

#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("which").required(true)))]
pub struct RestartArgs {
    /// Name of the server
    #[arg(group = "which")]
    pub name: Option<String>,
    /// All servers: the standbys first, the primary last; clients that retry see no error
    #[arg(long, group = "which")]
    pub rolling: bool,
}

#[derive(Debug, Subcommand)]
pub enum MembersCommand {
    /// List the members with their ids, addresses and roles
    List,
    /// Add the empty server at this address; it can also add itself, with server --join
    Add {
        /// Address of the new node for the other nodes
        #[arg(value_name = "HOST:PORT")]
        peer_address: String,
    },
    /// Remove a member permanently; the primary first hands its role over
    Remove {
        /// Name of the member
        name: String,
    },
    /// Replace a member that lost its data directory; first start its server with an empty directory
    Replace(ReplaceArgs),
    /// Tell the cluster the new address of a member; first start its server there
    SetAddress {
        /// Name of the member
        name: String,
        /// Its new address for the other nodes
        #[arg(value_name = "HOST:PORT")]
        peer_address: String,
    },
}

#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// Name of the member
    pub name: String,
    /// Address of the new node for the other nodes, host:port [default: the one of the old node]
    #[arg(long, value_name = "HOST:PORT")]
    pub peer_address: Option<String>,
}

#[derive(Debug, Args)]
pub struct SyncArgs {
    #[command(subcommand)]
    pub command: Option<SyncCommand>,
}

#[derive(Debug, Subcommand)]
pub enum SyncCommand {
    /// List the commits that wait for acknowledgement, oldest first, and the nodes for which they wait
    Waiting {
        /// Maximum number of commits to list
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: u32,
    },
    /// Cancel waits for acknowledgement: the outcome of these commits is then unknown to their clients
    #[command(group(clap::ArgGroup::new("which").required(true)))]
    Cancel {
        /// Only the commit with this request id
        #[arg(long, value_name = "ID", group = "which", value_parser = parse_request_id)]
        request_id: Option<RequestId>,
        /// All commits that are waiting now
        #[arg(long, group = "which")]
        all: bool,
    },
}

#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    pub command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show the settings of the cluster and of the server that answers, with their values and origins
    Show {
        /// Show all details of this setting
        name: Option<String>,
    },
    /// Print only the value of a setting
    Get {
        /// A setting of the cluster, or of the server that answers
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
    },
    /// Change settings of the running cluster, all of them or none
    Set {
        /// For example sync_mode=required primary_timeout=2s; NAME= sets an empty value
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = parse_assignment)]
        assignments: Vec<(String, String)>,
    },
    /// Reset settings of the cluster to their defaults
    Reset {
        /// Settings of the cluster
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Check a configuration file without a server; lists all errors and exits with 1 if there are any
    Check {
        /// A configuration file in TOML
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

mod access;
mod backup;
mod cert;
mod demo;
mod dump_load;
mod foreign;
mod kv;
mod time;
mod values;
mod wal;

#[cfg(test)]
mod docs_tests;
#[cfg(test)]
mod released_tests;
#[cfg(test)]
mod tests;
