//! Limits the memory of answers that clients have not taken yet.
//!
//! HTTP/2 takes over each part of an answer at once, and holds it until a slow client has room for it. Therefore the
//! parts of answers to reads are counted until they are sent or dropped. If there is no room for a part, the answer ends
//! with `NODE_BUSY`, and the client repeats the read or the rest of the scan. No answer waits for room, so answers never
//! block each other.
//!
//! A connection holds at most as much as remains free. So a slow client gets at most half of the limit, and the others
//! continue to read.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use understudy_api::error::{RpcError, UnknownWhy};

use super::calls::Answer;
use crate::telemetry::instruments::Instruments;

/// Smaller parts are not counted. Each request needs about as much in any case.
const COUNTED_BYTES_MIN: usize = 8 << 10;

/// The parts of answers that are held for clients.
#[derive(Debug)]
pub(super) struct Answers {
    bytes_max: usize,
    held: Mutex<Held>,
    instruments: Arc<Instruments>,
}

#[derive(Debug, Default)]
struct Held {
    bytes: usize,
    /// By the address of the client; `None` if it is not known.
    by_connection: HashMap<Option<SocketAddr>, usize>,
}

impl Answers {
    pub(super) fn new(bytes_max: usize, instruments: Arc<Instruments>) -> Arc<Self> {
        Arc::new(Self { bytes_max, held: Mutex::default(), instruments })
    }

    /// Counts `bytes` until the result is dropped.
    pub(super) fn hold(self: &Arc<Self>, connection: Option<SocketAddr>, bytes: Bytes) -> Result<Bytes, RpcError> {
        let mut held = self.lock();
        let of_connection = held.by_connection.get(&connection).map_or(0, |bytes| *bytes) + bytes.len();
        if held.bytes + of_connection > self.bytes_max {
            self.instruments.answers_refused.increment();
            return Err(RpcError::node_busy("the read", self.bytes_max, "bytes of answers wait for their clients"));
        }
        held.bytes += bytes.len();
        held.by_connection.insert(connection, of_connection);
        drop(held);
        Ok(Bytes::from_owner(Part { bytes, connection, answers: Arc::clone(self) }))
    }

    #[cfg(test)]
    pub(super) fn held_bytes(&self) -> usize {
        self.lock().bytes
    }

    fn lock(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A counted part of an answer.
struct Part {
    bytes: Bytes,
    connection: Option<SocketAddr>,
    answers: Arc<Answers>,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        let mut held = self.answers.lock();
        held.bytes -= self.bytes.len();
        if let Some(of_connection) = held.by_connection.get_mut(&self.connection) {
            *of_connection -= self.bytes.len();
            if *of_connection == 0 {
                held.by_connection.remove(&self.connection);
            }
        }
    }
}

/// The body of an answer whose parts are counted.
pub(super) struct AnswerBody {
    pub(super) inner: Body,
    pub(super) connection: Option<SocketAddr>,
    pub(super) answers: Arc<Answers>,
    pub(super) counted_as: Answer,
}

impl HttpBody for AnswerBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let data = match ready!(Pin::new(&mut self.inner).poll_frame(context)) {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) if data.len() >= COUNTED_BYTES_MIN || self.counted_as == Answer::Watch => data,
                Ok(small) => return Poll::Ready(Some(Ok(Frame::data(small)))),
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            },
            end => return Poll::Ready(end),
        };
        Poll::Ready(Some(match self.answers.hold(self.connection, data) {
            Ok(data) => Ok(Frame::data(data)),
            Err(refusal) => {
                self.inner = Body::empty();
                let unknown = || RpcError::commit_outcome_unknown(None, UnknownWhy::Busy);
                let refusal = if self.counted_as == Answer::Txn { unknown() } else { refusal };
                let mut trailers = HeaderMap::new();
                Status::from(refusal).add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
