//! Fetches the WAL that the winner of an election lacks.
//!
//! Both nodes have sealed for the election, so the WAL cannot change meanwhile. The fetching node acknowledges nothing;
//! instead it reports its new position with its seal after the flush. [`fetch`] makes one attempt. After a failure or a
//! cancellation at any point, the caller can repeat it, also from another source.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use understudy_types::{Lsn, TimelineHistory};

use crate::error::Failure;
use crate::log::{LogError, LogSink};
use crate::message::FetchRange;
use crate::walreceiver::{StreamConfig, WalReceiverIo};

/// The received WAL is kept after an error, and the next attempt continues after it.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("cannot fetch WAL up to {until} from {source_address}: {failure}")]
    Failed {
        until: Lsn,
        source_address: String,
        #[source]
        failure: Failure,
    },
    #[error("cannot flush the WAL that was fetched up to {until}: {source}")]
    Flush { until: Lsn, source: LogError },
    #[error("the fetch of WAL up to {until} from {source_address} was cancelled")]
    Cancelled { until: Lsn, source_address: String },
}

/// Fetches WAL up to the end of `range` into `log`, flushes it, and returns the flushed end. `log` must accept WAL
/// although its node has sealed. `history` is the timeline history of the cluster state, which does not change during
/// an election.
pub async fn fetch<L: LogSink>(
    log: Arc<L>,
    mut config: StreamConfig,
    range: FetchRange,
    history: TimelineHistory,
    cancel: CancellationToken,
) -> Result<Lsn, FetchError> {
    let FetchRange { election, until } = range;
    let source_address = config.address.clone();
    config.receiver.fetch = Some(range);
    let flusher = Arc::clone(&log);
    let own_end = log.positions().end;
    if own_end < until {
        tracing::info!(source = %source_address, from = %own_end, %until, %election, "fetching missing wal");
        let mut io = WalReceiverIo::new(log, config, history);
        let outcome = receive(&mut io, &source_address, until, &cancel).await;
        io.finish().await;
        outcome?;
    }
    let flushed = tokio::task::spawn_blocking(move || flusher.flush()).await;
    let end = flushed.map_err(LogError::new).flatten().map_err(|source| FetchError::Flush { until, source })?;
    tracing::info!(source = %source_address, %end, "fetched the missing wal");
    Ok(end)
}

async fn receive<L: LogSink>(
    io: &mut WalReceiverIo<L>,
    source_address: &str,
    until: Lsn,
    cancel: &CancellationToken,
) -> Result<(), FetchError> {
    while !io.receiver.is_done() {
        tokio::select! {
            () = cancel.cancelled() => {
                return Err(FetchError::Cancelled { until, source_address: source_address.to_owned() });
            }
            () = io.step() => {}
        }
        if let Some(failure) = io.receiver.failure().cloned() {
            return Err(FetchError::Failed { until, source_address: source_address.to_owned(), failure });
        }
    }
    Ok(())
}
