//! `understudy undo` and `understudy changes`.

mod account;
pub mod advice;
pub mod args;
pub mod changes;
mod values;

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use understudy_api::v1;
use understudy_client::{Client, ClientError, ReadOptions};

use self::account::UndoSummary;
use self::advice::UndoAdvice;
use self::args::UndoArgs;
use crate::args::Moment;
use crate::output::{Printer, Report, one_line, print_note};

/// Calls in a row that may break off without reaching a further key.
const FRUITLESS_CALLS_MAX: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub async fn run(client: &Client, printer: Printer, args: UndoArgs) -> anyhow::Result<Report> {
    let options = args.options();
    let mut selection = args.filter.selection(args.commit.map(Moment::Position).or(args.since))?;
    selection.series = args.series;
    if args.commit.is_some() && !args.series {
        selection.until = selection.since;
    } else if selection.until.is_none() {
        // A call after a failover must not select what was written meanwhile.
        let now = client.find_position(None, ReadOptions::linearizable()).await?;
        selection.until = Some(Moment::Position(now).into());
    }

    let advice = UndoAdvice::ask(client).await?;
    let mut account = UndoSummary::new(printer, advice, selection, options, args.apply, args.all_keys);
    if let Err(error) = complete(client, &mut account).await {
        return Err(match account.command().filter(|_| args.apply) {
            Some(command) => error.context(format!("the undo has not finished; `{command}` continues it")),
            None => error,
        });
    }
    if let (Some(commit), None) = (args.commit, account.command()) {
        anyhow::bail!("no commit at {} has written a selected key; `understudy changes` lists the commits", commit.lsn);
    }
    Ok(account.finish(args.fail_if_incomplete))
}

/// Repeats the call until one reaches the end.
async fn complete(client: &Client, account: &mut UndoSummary) -> anyhow::Result<()> {
    let mut fruitless = 0;
    loop {
        let keys_before = account.keys();
        let mut messages = client.undo_changes(account.request()).await?;
        let bar = progress_bar();
        let error = loop {
            match messages.next().await {
                Ok(Some(message)) => {
                    show_progress(&bar, message.progress.as_ref());
                    bar.suspend(|| account.note(message))?;
                }
                Ok(None) => return Ok(()),
                Err(error) => break error,
            }
        };
        drop((bar, messages));

        fruitless = if account.keys() > keys_before { 0 } else { fruitless + 1 };
        if !matches!(error, ClientError::Unavailable { .. }) || fruitless == FRUITLESS_CALLS_MAX {
            return Err(error.into());
        }
        print_note(format!("note: continuing after an interruption: {error}"));
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// It is shown on standard error, if that is a terminal, until it is dropped.
fn progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {percent:>3}%  {msg}").expect("the template is well-formed");
    ProgressBar::new(1).with_style(style).with_finish(ProgressFinish::AndClear)
}

fn show_progress(bar: &ProgressBar, progress: Option<&v1::UndoProgress>) {
    if let Some(progress) = progress {
        bar.set_message(one_line(&progress.phase));
        bar.set_length(progress.total.max(1));
        bar.set_position(progress.done);
    }
}
