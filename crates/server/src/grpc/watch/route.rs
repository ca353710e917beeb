//! Serves `Kv.Watch` in place of the generated code, because watches are many and live long.
//!
//! The generated code gives each stream a buffer of 8 KiB, which grows to the largest message and stays until the
//! stream ends. It also asks for messages ahead of the client. Here each batch is encoded into a frame of its own,
//! which the budget of answers counts until it is sent, and nothing else is kept.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use futures::{FutureExt, Stream, StreamExt};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Request, Response};
use hyper::body::{Body as HttpBody, Frame};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::server::NamedService;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;
use tower::Service;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_api::v1::kv_server::Kv;
use understudy_front::frames::encode;
use understudy_telemetry::instruments::Instruments;
use understudy_types::limits::WATCH_REQUEST_BYTES_MAX;

pub const WATCH_PATH: &str = "/understudy.v1.Kv/Watch";

/// Passes all other calls on to `others`.
pub struct WatchRoute<K, S> {
    pub kv: Arc<K>,
    pub others: S,
    pub instruments: Arc<Instruments>,
    /// Of the port, which waits for its calls to end. A watch would never end.
    pub stop: CancellationToken,
}

impl<K, S: Clone> Clone for WatchRoute<K, S> {
    fn clone(&self) -> Self {
        let Self { kv, others, instruments, stop } = self;
        Self { kv: Arc::clone(kv), others: others.clone(), instruments: Arc::clone(instruments), stop: stop.clone() }
    }
}

impl<K, S: NamedService> NamedService for WatchRoute<K, S> {
    const NAME: &'static str = S::NAME;
}

impl<K, S> Service<Request<Body>> for WatchRoute<K, S>
where
    K: Kv<WatchStream = super::WatchStream>,
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.others.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.uri().path() != WATCH_PATH {
            return Either::Left(self.others.call(request));
        }
        let (kv, instruments, stop) = (Arc::clone(&self.kv), Arc::clone(&self.instruments), self.stop.clone());
        let answer = async move {
            let messages = kv.watch(decode(request).await?).await?.into_inner();
            let mut response = Response::new(Body::new(WatchBody::new(messages, instruments, stop)));
            response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
            Ok(response)
        };
        Either::Right(answer.map(|answer| Ok(answer.unwrap_or_else(Status::into_http))).boxed())
    }
}

async fn decode(request: Request<Body>) -> Result<tonic::Request<v1::WatchRequest>, Status> {
    let (metadata, extensions, body) = tonic::Request::from_http(request).into_parts();
    let mut messages = Streaming::new_request(ProstDecoder::default(), body, None, Some(WATCH_REQUEST_BYTES_MAX));
    let missing = || RpcError::invalid_argument("the request has no message; send one");
    let message = messages.message().await?.ok_or_else(missing)?;
    messages.trailers().await?;
    Ok(tonic::Request::from_parts(metadata, extensions, message))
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
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            }
        }))
    }
}
