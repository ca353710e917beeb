//! The answers of one stream on their way to the client.
//!
//! A call counts against the limit of its stream until the connection has taken its answer, and the bytes of answers count
//! against the budget of the node. So a client that does not read holds up only its own stream. Large reads have waited for
//! their memory. If the budget has no room for another message, its results are replaced by the refusals of unary calls, and
//! what remains is small.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::task::AtomicWaker;
use http::HeaderMap;
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::{Code, Status};
use understudy_api::error::{RpcError, UnknownWhy};
use understudy_api::v1::{self, pipeline_answer::Result as Answer};
use understudy_database::memory::{Account, Grant, MemoryReservation};
use understudy_front::budget::{Budget, RequestReservation};
use understudy_front::pieces::Pieces;
use understudy_telemetry::calls::CallSpan;
use understudy_telemetry::instruments::Instruments;
use understudy_types::limits::PIPELINE_CALLS_MAX;

/// Only a single answer makes a longer message.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// The key and the length of an answer in its message.
const FRAMING_BYTES_MAX: usize = 6;
/// Replacing a result that is shorter than a refusal would save nothing.
const REFUSAL_BYTES: usize = 256;

type Frames = mpsc::UnboundedReceiver<Result<Frame<Bytes>, Status>>;

/// A call that has no answer yet.
pub(super) struct Ticket {
    pub id: u64,
    /// Of the unary call.
    pub path: &'static str,
    pub _reserved: Option<RequestReservation>,
    pub reservation: MemoryReservation,
    pub span: CallSpan,
}

pub(super) struct Outbox {
    budget: Arc<Budget>,
    account: Account,
    /// `None` if the calls are not counted in the metrics.
    instruments: Option<Arc<Instruments>>,
    next: Mutex<Next>,
    unsent: Arc<Unsent>,
    /// The limit of calls bounds it.
    frames: mpsc::UnboundedSender<Result<Frame<Bytes>, Status>>,
}

/// The answers that are collected for the next message.
#[derive(Default)]
struct Next {
    answers: Vec<v1::PipelineAnswer>,
    bytes: usize,
    /// That of one answer, which then stands for the whole message.
    grant: Option<Grant>,
    follows_full_message: bool,
}

/// The calls whose answers the connection has not taken yet.
struct Unsent {
    calls: AtomicUsize,
    session: AtomicWaker,
    /// A stream counts as open while any of its answers is in memory.
    _pipeline: RequestReservation,
}

/// An encoded message.
struct Encoded {
    bytes: Bytes,
    calls: usize,
    unsent: Arc<Unsent>,
}

impl AsRef<[u8]> for Encoded {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Encoded {
    fn drop(&mut self) {
        self.unsent.calls.fetch_sub(self.calls, Ordering::AcqRel);
        self.unsent.session.wake();
    }
}

impl Outbox {
    pub fn new(
        budget: Arc<Budget>,
        account: Account,
        instruments: Option<Arc<Instruments>>,
        pipeline: RequestReservation,
    ) -> (Self, Frames) {
        let (frames, receiver) = mpsc::unbounded_channel();
        let unsent = Arc::new(Unsent { calls: AtomicUsize::new(0), session: AtomicWaker::new(), _pipeline: pipeline });
        (Self { budget, account, instruments, next: Mutex::default(), unsent, frames }, receiver)
    }

    /// Ready if the stream may read another message.
    pub fn poll_room(&self, context: &mut Context<'_>) -> Poll<()> {
        let has_room = || self.unsent.calls.load(Ordering::Acquire) < PIPELINE_CALLS_MAX;
        if !has_room() {
            self.unsent.session.register(context.waker());
            if !has_room() {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }

    pub fn reservation(&self, deadline: Instant) -> MemoryReservation {
        MemoryReservation::new(self.account.clone(), Some(deadline))
    }

    /// Counts calls that have arrived. Each must get one [`Self::answer`].
    pub fn expect(&self, calls: usize) {
        self.unsent.calls.fetch_add(calls, Ordering::AcqRel);
    }

    pub fn answer(&self, mut ticket: Ticket, result: Result<Answer, Status>) {
        let code = result.as_ref().map_or_else(Status::code, |_| Code::Ok);
        ticket.span.end(code);
        if let Some(instruments) = &self.instruments {
            instruments.requests.record(ticket.path.trim_start_matches('/'), code.into());
        }
        let answer = v1::PipelineAnswer { id: ticket.id, result: Some(result.unwrap_or_else(failed)) };
        let bytes = answer.encoded_len() + FRAMING_BYTES_MAX;
        let mut next = self.next.lock();
        if next.bytes + bytes > MESSAGE_BYTES_MAX {
            self.send(&mut next);
            next.follows_full_message = true;
        }
        next.answers.push(answer);
        next.bytes += bytes;
        if let Some(grant) = ticket.reservation.take() {
            next.grant = Some(grant);
        }
    }

    /// Whether a message has become full since the last call or flush.
    pub fn has_filled_message(&self) -> bool {
        std::mem::take(&mut self.next.lock().follows_full_message)
    }

    pub fn flush(&self) {
        self.send(&mut self.next.lock());
    }

    pub fn end(&self, status: &Status) {
        let mut trailers = HeaderMap::new();
        self.push(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)));
    }

    fn send(&self, next: &mut Next) {
        let Next { answers, bytes, grant, .. } = std::mem::take(next);
        if answers.is_empty() {
            return;
        }
        let (calls, mut message) = (answers.len(), v1::PipelineResponse { answers });
        let (leading, bytes) = match grant.map_or_else(|| self.budget.hold_answer(&self.account, bytes), Ok) {
            Ok(grant) => {
                let has_txn = message.answers.iter().any(|answer| matches!(answer.result, Some(Answer::Txn(_))));
                let pieces = Pieces::framed(&message);
                let pieces = if has_txn { pieces.joined().into() } else { pieces };
                let last = grant.send_after(pieces.leading_bytes(), pieces.last);
                (pieces.leading, last)
            }
            Err(refusal) => {
                message.answers.iter_mut().for_each(|answer| shorten(answer, &refusal));
                (Vec::new(), Pieces::framed(&message).joined())
            }
        };
        leading.into_iter().for_each(|piece| self.push(Ok(Frame::data(piece))));
        self.push(Ok(Frame::data(Bytes::from_owner(Encoded { bytes, calls, unsent: Arc::clone(&self.unsent) }))));
    }

    fn push(&self, frame: Result<Frame<Bytes>, Status>) {
        // This fails if the client has gone, which also ends the session.
        self.frames.send(frame).ok();
    }
}

fn failed(status: Status) -> Answer {
    Answer::Failed(status.into())
}

fn shorten(answer: &mut v1::PipelineAnswer, refusal: &RpcError) {
    let refusal = match &answer.result {
        _ if answer.encoded_len() <= REFUSAL_BYTES => return,
        Some(Answer::Get(_) | Answer::Scan(_)) => refusal.clone(),
        Some(Answer::Txn(_)) => RpcError::commit_outcome_unknown(None, UnknownWhy::Busy),
        Some(Answer::Commit(_) | Answer::Failed(_)) | None => return,
    };
    answer.result = Some(failed(refusal.into()));
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use understudy_front::budget::Limits;
    use understudy_front::frames::HEADER_BYTES;
    use understudy_rules::resources::memory::MemoryPlan;

    use super::*;

    fn outbox(answer_bytes: usize) -> (Outbox, Frames) {
        let budget = Budget::new(Limits { answer_bytes, ..Limits::for_clients(&MemoryPlan::new(0)) }, &Arc::default());
        let pipeline = budget.reserve_pipeline().unwrap();
        let account = budget.account(&http::Extensions::new());
        Outbox::new(budget, account, None, pipeline)
    }

    fn answer(outbox: &Outbox, result: Answer) {
        outbox.expect(1);
        outbox.answer(
            Ticket {
                id: 0,
                path: "",
                _reserved: None,
                reservation: MemoryReservation::default(),
                span: CallSpan::default(),
            },
            Ok(result),
        );
    }

    fn value(bytes: usize) -> Answer {
        Answer::Get(v1::GetResponse { value: Some(vec![0; bytes].into()), ..Default::default() })
    }

    /// For each answer in the next message, the reason of its failure, or "ok".
    fn reasons(frames: &mut Frames) -> Vec<String> {
        let mut piece = || frames.try_recv().unwrap().unwrap().into_data().unwrap();
        let mut frame = piece().to_vec();
        while frame.len() < HEADER_BYTES + u32::from_be_bytes(frame[1..HEADER_BYTES].try_into().unwrap()) as usize {
            frame.extend(piece());
        }
        let answers = v1::PipelineResponse::decode(&frame[HEADER_BYTES..]).unwrap().answers;
        let reason = |result| if let Some(Answer::Failed(failure)) = result { failure.reason } else { "ok".to_owned() };
        answers.into_iter().map(|answer| reason(answer.result)).collect()
    }

    #[test]
    fn a_client_that_does_not_read_holds_up_its_stream() {
        let (outbox, mut frames) = outbox(1 << 20);
        let mut context = Context::from_waker(Waker::noop());
        (0..PIPELINE_CALLS_MAX).for_each(|_| answer(&outbox, value(1)));
        outbox.flush();
        assert!(outbox.poll_room(&mut context).is_pending());
        assert_eq!(reasons(&mut frames).len(), PIPELINE_CALLS_MAX);
        assert!(outbox.poll_room(&mut context).is_ready());
    }

    #[test]
    fn a_full_message_is_sent_without_a_flush_and_reported_once() {
        let (outbox, mut frames) = outbox(1 << 20);
        let filled = [MESSAGE_BYTES_MAX / 2, MESSAGE_BYTES_MAX / 2, 1].map(|bytes| {
            answer(&outbox, value(bytes));
            outbox.has_filled_message()
        });
        assert_eq!(filled, [false, true, false]);
        assert_eq!(reasons(&mut frames), ["ok"]);
    }

    #[test]
    fn results_beyond_the_budget_are_refused_and_commits_are_still_answered() {
        let (outbox, mut frames) = outbox(MESSAGE_BYTES_MAX / 2);
        let txn = v1::TxnResponse { token: vec![0; 1_000].into(), ..Default::default() };
        let commit = Answer::Commit(v1::CommitResponse::default());
        for result in [value(MESSAGE_BYTES_MAX - 500), value(1_000), value(1), Answer::Txn(txn), commit] {
            answer(&outbox, result);
        }
        outbox.flush();
        assert_eq!(reasons(&mut frames), ["ok"]);
        assert_eq!(reasons(&mut frames), ["NODE_BUSY", "ok", "COMMIT_OUTCOME_UNKNOWN", "ok"]);
        answer(&outbox, value(1_000));
        outbox.flush();
        assert_eq!(reasons(&mut frames), ["ok"]);
    }
}
