//! `understudy load`: loads records from files into the cluster, with many parallel commits and an exact summary.
//!
//! | module | what it does | where it runs |
//! |---|---|---|
//! | `utf16` | converts UTF-16 | reader thread |
//! | `input`, `lines` | buffer the text, and count its lines | reader thread |
//! | `parser`, `foreign` | detect the format, or say why there is none | reader thread |
//! | `json`, `csv`, `deb822` | parse the text into records, and check dumps | reader thread |
//! | `encoding` | decodes binary keys and values | reader thread |
//! | `source` | reads the files and groups records into batches | reader thread |
//! | `key_hash` | hashes each key once, for `pump` and `account` | reader thread |
//! | `pump` | sends the commits, limited in number and bytes | main task |
//! | `write` | turns a batch into commits or a transaction | a task for each batch |
//! | `pace` | adapts the bytes in flight | both |
//! | `account` | counts the results of all records | main task |
//! | `acks` | writes a line per acknowledged record | main task |
//!
//! Memory is limited by the longest record, the channel between reader and pump, and the bytes in flight. Two records
//! with the same key are never in flight together, so the later one always wins.

mod account;
mod acks;
pub mod args;
mod csv;
mod deb822;
mod encoding;
mod foreign;
mod input;
mod json;
mod key_hash;
mod lines;
mod pace;
mod parser;
mod progress;
mod pump;
mod source;
mod utf16;
mod write;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use understudy_client::Client;

use self::args::LoadArgs;
use crate::data::load::acks::Acks;
use crate::data::load::progress::LoadProgress;
use crate::data::load::pump::Pump;
use crate::data::load::source::{Source, batches};
use crate::data::undo::advice::{SEPARATE_ATTEMPTS, UndoAdvice};
use crate::output::Report;

/// Loads the files and prints the summary. Fails if any record was not acknowledged.
pub async fn run(client: Client, args: LoadArgs) -> anyhow::Result<Report> {
    let source = Source::new(&args)?;
    let acks = args.acks.as_deref().map(Acks::create).transpose()?;
    let bytes_read = Arc::new(AtomicU64::new(0));
    let progress = LoadProgress::start(source.bytes_total(), Arc::clone(&bytes_read));
    let warn = progress.warner();
    let advice = UndoAdvice::ask_in_background(&client);
    let pump = Pump::new(client, &args, acks, progress);
    let (mut account, problem) = pump.run(batches(source, bytes_read, warn), signals()?).await;
    if account.commits > 0 {
        account.advice = advice.await;
    }

    let unknown_first =
        "warning: a commit with an unknown outcome may be the first; before an undo, check with `understudy changes`";
    let report = Report::new(account.table(), account.json(problem.as_ref()))
        .notes((account.unknown > 0).then_some(unknown_first))
        .notes((problem.is_some() && account.commits > 0).then_some(SEPARATE_ATTEMPTS));
    Ok(match problem {
        Some(problem) => report.fail(problem),
        None => report,
    })
}

/// Receives one message per SIGINT or SIGTERM.
pub fn signals() -> std::io::Result<mpsc::Receiver<()>> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let (sender, receiver) = mpsc::channel(2);
    tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            if sender.send(()).await.is_err() {
                return;
            }
        }
    });
    Ok(receiver)
}

/// Why a load ended early.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file cannot be opened, read or written.
    #[error("cannot {what} {file}: {source}")]
    Io {
        /// `open`, `read` or `write`.
        what: &'static str,
        file: String,
        source: std::io::Error,
    },
    #[error("{0}")]
    Arguments(String),
    /// The input has an invalid record.
    #[error("{file}, line {line}: {what}; records before this one are loaded, correct it and load again")]
    Malformed {
        file: String,
        /// The first line of the record, counted from 1.
        line: u64,
        /// What is wrong, and what was expected.
        what: String,
    },
    /// The input is in none of the formats.
    #[error("cannot load {file}: {cause}")]
    UnknownFormat { file: String, cause: String },
    /// An error that was found before anything was loaded, such as a dump that is incomplete.
    #[error("{file}, line {line}: {what}; nothing was loaded")]
    Damaged { file: String, line: u64, what: String },
    #[error("{file}, line {line}: record not acknowledged: {source}")]
    NotAcknowledged {
        file: String,
        /// The line of the first record of the commit.
        line: u64,
        source: understudy_client::ClientError,
    },
    /// The load received SIGINT or SIGTERM.
    #[error("stopped by a signal; the acknowledged records are loaded")]
    Interrupted,
}
