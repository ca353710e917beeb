//! `understudy watch --slot`: prints the commits of a logical slot, and confirms those that standard output has taken.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};
use understudy_api::v1;
use understudy_client::{CallError, Client, Consumer, Position, WatchEvent};
use understudy_types::ReplicationName;

use super::{event_json, lines, start_report, wait_for_closed_output};
use crate::data::load::signals;
use crate::exit::UsageError;
use crate::output::{Printer, Report, print_note};

/// A little less than the time between the messages of a quiet slot, so that each of them is confirmed.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(900);
/// After a signal, the reader of the output has this long to take the rest of a message.
const LAST_WRITE_TIME: Duration = Duration::from_secs(1);

/// Why the printing has ended.
enum End {
    /// The limit is reached, or a signal has arrived.
    Clean,
    /// A signal has arrived, and nobody reads the output.
    Blocked,
    /// The reader has gone, perhaps without reading everything.
    Closed,
}

struct SlotWatch {
    consumer: Consumer,
    printer: Printer,
    commits_left: u64,
    /// Standard output has taken every commit up to here.
    flushed: Position,
    signals: mpsc::Receiver<()>,
}

pub(super) async fn run(
    client: &Client,
    printer: Printer,
    name: &ReplicationName,
    limit: Option<u64>,
) -> anyhow::Result<Report> {
    let mut signals = signals()?;
    let consumer = tokio::select! {
        consumer = client.consume(v1::ConsumeRequest { name: name.to_string(), ..Default::default() }) => consumer?,
        _ = signals.recv() => return Ok(Report::empty()),
    };
    if consumer.start().kind() != v1::SlotKind::Logical {
        let message = format!(
            "slot {name} is physical, which is for `wal receive`; for a watch, create a slot with --prefix or --logical"
        );
        return Err(UsageError(message).into());
    }
    let flushed = consumer.position();
    printer.print(start_report(flushed))?;
    let mut watch = SlotWatch { consumer, printer, commits_left: limit.unwrap_or(u64::MAX), flushed, signals };
    match watch.follow().await? {
        End::Clean => watch.confirm_last().await?,
        End::Blocked => {
            let confirmed = watch.confirm_last().await.inspect_err(|error| print_note(format!("error: {error:#}")));
            // The usual exit flushes the output, and would wait for the reader.
            understudy_server::exit::without_handlers(confirmed.is_err().into())
        }
        End::Closed => {}
    }
    Ok(Report::empty())
}

/// Makes standard output durable if it is a regular file, because the slot does not repeat what is confirmed.
async fn sync_output() -> anyhow::Result<()> {
    let synced = spawn_blocking(|| {
        let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        if output.metadata()?.is_file() { output.sync_data() } else { Ok(()) }
    });
    synced.await?.context("cannot flush standard output to disk")
}

impl SlotWatch {
    async fn follow(&mut self) -> anyhow::Result<End> {
        let mut is_closed = spawn_blocking(wait_for_closed_output);
        let mut confirming: JoinSet<Result<v1::AdvanceSlotResponse, CallError>> = JoinSet::new();
        let (mut confirmed_at, mut is_failing) = (Instant::now(), false);
        while self.commits_left > 0 {
            let next = tokio::select! {
                biased;
                _ = self.signals.recv() => break,
                _ = &mut is_closed => return Ok(End::Closed),
                Some(confirmed) = confirming.join_next() => match confirmed? {
                    Ok(_) => continue,
                    Err(error) => Err(error),
                },
                next = self.consumer.next() => next,
            };
            match next {
                Ok(message) => {
                    is_failing = false;
                    if let Some(end) = self.print(message).await? {
                        return Ok(end);
                    }
                }
                Err(error) if !error.is_transient() => {
                    return Err(error).context(format!("the watch has ended after {}", self.flushed));
                }
                Err(_) if std::mem::replace(&mut is_failing, true) => {}
                Err(error) => print_note(format!("warning: the watch is at {}, still trying: {error}", self.flushed)),
            }
            if !is_failing && confirming.is_empty() && confirmed_at.elapsed() >= CONFIRM_INTERVAL {
                sync_output().await?;
                confirming.spawn(self.consumer.confirm(self.flushed));
                confirmed_at = Instant::now();
            }
        }
        Ok(End::Clean)
    }

    /// Prints the commits of a message up to the limit. Returns an end if a signal has arrived meanwhile.
    async fn print(&mut self, message: v1::ConsumeResponse) -> anyhow::Result<Option<End>> {
        let mut batch = self.printer.batch();
        let mut position = self.flushed;
        let count = usize::try_from(self.commits_left).unwrap_or(usize::MAX);
        for event in message.commits.into_iter().take(count).map(WatchEvent::from) {
            batch.add(|| lines(&event), || event_json(event.position, Some(&event)));
            (position, self.commits_left) = (event.position, self.commits_left - 1);
        }
        if self.commits_left > 0 && position != self.consumer.position() {
            position = self.consumer.position();
            batch.add(String::new, || event_json(position, None));
        }
        // A write to a full pipe blocks, and signals must still end the command.
        let mut write = spawn_blocking(move || batch.print());
        let (written, end) = tokio::select! {
            written = &mut write => (written, None),
            _ = self.signals.recv() => match timeout(LAST_WRITE_TIME, write).await {
                Ok(written) => (written, Some(End::Clean)),
                Err(_) => return Ok(Some(End::Blocked)),
            },
        };
        written??;
        self.flushed = position;
        Ok(end)
    }

    async fn confirm_last(&mut self) -> anyhow::Result<()> {
        let failed = format!("cannot confirm {}, so the next watch may repeat changes", self.flushed);
        let confirm = self.consumer.confirm(self.flushed);
        let confirming = async {
            sync_output().await?;
            anyhow::Ok(confirm.await?)
        };
        tokio::select! {
            confirmed = confirming => confirmed.map(drop).context(failed),
            _ = self.signals.recv() => bail!("{failed}: interrupted"),
        }
    }
}
