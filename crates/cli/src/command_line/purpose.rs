//! Which commands only read. Every other one counts as a change, so no closed pipe or full disk interrupts it.

use super::Command;
use crate::backup::base::args::BackupCommand;
use crate::backup::wal::args::WalCommand;
use crate::cluster::config::{ConfigArgs, ConfigCommand};
use crate::cluster::members::MembersCommand;
use crate::data::lease::LeaseCommand;
use crate::data::prepared::PreparedCommand;
use crate::output::Purpose;
use crate::replication::slot::SlotCommand;
use crate::replication::subscription::args::SubscriptionCommand;
use crate::replication::sync::{SyncArgs, SyncCommand};
use crate::security::access::args::{AccessCommand, RoleCommand, UserCommand};

#[expect(clippy::wildcard_enum_match_arm, reason = "a new command is safe as a change")]
pub(super) fn of(command: &Command) -> Purpose {
    match command {
        Command::Status(args) if args.watch => Purpose::Listing,
        Command::Undo(args) if !args.apply && !args.fail_if_incomplete => Purpose::Listing,
        Command::Changes(_)
        | Command::Completion { .. }
        | Command::Scan(_)
        | Command::Wal(WalCommand::Dump(_))
        | Command::Watch(_) => Purpose::Listing,

        Command::Activity(args) if args.only_reads() => Purpose::Answer,
        Command::Delete(args) if args.dry_run => Purpose::Answer,
        Command::Restore(args) if args.dry_run => Purpose::Answer,
        Command::Undo(args) if !args.apply => Purpose::Answer,
        Command::Access(AccessCommand::Show)
        | Command::Backup(BackupCommand::List { .. } | BackupCommand::Verify { .. })
        | Command::Bench(_)
        | Command::Config(ConfigArgs {
            command: ConfigCommand::Show { .. } | ConfigCommand::Get { .. } | ConfigCommand::Check { .. },
        })
        | Command::Doctor
        | Command::Events { .. }
        | Command::Get(_)
        | Command::History
        | Command::Lease(LeaseCommand::Show(_) | LeaseCommand::List)
        | Command::Login
        | Command::Members(MembersCommand::List)
        | Command::Ping { .. }
        | Command::Prepared(PreparedCommand::List)
        | Command::Replication { .. }
        | Command::Role(RoleCommand::List)
        | Command::Slot(SlotCommand::List)
        | Command::Status(_)
        | Command::Subscription(SubscriptionCommand::List | SubscriptionCommand::Conflicts { .. })
        | Command::Sync(SyncArgs { command: None | Some(SyncCommand::Waiting { .. }) })
        | Command::Usage(_)
        | Command::User(UserCommand::List)
        | Command::Verify(_)
        | Command::Version
        | Command::Whoami
        | Command::Why => Purpose::Answer,

        _ => Purpose::Receipt,
    }
}
