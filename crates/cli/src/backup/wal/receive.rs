//! `understudy wal receive`: copies the WAL of the cluster into a directory while it is written.

mod slot;

use std::convert::Infallible;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::watch;
use understudy_api::v1;
use understudy_api::v1::receive_wal_response::Event;
use understudy_backup::private;
use understudy_backup::repository::Repository;
use understudy_backup::wal_copy::{StreamHeader, WalReceiver};
use understudy_client::{Client, ClientError};
use understudy_types::{Lsn, Position, SegmentSize, WatchExt, run_blocking};

use self::slot::HeldSlot;
use super::args::WalReceiveArgs;
use crate::backup::base::url_of;
use crate::data::load::signals;
use crate::exit::{Exit, UsageError};
use crate::output::print_note;

/// The pause after a node went away.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before the source is chosen again.
const NEXT_INTERVAL: Duration = Duration::from_millis(50);

/// Runs until a signal arrives.
pub async fn receive(client: &Client, args: WalReceiveArgs) -> anyhow::Result<Exit> {
    let mut signals = signals()?;
    let (mut slot, receiver) = tokio::select! {
        opened = open(client, &args) => opened?,
        _ = signals.recv() => return Ok(Exit::Done),
    };

    let (needed, flushed) = (slot.as_ref().map_or(Lsn::INVALID, HeldSlot::confirmed), watch::Sender::new(None));
    let mut copier = Copier { client, receiver, needed, flushed: &flushed, failed: None, printed: String::new() };
    let holding = async {
        let Some(slot) = &mut slot else { return std::future::pending().await };
        slot.hold(&flushed).await
    };
    tokio::select! {
        _ = signals.recv() => {}
        Err(error) = copier.run() => return Err(error),
        Err(error) = holding => return Err(error.into()),
    }
    let end = copier.receiver.end();
    copier.receiver.close().await?;
    if let Some(slot) = slot {
        slot.release(flushed.get()).await;
    }
    print_note(end.map_or_else(|| "the copy is empty".to_owned(), |end| format!("the copy ends at {end}")));
    Ok(Exit::Done)
}

async fn open(client: &Client, args: &WalReceiveArgs) -> anyhow::Result<(Option<HeldSlot>, WalReceiver)> {
    let WalReceiveArgs { to, slot, key, unfinished_dir } = args;
    let system_id = client.system_id().await?;
    let slot = match slot {
        Some(name) => Some(HeldSlot::take(client, name, system_id).await?),
        None => None,
    };

    let dirs = (to.clone(), unfinished_dir.clone());
    run_blocking(move || prepare_dirs(&dirs.0, dirs.1.as_deref())).await?;
    let repository = Repository::open(&url_of(to)?, system_id, key.encryption())?;
    Ok((slot, WalReceiver::open(repository.with_unfinished_dir(unfinished_dir.as_deref())).await?))
}

fn prepare_dirs(to: &Path, unfinished_dir: Option<&Path>) -> anyhow::Result<()> {
    fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    let Some(dir) = unfinished_dir else { return Ok(()) };

    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    if dir.canonicalize()?.starts_with(to.canonicalize()?) {
        let why = "--unfinished-dir holds WAL that is not encrypted, so it must be outside of --to";
        return Err(UsageError(why.to_owned()).into());
    }
    private::restrict(dir).with_context(|| format!("cannot make {} private", dir.display()))
}

struct Copier<'a> {
    client: &'a Client,
    receiver: WalReceiver,
    /// An empty copy begins with the segment of this LSN; invalid for the oldest WAL.
    needed: Lsn,
    /// The durable end of the copy, once a node has accepted it as a part of the cluster's history.
    flushed: &'a watch::Sender<Option<Position>>,
    /// The address of the last node, if it did not end the call itself.
    failed: Option<String>,
    /// The last line on standard error.
    printed: String,
}

impl Copier<'_> {
    /// Continues with another node after a failure.
    async fn run(&mut self) -> anyhow::Result<Infallible> {
        loop {
            let pause = match self.copy().await.map_err(|error| error.downcast()) {
                // Another node may be the better source now.
                Ok(()) => NEXT_INTERVAL,
                Err(Ok(ClientError::Unavailable { why })) => {
                    self.print_new(format!("interrupted, trying again: {why}"));
                    RETRY_INTERVAL
                }
                Err(Ok(error)) => return Err(error.into()),
                Err(Err(error)) => return Err(error),
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Prints a line on standard error, unless it is the same as the last one.
    fn print_new(&mut self, line: String) {
        if self.printed != line {
            print_note(&line);
            self.printed = line;
        }
    }

    /// Copies from one node, as long as it answers.
    async fn copy(&mut self) -> anyhow::Result<()> {
        let request =
            v1::ReceiveWalRequest { from: self.receiver.end().map(Into::into), needed_lsn: self.needed.get() };
        let mut events = self.client.receive_wal_with(request, self.failed.take().as_deref()).await?;
        self.failed = Some(events.address().to_owned());
        while let Some(v1::ReceiveWalResponse { event }) = events.next().await? {
            match event {
                Some(Event::Beginning(v1::WalBeginning { system_id, segment_size, from_lsn, history })) => {
                    let beginning = StreamHeader {
                        system_id: system_id.parse()?,
                        segment_size: SegmentSize::new(segment_size)?,
                        from: Lsn::new(from_lsn),
                        history: serde_json::from_slice(&history)?,
                    };
                    self.receiver.begin(beginning).await?;
                    self.print_new(format!("receiving from {}", events.address()));
                }
                Some(Event::Records(v1::WalRecords { start_lsn, records })) => {
                    self.receiver.receive(Lsn::new(start_lsn), records).await?;
                }
                Some(Event::Users(users)) => self.receiver.receive_users(&users).await?,
                None => continue,
            }
            self.flushed.send_replace(self.receiver.end());
        }
        self.failed = None;
        Ok(())
    }
}
