//! The list of commands. Doc comments here, and on the arguments beside each command, are the help texts.

mod foreign;
mod groups;
mod handling;
mod purpose;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use understudy_types::{RestorePointName, SystemId};

pub use self::handling::Handling;
use crate::args::{Global, accept_spellings};
use crate::backup::base::args::BackupCommand;
use crate::backup::demote::{DemoteArgs, FenceArgs};
use crate::backup::promote::PromoteArgs;
use crate::backup::recover::RecoverArgs;
use crate::backup::restore::args::RestoreArgs;
use crate::backup::wal::args::WalCommand;
use crate::cluster::activity::ActivityArgs;
use crate::cluster::apply::ApplyArgs;
use crate::cluster::config::ConfigArgs;
use crate::cluster::debug::DebugCommand;
use crate::cluster::failover::FailoverArgs;
use crate::cluster::members::MembersCommand;
use crate::cluster::restart::{RestartArgs, StopArgs};
use crate::cluster::status::args::StatusArgs;
use crate::cluster::switchover::SwitchoverArgs;
use crate::cluster::verify::VerifyArgs;
use crate::data::bench::BenchArgs;
use crate::data::dump::args::DumpArgs;
use crate::data::import::ImportCommand;
use crate::data::kv::args::{DeleteArgs, GetArgs, PutArgs, ScanArgs};
use crate::data::lease::LeaseCommand;
use crate::data::load::args::LoadArgs;
use crate::data::lock::args::LockArgs;
use crate::data::prepared::PreparedCommand;
use crate::data::txn::args::{IncrArgs, PrepareArgs, TxnArgs};
use crate::data::undo::args::{ChangesArgs, UndoArgs};
use crate::data::usage::UsageArgs;
use crate::data::watch::args::WatchArgs;
use crate::demo::args::DemoArgs;
use crate::output::Printer;
use crate::replication::slot::SlotCommand;
use crate::replication::subscription::args::SubscriptionCommand;
use crate::replication::sync::SyncArgs;
use crate::security::access::args::{AccessCommand, RoleCommand, UserCommand};
use crate::security::cert::args::CertCommand;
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
        let mut command = groups::with_grouped_help(with_negative_numbers(Self::command()));
        let matches = command.try_get_matches_from_mut(&words).map_err(|error| match mistaken_for_help(&words) {
            Some(word) if error.exit_code() == 0 => {
                let word = word.display().to_string().escape_debug().to_string();
                let why = format!(
                    "unexpected argument '{word}' found; write -- before a key or a value that begins with -\n"
                );
                clap::Error::raw(ErrorKind::UnknownArgument, why)
            }
            Some(_) | None => foreign::with_pointer(error, &words),
        })?;
        Self::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
    }

    pub fn printer(&self) -> Printer {
        let is_demo_in_json = matches!(&self.command, Command::Demo(args) if args.json);
        let printer = if is_demo_in_json { Printer::JSON } else { self.global.output };
        printer.with_purpose(purpose::of(&self.command))
    }
}

/// `clap` reads a word such as `-hot` as a group of flags, prints the help, and exits with success. A script would believe that
/// its key or value was written.
fn mistaken_for_help(words: &[OsString]) -> Option<&OsString> {
    let mut flags = words.iter().take_while(|word| *word != "--");
    flags.find(|word| matches!(word.as_encoded_bytes(), [b'-', b'h' | b'V', _, ..]))
}

/// A word such as `-5` is a key or a value in every command, and never a flag.
fn with_negative_numbers(command: clap::Command) -> clap::Command {
    let allow = |arg: clap::Arg| if arg.get_action().takes_values() { arg.allow_negative_numbers(true) } else { arg };
    command.mut_args(allow).mut_subcommands(with_negative_numbers)
}

const EXIT_CODES: &str = "\
Exit codes: 0 success, 1 failure, 2 invalid arguments or settings, 3 the key, lease, slot or subscription does not
exist, a name or slot is in use, a precondition or compare failed, the present data does not allow the write, the
cluster accepts no writes (status), something is failing (doctor) or differs (apply --dry-run), 4 the
outcome of a commit is unknown.

Examples:
  understudy server --name a --data-dir ./a --initial-cluster a=127.0.0.1:7500
  understudy status
  understudy put greeting hello && understudy get greeting
  understudy dump > data.jsonl && understudy load data.jsonl";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node
    Server(Box<ServerArgs>),
    /// Start three servers on this machine, kill the primary under load, and check that nothing was lost
    Demo(DemoArgs),
    /// Measure the rate and latency of reads, commits and scans, on temporary keys
    Bench(BenchArgs),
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
    /// Show who causes the load: the clients of all nodes, the busiest keys and slow calls; or end a connection
    Activity(ActivityArgs),
    /// Collect what a bug report needs
    #[command(subcommand)]
    Debug(DebugCommand),
    /// Show what takes the space: keys and bytes by folder, the largest values, and the disk of each node
    Usage(UsageArgs),
    /// Look for problems: settings, nodes, disks, clocks and backups, each with what to do about it
    Doctor,
    /// Check that all members have the same data, and name the keys that differ
    Verify(VerifyArgs),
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
    /// Raise the cluster version now, instead of a week after an upgrade; no member can then go back to the release before
    FinishUpgrade,
    /// List or change the members of the cluster
    #[command(subcommand)]
    Members(MembersCommand),
    /// Show the replication state and the lag of every standby
    Replication {
        /// Also show addresses, positions and times; -o json always does
        #[arg(long)]
        wide: bool,
    },
    /// Show which standbys acknowledge commits, and list or cancel waiting commits
    Sync(SyncArgs),
    /// Make, list, advance and drop slots, which keep the WAL that a consumer still needs
    #[command(subcommand)]
    Slot(SlotCommand),
    /// Copy keys from another cluster, and follow their changes
    #[command(subcommand)]
    Subscription(SubscriptionCommand),
    /// Make, list, verify and remove base backups
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Restore a cluster from its backups and archived WAL, up to any moment
    Restore(RestoreArgs),
    /// Make a cluster of a server that follows an archive (server --standby-of), shows a paused restore, or is a spare
    Promote(PromoteArgs),
    /// Make the whole cluster refuse writes and archive the rest, so that the promotion of its standby loses nothing
    Demote(DemoteArgs),
    /// Note in the repository of a cluster that another one has replaced it, so that it refuses writes; needs no server
    Fence(FenceArgs),
    /// Let this cluster go on although another one was made from its data: fences that one through archive_url, and lifts the own fence
    Unfence {
        /// The system id of the other cluster, which status and doctor name
        successor: SystemId,
        /// Do not fence the other cluster, and go on although the repository cannot be told
        #[arg(long)]
        force: bool,
    },
    /// Show, change or check settings
    Config(ConfigArgs),
    /// Give the cluster the settings, members, users, roles and host rules of a file
    Apply(ApplyArgs),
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
    /// Delete a key, or all keys with a prefix
    Delete(DeleteArgs),
    /// List keys in order; all are read at one position
    Scan(ScanArgs),
    /// Add to a counter, and print its new value
    Incr(IncrArgs),
    /// Compare, read and write several keys as one atomic step
    Txn(TxnArgs),
    /// Print the changes of keys in the order of their commits, until Ctrl-C
    Watch(WatchArgs),
    /// Make, renew, revoke and show leases, whose keys are deleted when they end
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Wait for a lock, run a command, and release the lock
    Lock(LockArgs),
    /// Run a transaction, but keep its writes invisible and its keys locked: the first phase of a two-phase commit
    Prepare(PrepareArgs),
    /// List, commit and roll back prepared transactions
    #[command(subcommand)]
    Prepared(PreparedCommand),
    /// List recent commits: when, by whom, and which keys
    Changes(ChangesArgs),
    /// Take back commits, and keep all later work
    Undo(UndoArgs),
    /// Write all keys and values to standard output as JSON lines, as they are at one position
    Dump(DumpArgs),
    /// Load dumps, JSON, CSV, exports of psql and Consul, or Debian control files
    Load(LoadArgs),
    /// Move the data of a running etcd into this cluster; for files, see load
    #[command(subcommand)]
    Import(ImportCommand),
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
    Ping {
        /// Also require that each node has caught up, and that a majority reaches it
        #[arg(long)]
        settled: bool,
    },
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

#[cfg(test)]
mod docs_tests;
#[cfg(test)]
mod printed_tests;
#[cfg(test)]
mod released_tests;
#[cfg(test)]
mod tests;
