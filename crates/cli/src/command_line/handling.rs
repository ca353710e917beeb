//! What the code around the commands knows of each one. The `match` has no wildcard, so a new command must be decided here.

use std::path::PathBuf;
use std::time::Duration;

use super::Command;
use crate::backup::base::args::{BackupCommand, RepositoryArgs};
use crate::backup::wal::args::WalCommand;
use crate::cluster::config::{ConfigArgs, ConfigCommand};
use crate::security::access::args::AccessCommand;
use crate::timeout::Scope;

pub struct Handling {
    /// What `--timeout` limits.
    pub scope: Scope,
    /// Whether the command compares its cluster with `--expect-cluster`. Connecting does that.
    pub checks_cluster: bool,
    /// The command reads a repository, which may hang while every node answers. It may exceed `--timeout` by this time.
    pub search_time: Option<Duration>,
    /// The data directory in which the command may create files for a server.
    pub written_data_dir: Option<PathBuf>,
    /// The name of the trace that the command begins.
    pub trace: Option<&'static str>,
}

impl Handling {
    const LOCAL: Self =
        Self { scope: Scope::Whole, checks_cluster: false, search_time: None, written_data_dir: None, trace: None };

    pub fn of(command: &Command) -> Self {
        match command {
            Command::Put(_) => Self::traced_write("put"),
            Command::Delete(_) => Self::traced_write("delete"),
            Command::Incr(_) => Self::traced_write("incr"),
            Command::Txn(_) => Self::traced_write("txn"),
            Command::Prepare(_) => Self::traced_write("prepare"),

            Command::Apply(_)
            | Command::Bench(_)
            | Command::Lease(_)
            | Command::Load(_)
            | Command::Lock(_)
            | Command::Prepared(_)
            | Command::Slot(_)
            | Command::Subscription(_)
            | Command::Undo(_) => Self::connects(Scope::Calls),

            Command::Watch(_) | Command::Wal(WalCommand::Receive(_)) => Self::connects(Scope::Start),

            Command::Server(_)
            | Command::Demo(_)
            | Command::Fence(_)
            | Command::Cert(_)
            | Command::Version
            | Command::Completion { .. }
            | Command::Man { .. }
            | Command::Wal(WalCommand::Dump(_))
            | Command::Access(AccessCommand::Regain(_))
            | Command::Backup(BackupCommand::Rekey { .. })
            | Command::Config(ConfigArgs { command: ConfigCommand::Check { .. } }) => Self::LOCAL,

            Command::Status(args) => Self::connects(if args.watch { Scope::Calls } else { Scope::Whole }),
            Command::Backup(BackupCommand::List { search_time, repository }) => {
                Self { search_time: Some(search_time.0), ..Self::of_repository(repository) }
            }
            Command::Backup(BackupCommand::Verify { repository, .. } | BackupCommand::Expire { repository, .. }) => {
                Self::of_repository(repository)
            }
            Command::Restore(args) => Self { written_data_dir: args.data_dir.clone(), ..Self::LOCAL },
            Command::Recover(args) => {
                Self { written_data_dir: Some(args.data_dir.clone()), checks_cluster: true, ..Self::LOCAL }
            }
            Command::Dump(args) => match &args.data_dir {
                Some(dir) => Self { written_data_dir: Some(dir.clone()), ..Self::LOCAL },
                None => Self::connects(Scope::Whole),
            },

            Command::Access(
                AccessCommand::Show | AccessCommand::Enable | AccessCommand::Disable | AccessCommand::SetHosts { .. },
            )
            | Command::Activity(_)
            | Command::Backup(BackupCommand::Create(_))
            | Command::Changes(_)
            | Command::Config(ConfigArgs {
                command:
                    ConfigCommand::Show { .. }
                    | ConfigCommand::Get { .. }
                    | ConfigCommand::Set { .. }
                    | ConfigCommand::Reset { .. },
            })
            | Command::Debug(_)
            | Command::Demote(_)
            | Command::Doctor
            | Command::Events { .. }
            | Command::Failover(_)
            | Command::FinishUpgrade
            | Command::Get(_)
            | Command::History
            | Command::Import(_)
            | Command::Login
            | Command::Members(_)
            | Command::Pause
            | Command::Ping { .. }
            | Command::Promote(_)
            | Command::Replication { .. }
            | Command::Restart(_)
            | Command::RestorePoint { .. }
            | Command::Resume
            | Command::Role(_)
            | Command::Scan(_)
            | Command::Stop(_)
            | Command::Switchover(_)
            | Command::Sync(_)
            | Command::Unfence { .. }
            | Command::Usage(_)
            | Command::User(_)
            | Command::Verify(_)
            | Command::Wal(WalCommand::Switch)
            | Command::Whoami
            | Command::Why => Self::connects(Scope::Whole),
        }
    }

    fn connects(scope: Scope) -> Self {
        Self { scope, checks_cluster: true, ..Self::LOCAL }
    }

    fn traced_write(trace: &'static str) -> Self {
        Self { trace: Some(trace), ..Self::connects(Scope::Calls) }
    }

    fn of_repository(repository: &RepositoryArgs) -> Self {
        if repository.from.is_some() { Self::LOCAL } else { Self::connects(Scope::Whole) }
    }
}
