//! `understudy wal receive`: copies the WAL of the cluster into a directory while it is written.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use understudy_api::v1;
use understudy_api::v1::receive_wal_response::Event;
use understudy_backup::repository::Repository;
use understudy_backup::wal_copy::{Beginning, WalReceiver};
use understudy_client::{Client, ClientError};
use understudy_types::{Lsn, SegmentSize};

use crate::backup::url_of;
use crate::exit::Exit;
use crate::load::signals;
use crate::output::print_note;

/// The pause after a node went away.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before the source is chosen again.
const NEXT_INTERVAL: Duration = Duration::from_millis(50);

/// Runs until a signal arrives. Continues with another node after a failure.
pub async fn receive(client: &Client, to: &Path) -> anyhow::Result<Exit> {
    let system_id = client.system_id().await?;
    fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    let mut receiver = WalReceiver::open(Repository::open(&url_of(to)?, system_id)?).await?;
    let mut signals = signals()?;
    let (mut failed, mut printed) = (None, String::new());
    loop {
        let copied = tokio::select! {
            _ = signals.recv() => break,
            copied = copy(client, &mut receiver, &mut failed, &mut printed) => copied,
        };
        let pause = match copied.map_err(|error| error.downcast()) {
            // Another node may be the better source now.
            Ok(()) => NEXT_INTERVAL,
            Err(Ok(ClientError::Unavailable { why })) => {
                print_new(&mut printed, format!("interrupted, trying again: {why}"));
                RETRY_INTERVAL
            }
            Err(Ok(error)) => return Err(error.into()),
            Err(Err(error)) => return Err(error),
        };
        tokio::select! {
            _ = signals.recv() => break,
            () = tokio::time::sleep(pause) => {}
        }
    }
    let end = receiver.end();
    receiver.close().await?;
    print_note(end.map_or_else(|| "the copy is empty".to_owned(), |end| format!("the copy ends at {end}")));
    Ok(Exit::Done)
}

/// Prints a line on standard error, unless it is the same as the last one.
fn print_new(last: &mut String, line: String) {
    if *last != line {
        print_note(&line);
        *last = line;
    }
}

/// Copies from one node, as long as it answers. `failed` is the address of the last one if it did not end the call itself.
async fn copy(
    client: &Client,
    receiver: &mut WalReceiver,
    failed: &mut Option<String>,
    printed: &mut String,
) -> anyhow::Result<()> {
    let mut events = client.receive_wal(receiver.end(), failed.take().as_deref()).await?;
    *failed = Some(events.address().to_owned());
    while let Some(v1::ReceiveWalResponse { event }) = events.next().await? {
        match event {
            Some(Event::Beginning(v1::WalBeginning { system_id, segment_size, from_lsn, history })) => {
                let from = Lsn::new(from_lsn);
                receiver
                    .begin(Beginning {
                        system_id: system_id.parse()?,
                        segment_size: SegmentSize::new(segment_size)?,
                        from,
                        history: serde_json::from_slice(&history)?,
                    })
                    .await?;
                print_new(printed, format!("receiving from {}", events.address()));
            }
            Some(Event::Records(v1::WalRecords { start_lsn, records })) => {
                receiver.receive(Lsn::new(start_lsn), records).await?;
            }
            None => {}
        }
    }
    *failed = None;
    Ok(())
}
