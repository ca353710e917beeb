//! Serves `Kv.Watch` in place of the generated code, because watches are many and live long.
//!
//! The generated code gives each stream a buffer, which grows to the largest message and stays until the
//! stream ends. It also asks for messages ahead of the client. Here each batch is encoded into a frame of its own,
//! which the budget of answers counts until it is sent, and nothing else is kept.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt};
use hyper::body::{Body as HttpBody, Frame};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;
use tonic::body::Body;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_front::frames::{decode, encode, response, trailers};
use understudy_front::services::Handler;
use understudy_telemetry::instruments::Instruments;

use crate::grpc::data::DataService;

/// `stop` is that of the port, which waits for its calls to end. A watch would never end.
pub fn handler(data: Arc<DataService>, stop: CancellationToken) -> Handler {
    Arc::new(move |request| {
        let data = Arc::clone(&data);
        let stop = stop.clone();
        let answer = async move {
            let messages = super::watch(&data.database, decode(request).await?).await?.into_inner();
            Ok(response(Body::new(WatchBody::new(messages, Arc::clone(data.telemetry.instruments()), stop))))
        };
        answer.map(|answer| Ok(answer.unwrap_or_else(Status::into_http))).boxed()
    })
}

struct WatchBody<M> {
    /// `None` after the status has been sent.
    messages: Option<M>,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    instruments: Arc<Instruments>,
}

impl<M: Stream<Item = Result<v1::WatchResponse, Status>> + Unpin> WatchBody<M> {
    fn new(messages: M, instruments: Arc<Instruments>, stop: CancellationToken) -> Self {
        instruments.watches.fetch_add(1, Ordering::Relaxed);
        Self { messages: Some(messages), stop: Box::pin(stop.cancelled_owned()), instruments }
    }

    /// The next message, and those that `messages` holds in memory after it.
    fn poll_batch(messages: &mut M, context: &mut Context<'_>) -> Poll<Result<Vec<v1::WatchResponse>, Status>> {
        let mut batch = Vec::new();
        while batch.is_empty() || messages.size_hint().0 > 0 {
            let next = ready!(messages.poll_next_unpin(context));
            batch.push(next.ok_or_else(|| RpcError::internal("the watch has ended without a reason"))??);
        }
        Poll::Ready(Ok(batch))
    }
}

impl<M> Drop for WatchBody<M> {
    fn drop(&mut self) {
        self.instruments.watches.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<M: Stream<Item = Result<v1::WatchResponse, Status>> + Unpin> HttpBody for WatchBody<M> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Some(messages) = &mut this.messages else { return Poll::Ready(None) };
        let batch = match this.stop.poll_unpin(context) {
            Poll::Ready(()) => Err(RpcError::not_ready("the watch", "it is stopping").into()),
            Poll::Pending => ready!(Self::poll_batch(messages, context)),
        };
        Poll::Ready(Some(match batch {
            Ok(batch) => {
                this.instruments.watch_changes.add(batch.iter().map(|message| message.changes.len() as u64).sum());
                Ok(Frame::data(encode(&batch)))
            }
            Err(status) => {
                this.messages = None;
                let reason = RpcError::from_status(&status).map_or(Reason::Internal, |error| error.reason);
                this.instruments.watches_failed.with([reason.as_str()]).increment();
                trailers(&status)
            }
        }))
    }
}
