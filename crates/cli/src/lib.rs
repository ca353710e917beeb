//! The `understudy` binary: the server and the command line client.
//!
//! Results go to standard output, and errors to standard error. `exit::Exit` lists the exit codes.

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "the module output escapes what it prints")]

mod args;
mod backup;
mod cluster;
mod command_line;
mod connect;
mod data;
mod demo;
mod exit;
mod input;
mod output;
mod replication;
mod security;
mod server;
mod timeout;
mod version;

use anyhow::Context as _;
use clap::CommandFactory;
use understudy_backup::ownership::DataDirGuard;
use understudy_client::{CallError, ClientError};
use understudy_server::config::ConfigErrors;
use understudy_telemetry::{handle, log};

use crate::args::ReadArgs;
use crate::backup::wal::args::WalCommand;
use crate::backup::{demote, promote, recover, restore, restore_point, wal};
use crate::cluster::reach::with_warnings;
use crate::cluster::{config, doctor, events, failover, history, members, restart, status, switchover, verify};
use crate::command_line::{Cli, Command, Handling};
use crate::data::import::ImportCommand;
use crate::data::{dump, import, kv, lease, load, lock, prepared, txn, undo, watch};
use crate::exit::Exit;
use crate::output::{Printer, Report, one_line, print_note};
use crate::replication::{slot, standbys, subscription, sync};
use crate::security::{access, cert};
use crate::timeout::Timeout;

/// Runs the command in the arguments of the process, and ends the process.
pub fn main() -> ! {
    let words = Vec::from_iter(std::env::args_os());
    lock::supervisor::run_if_started(&words);

    let cli = Cli::from_words(words).unwrap_or_else(|error| error.exit());
    let is_server = matches!(cli.command, Command::Server(_));
    let runtime = tokio::runtime::Runtime::new().unwrap_or_else(|error| {
        print_note(format!("error: cannot start threads: {error}"));
        Exit::Failed.now()
    });

    let handling = Handling::of(&cli.command);
    let data_dir = handling.written_data_dir.as_deref().map(DataDirGuard::new);
    let outcome = runtime.block_on(perform(cli, &handling));
    drop(data_dir);

    match &outcome {
        // Its lines are escaped already.
        Err(error) if error.is::<ConfigErrors>() => log::print_last(&format!("error: {error}\n")),
        Err(error) if is_server => log::print_last(&format!("error: {}\n", one_line(&error_text(error)))),
        Err(error) => print_note(format!("error: {}", error_text(error))),
        Ok(_) => {}
    }
    // A command does not wait for blocking tasks: resolving the name of a stopped node may take the operating system 10 s.
    if is_server {
        // A system call on a repository in a dead network share never returns.
        runtime.shutdown_timeout(std::time::Duration::from_secs(10));
        log::flush();
    }
    outcome.unwrap_or_else(|error| if is_server { Exit::of_server(&error) } else { Exit::of(&error) }).now()
}

async fn perform(cli: Cli, handling: &Handling) -> anyhow::Result<Exit> {
    connect::expected::refuse_if_unchecked(&cli.global, handling)?;

    let timeout = Timeout::new(&cli.global, handling);
    let printer = cli.printer();
    let command = timeout.limit(async { printer.print(Box::pin(run(cli, printer, &timeout)).await?) });
    match handling.trace {
        Some(name) => handle::traced(name, command, |error| print_note(format!("warning: {error}"))).await,
        None => command.await,
    }
}

/// The error with its causes. A cause that is already part of the text is not repeated.
fn error_text(error: &anyhow::Error) -> String {
    if let Some(ClientError::Unknown { request_id, why, .. }) = error.downcast_ref() {
        return format!(
            "not known whether it was written: {why}; to find out, run the same command with --request-id {request_id}"
        );
    }
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    match error.downcast_ref() {
        Some(CallError::Unavailable { .. }) => format!("{text}; see `understudy status`"),
        Some(CallError::Unknown { .. }) => format!("{text}; run the command again"),
        Some(_) | None => text,
    }
}

async fn run(cli: Cli, printer: Printer, timeout: &Timeout) -> anyhow::Result<Report> {
    let deadline = cli.global.options().deadline;
    let connect = || timeout.connect(&cli.global);
    let connect_to_read = async |read: &mut ReadArgs| {
        let client = connect().await?;
        history::resolve(&client, read).await.map(|()| client)
    };
    match cli.command {
        Command::Server(args) => server::run(args).await.map(Report::from),
        Command::Demo(args) => demo::run(printer, args).await,
        Command::Status(args) => status::run(&connect().await?, printer, deadline, args).await,
        Command::Backup(command) => backup::base::run(command, connect).await,
        Command::Restore(args) => restore::run(args).await,
        Command::Promote(args) => promote::run(&connect().await?, printer, deadline, args).await,
        Command::Demote(args) => demote::run(&connect().await?, args).await,
        Command::Fence(args) => demote::fence(args).await,
        Command::Unfence { successor, force } => demote::unfence(&connect().await?, successor, force).await,
        Command::Config(args) => config::run(args.command, printer, connect).await,
        Command::Apply(args) => cluster::apply::run(&cli.global, args).await,
        Command::History => with_warnings(connect().await?, printer, history::run).await,
        Command::Members(command) => members::run(&connect().await?, command).await,
        Command::Events { limit } => {
            with_warnings(connect().await?, printer, async |client| events::events(client, limit).await).await
        }
        Command::Usage(args) => {
            with_warnings(connect().await?, printer, async |client| data::usage::run(client, args).await).await
        }
        Command::Activity(args) => {
            with_warnings(connect().await?, printer, async |client| cluster::activity::run(client, args).await).await
        }
        Command::Debug(command) => cluster::debug::run(&connect().await?, command).await,
        Command::Why => with_warnings(connect().await?, printer, events::why).await,
        Command::Doctor => doctor::run(&connect().await?).await,
        Command::Verify(args) => {
            with_warnings(connect().await?, printer, async |client| verify::run(client, args).await).await
        }
        Command::Recover(args) => recover::run(args, &cli.global).await,
        Command::Switchover(args) => switchover::run(&connect().await?, args).await,
        Command::Failover(args) => failover::run(&connect().await?, args).await,
        Command::Pause => failover::set_automatic(&connect().await?, false).await,
        Command::Resume => failover::set_automatic(&connect().await?, true).await,
        Command::Stop(args) => restart::stop(&connect().await?, deadline, args).await,
        Command::Restart(args) => {
            restart::restart(&connect().await?, printer, cli.global.timeout.map(|timeout| timeout.0), args).await
        }
        Command::FinishUpgrade => cluster::upgrade::finish(&connect().await?).await,
        Command::Replication { wide } => {
            with_warnings(connect().await?, printer, async |client| standbys::run(client, wide).await).await
        }
        Command::Sync(args) => {
            with_warnings(connect().await?, printer, async |client| sync::run(client, args).await).await
        }
        Command::Slot(command) => slot::run(&connect().await?, command).await,
        Command::Subscription(command) => subscription::run(&connect().await?, &cli.global, command).await,
        Command::Wal(WalCommand::Dump(args)) => wal::dump(printer, *args).await,
        Command::Wal(WalCommand::Switch) => wal::switch(&connect().await?).await,
        Command::Wal(WalCommand::Receive(args)) => wal::receive(&connect().await?, args).await.map(Report::from),
        Command::RestorePoint { name } => restore_point::run(&connect().await?, name).await,
        Command::Get(mut args) => kv::get(&connect_to_read(&mut args.read).await?, args).await,
        Command::Put(args) => kv::put(&connect().await?, args).await,
        Command::Delete(args) => kv::delete(&connect().await?, args).await,
        Command::Scan(mut args) => {
            kv::scan(&connect_to_read(&mut args.read).await?, printer, cli.global.timeout.is_some(), args).await
        }
        Command::Changes(args) => undo::changes::run(&connect().await?, printer, args).await,
        Command::Undo(args) => undo::run(&connect().await?, printer, args).await,
        Command::Incr(args) => txn::increment(&connect().await?, args).await,
        Command::Txn(args) => txn::run(connect, printer, args, None).await,
        Command::Watch(args) => watch::run(&connect().await?, printer, args).await,
        Command::Lease(command) => lease::run(&connect().await?, printer, command).await,
        Command::Lock(args) => lock::run(&connect().await?, args).await.map(Report::from),
        Command::Prepare(args) => txn::run(connect, printer, args.txn, Some(args.global_id)).await,
        Command::Prepared(command) => prepared::run(&connect().await?, command).await,
        Command::Dump(mut args) => {
            let exit = match args.data_dir.take() {
                Some(dir) if args.salvage => {
                    understudy_types::run_blocking(move || dump::salvage(&dir, args.range)).await
                }
                Some(dir) => understudy_types::run_blocking(move || dump::restored(&dir, args.range)).await,
                None => dump::run(connect_to_read(&mut args.read).await?, args).await,
            };
            exit.map(Report::from)
        }
        Command::Bench(args) => data::bench::run(connect().await?, args).await,
        Command::Load(args) => load::run(connect().await?, args).await,
        Command::Import(ImportCommand::Etcd(args)) => import::etcd(&cli.global, *args).await,
        Command::Cert(command) => cert::run(command),
        Command::User(command) => access::user::run(&connect().await?, command).await,
        Command::Role(command) => access::role::run(&connect().await?, command).await,
        Command::Access(command) => access::run(&cli.global, command).await,
        Command::Login => access::login(&cli.global).await,
        Command::Whoami => access::who_am_i(&connect().await?).await,
        Command::Ping { settled } => access::ping(&cli.global, settled).await,
        Command::Version => Ok(version::run()),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "understudy", &mut script);
            let printed = printer.as_text().print(Report::empty().bytes(&script));
            printed.map(Report::from)
        }
        Command::Man { dir } => {
            let written = clap_mangen::generate_to(Cli::command(), &dir);
            written.with_context(|| format!("cannot write into {}", dir.display()))?;
            Ok(Report::empty())
        }
    }
}
