//! `understudy import etcd`: its signals, its progress and its result.

mod snapshot;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use indicatif::{HumanCount, ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;
use understudy_client::{ClientError, Position};
use understudy_import::{Import, ImportError, ImportProgress, ImportReport, SnapshotImport, SourceOptions};
use understudy_net::tls::TlsFiles;
use understudy_types::run_blocking;

use crate::args::Global;
use crate::connect::password::{self, Secret, Source};
use crate::connect::{self, Connection, expanded, user_name};
use crate::data::load::signals;
use crate::data::undo::advice::{SEPARATE_ATTEMPTS, UndoAdvice};
use crate::exit::{Exit, UsageError};
use crate::output::{JsonPosition, Report, counted, duration_text, print_note};

#[derive(Debug, Subcommand)]
pub enum ImportCommand {
    /// Copy the keys and leases of a snapshot, or of a running etcd until Ctrl-C, and end above its revision
    Etcd(Box<ImportEtcdArgs>),
}

#[derive(Debug, Args)]
#[command(after_help = "\
--endpoints names the cluster that gets the keys; its user needs the role admin. etcd is only read. When the
command says that it follows etcd, stop etcd's clients, press Ctrl-C or send SIGTERM, and start the clients with
Understudy's etcd port after the command has ended. The exit code is 3 if the target is not empty, or if etcd
was still written at the end.

Examples:
  understudy import etcd 127.0.0.1:2379 --once
  understudy import etcd --snapshot backup.db
  understudy import etcd https://10.0.0.1:2379,https://10.0.0.2:2379 --prefix /registry/ \\
    --from-tls-ca etcd/ca.crt --from-tls-cert etcd/client.crt --from-tls-key etcd/client.key")]
pub struct ImportEtcdArgs {
    /// Addresses of etcd's members, host:port, comma separated; https:// before one means TLS
    #[arg(value_name = "ENDPOINTS", value_delimiter = ',', required_unless_present = "snapshot")]
    pub members: Vec<String>,
    /// Read a snapshot of etcd 3.4 or 3.5, or the file member/snap/db of a stopped member, instead of a running etcd; it may be
    /// compressed by gzip, zstd or zip, and - is standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["members", "from_user", "from_tls_ca", "from_tls_cert"])]
    pub snapshot: Option<PathBuf>,
    /// Import only the keys that begin with this, and their leases
    #[arg(long)]
    pub prefix: Option<String>,
    /// Compare and end as soon as the keys are copied, without waiting for Ctrl-C
    #[arg(long)]
    pub once: bool,
    /// Overwrite the keys of the target, and delete those that etcd lacks, within --prefix; this also continues an
    /// interrupted import
    #[arg(long)]
    pub replace: bool,
    /// A user of etcd who may read the keys, with the password from --from-password-file or a prompt
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub from_user: Option<String>,
    /// A file with the password of that user; - is the first line of standard input
    #[arg(long, value_name = "FILE", requires = "from_user")]
    pub from_password_file: Option<PathBuf>,
    /// Use TLS for etcd, and trust this CA; with https:// addresses, the default is the CAs of the system
    #[arg(long, value_name = "FILE")]
    pub from_tls_ca: Option<PathBuf>,
    /// A client certificate for etcd
    #[arg(long, value_name = "FILE")]
    pub from_tls_cert: Option<PathBuf>,
    /// The key of that certificate [default: in the same file]
    #[arg(long, value_name = "FILE", requires = "from_tls_cert")]
    pub from_tls_key: Option<PathBuf>,
}

const INCOMPLETE: &str = "the import is incomplete, and continues when it is run again with --replace";

pub async fn etcd(global: &Global, args: ImportEtcdArgs) -> anyhow::Result<Report> {
    let client = connect::client(global).await?;
    let advice = UndoAdvice::ask_in_background(&client);
    let style =
        ProgressStyle::with_template("{spinner}  {elapsed_precise}  {msg}").expect("the template is well-formed");
    let bar = ProgressBar::new_spinner().with_style(style).with_finish(ProgressFinish::AndClear);
    let shown = bar.clone();
    let report = move |step| show(&shown, step);
    let prefix = args.prefix.clone().unwrap_or_default().into();

    let (imported, first) = if let Some(path) = &args.snapshot {
        print_note(format!("checking {}", path.display()));
        bar.enable_steady_tick(Duration::from_millis(200));
        let path = expanded(path);
        let file = run_blocking(move || snapshot::open(&path)).await.map_err(ImportError::Snapshot)?;
        match SnapshotImport::begin(file, client, prefix, args.replace, report).await {
            Ok(import) => (run_snapshot(&import).await, import.first_commit()),
            Err(error) => return not_begun(error),
        }
    } else {
        match Import::begin(source_options(global, &args)?, client, prefix, args.replace, report).await {
            Ok(mut import) => (run(&mut import, args.once, &bar).await, import.first_commit()),
            Err(error) => return not_begun(error),
        }
    };

    bar.finish_and_clear();
    let mut undo_command = None;
    if let Some(first) = first {
        print_note(format!("note: the first commit that has changed keys is at {first}"));
        if let Some(advice) = advice.await {
            let command = advice.series_command(first, args.prefix.as_deref().unwrap_or_default().as_bytes());
            advice.text(&command).lines().for_each(print_note);
            undo_command = Some(command);
        }
        if imported.is_err() {
            print_note(SEPARATE_ATTEMPTS);
        }
    }

    let imported = imported.map_err(|error| anyhow!("{}; {INCOMPLETE}", why(error)))?;
    Ok(result_report(first, undo_command, imported))
}

fn not_begun(error: ImportError) -> anyhow::Result<Report> {
    if let ImportError::Options(why) = error {
        return Err(UsageError(why).into());
    }
    if !matches!(error, ImportError::NotEmpty(_)) {
        return Err(error.into());
    }
    print_note(format!("error: {error}"));
    Ok(Exit::Negative.into())
}

async fn run_snapshot(import: &SnapshotImport) -> anyhow::Result<ImportReport> {
    let mut signals = signals()?;
    tokio::select! {
        imported = import.run() => Ok(imported?),
        _ = signals.recv() => Err(anyhow!("interrupted")),
    }
}

/// A signal ends the following. At any other time it ends the import.
async fn run(import: &mut Import, once: bool, bar: &ProgressBar) -> anyhow::Result<ImportReport> {
    let (mut signals, began) = (signals()?, Instant::now());
    let note = |line: String| bar.suspend(|| print_note(line));
    let is_following = AtomicBool::new(false);
    let work = async {
        let keys = import.copy().await?;
        is_following.store(!once, Ordering::Relaxed);
        note(format!("copied {} in {}", counted(keys, "key"), duration_text(began.elapsed())));
        if !once {
            note("following etcd; stop its clients, then press Ctrl-C to compare and finish".to_owned());
            import.follow(|| !is_following.load(Ordering::Relaxed)).await?;
        }
        import.finish().await
    };
    let interrupted = async {
        while signals.recv().await.is_some() && is_following.swap(false, Ordering::Relaxed) {
            note("comparing; another Ctrl-C leaves the import incomplete".to_owned());
        }
    };
    tokio::select! {
        imported = work => Ok(imported?),
        () = interrupted => Err(anyhow!("interrupted")),
    }
}

/// A write with an unknown outcome needs no advice about its request id, because the next import compares its keys.
fn why(error: anyhow::Error) -> String {
    match error.downcast_ref() {
        Some(ImportError::Target(ClientError::Unknown { why, .. })) => format!("cannot write to the target: {why}"),
        Some(_) | None => error.to_string(),
    }
}

fn source_options(global: &Global, args: &ImportEtcdArgs) -> anyhow::Result<SourceOptions> {
    let [ca, cert, key] =
        [&args.from_tls_ca, &args.from_tls_cert, &args.from_tls_key].map(|file| file.as_ref().map(expanded));
    let user = args.from_user.as_deref().map(|user| user_name(user, "--from-user", "--from-password-file"));
    let login = user.transpose()?.map(|user| password_of(&user, args).map(|password| (user, password)));
    Ok(SourceOptions {
        endpoints: args.members.clone(),
        tls: TlsFiles { cert, key, ca, crl: None },
        login: login.transpose()?,
        allows_cleartext: Connection::of(global)?.allows_cleartext,
        time_limit: global.options().deadline,
    })
}

fn password_of(user: &str, args: &ImportEtcdArgs) -> anyhow::Result<Secret> {
    let usage = |text: &str| Err(UsageError(text.to_owned()).into());
    match &args.from_password_file {
        Some(file) => Source::File(file.clone()).read(),
        None if std::io::stderr().is_terminal() => password::prompt(&format!("Password of {user} in etcd: ")),
        None => usage("--from-user needs a password; give --from-password-file"),
    }
}

/// The bar is only drawn on a terminal.
fn show(bar: &ProgressBar, step: ImportProgress) {
    let message = match step {
        ImportProgress::Copying { keys, of } => format!("copied {} of {} keys", HumanCount(keys), HumanCount(of)),
        ImportProgress::Following { changes, revision } => {
            format!("following: {} changes, up to revision {revision}", HumanCount(changes))
        }
        ImportProgress::Comparing { keys, of } => format!("compared {} of {} keys", HumanCount(keys), HumanCount(of)),
        ImportProgress::Note(note) => return bar.suspend(|| print_note(format!("note: {note}"))),
    };
    bar.set_message(message);
    bar.tick();
}

fn result_report(first: Option<Position>, undo_command: Option<String>, imported: ImportReport) -> Report {
    let ImportReport { keys, leases, changes, repaired, removed, source_revision, revision, is_source_written } =
        imported;
    let text = format!(
        "imported {} and {}: equal to etcd at its revision {source_revision}\n\
         the revisions of this cluster continue at {revision}\n",
        counted(keys, "key"),
        counted(leases, "lease")
    );
    let json = json!({
        "keys": keys,
        "leases": leases,
        "changes": changes,
        "repaired": repaired,
        "removed": removed,
        "source_revision": source_revision,
        "revision": revision,
        "first_position": first.map(JsonPosition::from),
        "undo_command": undo_command,
        "source_still_written": is_source_written,
    });
    if removed > 0 {
        print_note(format!("note: deleted {} that etcd lacks", counted(removed, "key")));
    }
    if repaired > 0 {
        print_note(format!("note: the comparison has repaired {}", counted(repaired, "key")));
    }

    let report = Report::new(text, json);
    if !is_source_written {
        return report;
    }
    let warning = format!(
        "warning: etcd is still written, and its changes after revision {source_revision} are missing here; stop its \
         clients, and run the command again with --replace"
    );
    report.notes([warning]).exit(Exit::Negative)
}
