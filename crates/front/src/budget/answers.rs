//! Counts the messages of answers until their clients have taken them.
//!
//! HTTP/2 takes over each message at once, and holds it until a slow client has room for it. Most large messages have waited
//! for their [memory](understudy_database::memory) before they were read. The others ask for it here, where a stream waits.
//! A single answer is refused instead, because any number of them could wait with their messages in memory.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::Extensions;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use understudy_api::error::{RpcError, UnknownWhy};
use understudy_database::memory::{Account, COUNTED_BYTES_MIN, Connection, Grant, MemoryReservation};
use understudy_net::listen::{ConnectionInfo, Outflow};
use understudy_telemetry::instruments::Instruments;

use super::{Budget, remote_address};
use crate::frames::trailers;
use crate::methods::Answer;
use crate::pieces::Pieces;

struct Client {
    outflow: Outflow,
    instruments: Arc<Instruments>,
}

impl Connection for Client {
    fn sent_bytes(&self) -> u64 {
        self.outflow.sent_bytes()
    }

    fn close(&self) {
        if self.outflow.close() {
            self.instruments.answers_refused.increment();
        }
    }
}

impl Budget {
    /// The account of the connection on which a request has arrived.
    pub fn account(&self, extensions: &Extensions) -> Account {
        let client = extensions.get::<ConnectionInfo>().map(|connection| -> Arc<dyn Connection> {
            Arc::new(Client { outflow: connection.outflow(), instruments: Arc::clone(&self.instruments) })
        });
        self.answers.account(remote_address(extensions), client)
    }

    /// For a single answer that has reserved nothing.
    pub fn hold_answer(&self, account: &Account, bytes: usize) -> Result<Grant, RpcError> {
        account.try_hold(bytes).inspect_err(|_| self.instruments.answers_refused.increment())
    }
}

/// How the answer of one call is counted.
pub(super) struct AnswerAccounting {
    pub budget: Arc<Budget>,
    pub account: Account,
    pub reservation: MemoryReservation,
    pub answer: Answer,
    /// [`send`], or [`attach`] if the message goes to the JSON gateway first.
    pub pass_on: fn(Grant, Pieces) -> Pieces,
}

pub(super) fn send(grant: Grant, message: Pieces) -> Pieces {
    Pieces { last: grant.send_after(message.leading_bytes(), message.last), leading: message.leading }
}

pub(super) fn attach(grant: Grant, message: Pieces) -> Pieces {
    grant.attach(message.joined()).into()
}

pub(super) struct AnswerBody {
    inner: Body,
    counting: AnswerAccounting,
    waiting: Option<BoxFuture<'static, Pieces>>,
    /// The rest of a message that is counted.
    unsent: VecDeque<Bytes>,
}

impl AnswerBody {
    pub(super) fn new(inner: Body, counting: AnswerAccounting) -> Self {
        Self { inner, counting, waiting: None, unsent: VecDeque::new() }
    }

    /// Returns the first piece.
    fn begin(&mut self, Pieces { leading, last }: Pieces) -> Frame<Bytes> {
        self.unsent = leading.into();
        let Some(first) = self.unsent.pop_front() else { return Frame::data(last) };
        self.unsent.push_back(last);
        Frame::data(first)
    }

    /// Returns `None` if the message has begun to wait.
    fn count(&mut self, last: Bytes) -> Result<Option<Pieces>, RpcError> {
        let AnswerAccounting { ref budget, ref account, ref reservation, answer, pass_on } = self.counting;
        let message = Pieces { leading: reservation.take_pieces(), last };
        let bytes = message.bytes();
        let grant = match (reservation.take(), answer) {
            (Some(grant), _) => grant,
            (None, Answer::Stream) => {
                let Ok(grant) = account.try_hold(bytes) else {
                    self.waiting = Some(account.clone().hold(bytes).map(move |grant| pass_on(grant, message)).boxed());
                    return Ok(None);
                };
                grant
            }
            (None, _) if bytes < COUNTED_BYTES_MIN => return Ok(Some(message)),
            (None, Answer::Small | Answer::Read) => budget.hold_answer(account, bytes)?,
            (None, Answer::Txn) => {
                let unknown = |_| RpcError::commit_outcome_unknown(None, UnknownWhy::Busy);
                budget.hold_answer(account, bytes).map_err(unknown)?
            }
        };
        Ok(Some(pass_on(grant, message)))
    }
}

impl HttpBody for AnswerBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(piece) = self.unsent.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }

        loop {
            if let Some(waiting) = &mut self.waiting {
                let message = ready!(waiting.poll_unpin(context));
                self.waiting = None;
                return Poll::Ready(Some(Ok(self.begin(message))));
            }

            let message = match ready!(Pin::new(&mut self.inner).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(message) => message,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            };

            match self.count(message) {
                Ok(Some(message)) => return Poll::Ready(Some(Ok(self.begin(message)))),
                Ok(None) => {}
                Err(refusal) => {
                    self.inner = Body::empty();
                    return Poll::Ready(Some(trailers(&refusal.into())));
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.waiting.is_none() && self.unsent.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
