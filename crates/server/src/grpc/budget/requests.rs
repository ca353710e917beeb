//! Follows the body of a request as it arrives, and reserves memory for its message before the decoder allocates it.

use std::pin::Pin;
use std::sync::{Arc, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::FutureExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::body::Body;
use understudy_api::error::RpcError;
use understudy_types::limits;

use super::fields::{FIELD_BYTES, Fields};
use super::{
    ARRIVAL_BYTES_PER_SECOND, Budget, HEADER_BYTES, Kind, REQUEST_BYTES, Reservation, Reservations, SMALL_BYTES_MAX,
};

/// The position within the body of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// In the header of the message.
    Header {
        seen: usize,
        length: usize,
    },
    Message {
        missing: usize,
    },
    /// After the message. No more data may follow.
    Done,
}

#[derive(Debug)]
pub(super) struct Counted {
    pub budget: Arc<Budget>,
    pub kind: Kind,
    /// `None` for requests without repeated fields.
    pub fields: Option<Fields>,
    pub held: Reservations,
    pub message_bytes_max: usize,
    pub too_large: Option<fn() -> Status>,
    pub progress: Progress,
    /// The time by which the message must have arrived.
    pub until: Instant,
    /// Created only if the body has to be awaited, because almost every body has already arrived.
    pub waiting: Option<Pin<Box<Sleep>>>,
}

impl Counted {
    /// Processes the next bytes of the body, before the decoder gets them.
    pub(super) fn inspect(&mut self, mut bytes: &[u8]) -> Result<(), Status> {
        while !bytes.is_empty() {
            match &mut self.progress {
                Progress::Header { seen, length } => {
                    let byte = usize::from(bytes[0]);
                    bytes.advance(1);
                    // The first byte is the compression flag.
                    *length = if *seen == 0 { 0 } else { (*length << 8) | byte };
                    *seen += 1;
                    if *seen == HEADER_BYTES {
                        let length = *length;
                        self.reserve_message(length)?;
                    }
                }
                Progress::Message { missing } => {
                    let here = bytes.len().min(*missing);
                    if let Some(fields) = &mut self.fields {
                        fields.inspect(&bytes[..here]);
                    }
                    bytes.advance(here);
                    *missing -= here;
                    if *missing == 0 {
                        self.progress = Progress::Done;
                        self.reserve_fields()?;
                    }
                }
                Progress::Done => {
                    return Err(RpcError::invalid_argument("the request has more than one message; send one").into());
                }
            }
        }
        Ok(())
    }

    fn reserve_message(&mut self, length: usize) -> Result<(), Status> {
        if length <= self.message_bytes_max {
            let reserved = self.budget.reserve_bytes(self.kind, length)?;
            self.hold(reserved);
            let slow = Duration::from_secs((length / ARRIVAL_BYTES_PER_SECOND) as u64);
            self.until += slow;
            self.waiting = None;
        } else if let Some(too_large) = self.too_large {
            return Err(too_large());
        }
        self.progress = if length == 0 { Progress::Done } else { Progress::Message { missing: length } };
        Ok(())
    }

    /// Reserves the memory of the decoded fields, if they are many.
    fn reserve_fields(&mut self) -> Result<(), Status> {
        self.fields.as_ref().map_or(Ok(()), Fields::check).map_err(RpcError::from)?;
        let count = self.fields.as_ref().map_or(0, |fields| fields.count);
        // A large message shares the limit with its own fields. Beyond it, a retry could never succeed.
        let held = self.held.lock().unwrap_or_else(PoisonError::into_inner).last().map(|message| message.amount);
        let message_bytes = held.filter(|bytes| *bytes > SMALL_BYTES_MAX).unwrap_or(0);
        let (bytes, max) = (count * FIELD_BYTES, self.budget.large.max - message_bytes);
        if bytes > max {
            let mut refusal = RpcError::limit_exceeded("the request", count, max / FIELD_BYTES, "fields");
            if self.budget.large.max < limits::LARGE_REQUESTS_BYTES_MAX {
                refusal.message += "; the limit grows with the server setting memory";
            }
            return Err(refusal.into());
        }
        if bytes > REQUEST_BYTES {
            let reserved = self.budget.reserve_bytes(self.kind, bytes)?;
            self.hold(reserved);
        }
        Ok(())
    }

    fn hold(&self, reserved: Reservation) {
        self.held.lock().unwrap_or_else(PoisonError::into_inner).push(reserved);
    }
}

pub(super) struct CountedBody {
    pub inner: Body,
    pub counted: Counted,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let frame = match Pin::new(&mut this.inner).poll_frame(context) {
            Poll::Pending => {
                let until = this.counted.until;
                let waiting = this.counted.waiting.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(until)));
                ready!(waiting.poll_unpin(context));
                let late = "the request did not arrive in time; nothing was done";
                return Poll::Ready(Some(Err(Status::deadline_exceeded(late))));
            }
            Poll::Ready(frame) => frame,
        };
        Poll::Ready(match frame {
            Some(Ok(frame)) => match frame.data_ref().map_or(Ok(()), |data| this.counted.inspect(data)) {
                Ok(()) => Some(Ok(frame)),
                Err(refusal) => Some(Err(refusal)),
            },
            other => other,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
