//! The body of a relayed answer.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::FutureExt;
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;
use tonic::body::Body;
use understudy_front::frames::trailers;

/// Ends with `UNAVAILABLE` when the member is lost, or when the client port stops, which waits for its streams.
pub(super) struct Answer {
    inner: Body,
    stopped: Pin<Box<WaitForCancellationFutureOwned>>,
    _permit: OwnedSemaphorePermit,
}

impl Answer {
    pub(super) fn new(inner: Body, permit: OwnedSemaphorePermit, stop: CancellationToken) -> Self {
        Self { inner, stopped: Box::pin(stop.cancelled_owned()), _permit: permit }
    }
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let why = match Pin::new(&mut self.inner).poll_frame(context) {
            Poll::Ready(Some(Err(_))) => "the relaying node has lost its connection to the member",
            Poll::Pending if self.stopped.poll_unpin(context).is_ready() => "the relaying node is stopping",
            other @ (Poll::Ready(_) | Poll::Pending) => return other,
        };

        self.inner = Body::empty();
        Poll::Ready(Some(trailers(&Status::unavailable(why))))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}
