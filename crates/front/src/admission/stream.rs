//! A call with a stream of answers lasts as long as its body.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::{Body as HttpBody, Frame};
use tonic::Status;
use tonic::body::Body;
use understudy_database::activity::{OpenCall, Stage, set_stage};
use understudy_net::listen::ReservedCall;

use crate::frames::{HEADER_BYTES, trailers};

/// What a call holds until it ends.
#[derive(Default)]
pub(super) struct CallResources {
    pub connection: Option<ReservedCall>,
    /// Is ready when the call must end.
    pub end: Option<BoxFuture<'static, Status>>,
}

impl CallResources {
    /// The empty body of a refusal holds nothing.
    pub fn with_body(self, inner: Body, tracked: OpenCall) -> Body {
        if inner.is_end_stream() {
            return inner;
        }
        Body::new(StreamBody { inner, tracked, running: self, missing_bytes: 0 })
    }
}

struct StreamBody {
    inner: Body,
    tracked: OpenCall,
    running: CallResources,
    /// The rest of a message in [pieces](crate::pieces), which is ready. The stream ends only between messages, because clients
    /// take trailers within one for an internal error, and do not retry.
    missing_bytes: usize,
}

/// The bytes that the last message in `frame` lacks, if the frame begins with the last `missing_bytes` of a message. No frame ends
/// within a header.
fn missing_after(mut missing_bytes: usize, mut frame: &[u8]) -> usize {
    while let Some(next) = frame.get(missing_bytes..)
        && let Some(([_, length @ ..], rest)) = next.split_first_chunk::<HEADER_BYTES>()
    {
        missing_bytes = u32::from_be_bytes(*length) as usize;
        frame = rest;
    }
    missing_bytes.saturating_sub(frame.len())
}

impl HttpBody for StreamBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { inner, tracked, running, missing_bytes } = &mut *self;
        if *missing_bytes == 0
            && let Some(Poll::Ready(status)) = running.end.as_mut().map(|end| end.poll_unpin(context))
        {
            running.end = None;
            *inner = Body::empty();
            return Poll::Ready(Some(trailers(&status)));
        }

        let polled = tracked.enter(|| {
            let frame = Pin::new(inner).poll_frame(context);
            set_stage(if frame.is_ready() { Stage::Send } else { Stage::Read });
            frame
        });
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            *missing_bytes = missing_after(*missing_bytes, data);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}
