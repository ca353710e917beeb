//! `Kv.Watch`: translates between protobuf and [`understudy_database::watch`].

mod route;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::{BoxStream, try_unfold};
use futures::{Stream, StreamExt};
use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_database::Database;
use understudy_database::watch::{Change, Event, Previous, WatchRequest};
use understudy_engine::Item;
use understudy_front::call::Call;
use understudy_types::Position;
use understudy_wal::Op;

use super::txn::{entry_to_wire, info_to_wire, keys_range};
pub(super) use route::handler;

/// The seconds between two messages of progress, for a client that has another sign of life from this node.
const PROGRESS_HEADER: &str = "understudy-watch-progress";

pub(super) async fn watch(
    database: &Arc<Database>,
    request: Request<v1::WatchRequest>,
) -> Result<Response<WatchStream>, Status> {
    let call = Call::of(&request)?;
    let seconds = request.metadata().get(PROGRESS_HEADER).map(|text| text.to_str().ok()?.parse::<u16>().ok());
    let invalid = || RpcError::invalid_argument(format!("{PROGRESS_HEADER} must be a number of seconds up to 65535"));
    let progress_interval = Duration::from_secs(seconds.unwrap_or(Some(0)).ok_or_else(invalid)?.into());

    let request = request.into_inner();
    let request = WatchRequest {
        ranges: request.keys.into_iter().map(|keys| keys_range(Some(keys))).collect::<Result<_, _>>()?,
        after: request.after.map(Position::from),
        with_previous: request.return_previous,
    };
    let watch = database.watch(&call.caller, request, call.read_deadline()).await?.within(call.reservation);
    let watch = watch.with_progress_after(progress_interval);
    let batches = try_unfold(watch, |mut watch| async move { Ok(Some((watch.next().await?, watch))) });
    Ok(Response::new(WatchStream { batches: batches.boxed(), batch: Vec::new().into_iter() }))
}

/// The lower bound of its `size_hint` is the number of messages that it holds in memory.
pub struct WatchStream {
    batches: BoxStream<'static, Result<Vec<Event>, RpcError>>,
    batch: std::vec::IntoIter<Event>,
}

impl Stream for WatchStream {
    type Item = Result<v1::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.batch.next() {
                if self.batch.len() == 0 {
                    // An idle watch does not keep the allocation of its last batch.
                    self.batch = Vec::new().into_iter();
                }
                return Poll::Ready(Some(Ok(event_to_wire(event))));
            }
            match ready!(self.batches.poll_next_unpin(context)) {
                Some(Ok(events)) => self.batch = events.into_iter(),
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => return Poll::Ready(None),
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.batch.len(), None)
    }
}

fn event_to_wire(event: Event) -> v1::WatchResponse {
    match event {
        Event::Progress(position) => v1::WatchResponse { position: Some(position.into()), ..Default::default() },
        Event::Commit { position, time_us, changes } => v1::WatchResponse {
            position: Some(position.into()),
            changes: changes.into_iter().map(|change| change_to_wire(change, position)).collect(),
            time: Some(convert::timestamp_from_micros(time_us)),
        },
    }
}

fn change_to_wire(change: Change, position: Position) -> v1::Change {
    let (previous, previous_omitted) = match change.previous {
        Previous::None => (None, false),
        Previous::Entry(item) => (Some(entry_to_wire(Item { ttl: None, ..*item })), false),
        Previous::Omitted => (None, true),
    };
    let (key, value, info) = match change.op {
        Op::Put { key, value, meta } => (key, Some(value), Some(info_to_wire(meta.written_at(position.lsn), None))),
        Op::Delete { key } => (key, None, None),
    };
    v1::Change { key, value, info, previous, previous_omitted }
}
