//! Reserves the memory of a large answer from the primary before it arrives: its first five bytes announce its length.
//!
//! Without memory, the call is given up, and is repeated when there is some, like a read on this node. A stream that merely waited
//! would fill the connection that all reads share.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use http::{Request, Response};
use hyper::body::{Body as HttpBody, Frame};
use tonic::Status;
use tonic::body::Body;
use tower::Service;
use understudy_database::memory::{MemoryReservation, SMALL_BYTES_MAX};
use understudy_front::frames::HEADER_BYTES;
use understudy_net::MemberChannel;

pub enum Fetched<A> {
    Answer(A),
    /// The answer was dropped. The caller waits for so many bytes, and asks again.
    Needs(usize),
}

/// The channel of one call.
pub struct CountedChannel {
    channel: MemberChannel,
    counter: Counter,
}

#[derive(Clone)]
pub(super) struct Counter {
    memory: MemoryReservation,
    lacking: Arc<OnceLock<usize>>,
}

impl Counter {
    pub fn new(memory: MemoryReservation) -> Self {
        Self { memory, lacking: Arc::default() }
    }

    pub fn on(&self, channel: MemberChannel) -> CountedChannel {
        CountedChannel { channel, counter: self.clone() }
    }

    /// The length of the message for which the call was given up.
    pub fn lacking(&self) -> Option<usize> {
        self.lacking.get().copied()
    }

    fn admit(&self, bytes: usize) -> Result<(), Status> {
        if bytes <= SMALL_BYTES_MAX || self.memory.try_fit(bytes) {
            return Ok(());
        }
        self.lacking.set(bytes).ok();
        Err(Status::resource_exhausted("the answer has no memory"))
    }
}

impl Service<Request<Body>> for CountedChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let counter = self.counter.clone();
        let count = |inner| Body::new(CountedBody { inner, counter, lengths: Lengths::default() });
        self.channel.call(request).map_ok(|response| response.map(count)).boxed()
    }
}

struct CountedBody {
    inner: Body,
    counter: Counter,
    lengths: Lengths,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context)?);
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            let longest = self.lengths.longest_in(data);
            self.counter.admit(longest)?;
        }
        Poll::Ready(frame.map(Ok))
    }
}

/// Follows the headers in a stream of messages.
#[derive(Default)]
struct Lengths {
    header: [u8; HEADER_BYTES],
    header_bytes: usize,
    /// The bytes before the next header.
    rest: usize,
}

impl Lengths {
    /// The length of the longest message that the next bytes announce.
    fn longest_in(&mut self, mut data: &[u8]) -> usize {
        let mut longest = 0;
        loop {
            let skipped = self.rest.min(data.len());
            self.rest -= skipped;
            let Some((byte, after)) = data[skipped..].split_first() else { return longest };
            data = after;

            self.header[self.header_bytes] = *byte;
            self.header_bytes = (self.header_bytes + 1) % HEADER_BYTES;
            if self.header_bytes == 0 {
                let [_compression, length @ ..] = self.header;
                self.rest = u32::from_be_bytes(length) as usize;
                longest = longest.max(self.rest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_length_is_found_wherever_the_frames_end() {
        let message = |bytes: u32| [&[0], &bytes.to_be_bytes()[..], &vec![9; bytes as usize]].concat();
        let stream = [3, 0, 300].map(message).concat();
        for frame_bytes in 1..=stream.len() {
            let mut lengths = Lengths::default();
            let mut found: Vec<usize> = stream.chunks(frame_bytes).map(|frame| lengths.longest_in(frame)).collect();
            found.retain(|length| *length > 3);
            assert_eq!((found, lengths.rest, lengths.header_bytes), (vec![300], 0, 0));
        }
    }
}
