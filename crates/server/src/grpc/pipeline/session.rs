//! The task of one stream.
//!
//! A stream ends only when every call that has begun is answered. So its status also tells the client that the other
//! calls were not carried out.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::task::coop::unconstrained;
use tonic::{Code, Status, Streaming};
use understudy_api::error::{Reason, RpcError};
use understudy_types::limits::{PIPELINE_CALLS_MAX, PIPELINE_MESSAGE_BYTES_MAX, at_most};

use super::dispatch::Dispatcher;
use super::outbox::Outbox;
use super::{CallerCheck, wire};

/// The messages that are read before their calls begin.
const MESSAGES_AT_ONCE: usize = 16;

pub(super) async fn run(dispatcher: Dispatcher, check_caller: CallerCheck, messages: Streaming<wire::Message>) {
    let (stop, outbox) = (dispatcher.port.stop.child_token(), &dispatcher.outbox);
    let mut stopped = pin!(stop.cancelled());
    let mut inbox = Inbox { messages, end: None };
    let mut work = FuturesUnordered::new();
    // The latest one. The stream ends with it when no call is left.
    let mut refusal = None;
    poll_fn(|context| {
        let is_stopping = stopped.as_mut().poll(context).is_ready();
        if is_stopping {
            refusal = Some(RpcError::not_ready("the request", "it is stopping"));
        }
        let calls = inbox.poll_calls(context, outbox);
        if !calls.is_empty() {
            match refusal.take().filter(|_| is_stopping).map_or_else(&*check_caller, Err) {
                Ok(caller) => dispatcher.begin(calls, caller, &work),
                Err(error) => dispatcher.refuse(calls, refusal.insert(error)),
            }
        }
        // With Tokio's budget, most of a large group would be polled in vain, again and again. The limit of calls bounds
        // this work instead.
        while let Poll::Ready(Some(())) = unconstrained(work.next()).poll_unpin(context) {
            // The connection gets its turn, so that the client decodes this message while the next one is made.
            if outbox.has_filled_message() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        outbox.flush();
        if work.is_empty() && (refusal.is_some() || inbox.end.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    let end = inbox.end.unwrap_or_else(|| refusal.map_or(Ok(()), Err));
    outbox.end(&end.map_or_else(Status::from, |()| Status::ok("")));
}

struct Inbox {
    messages: Streaming<wire::Message>,
    /// Set when the client has sent its last message, or a bad one.
    end: Option<Result<(), RpcError>>,
}

impl Inbox {
    /// The calls that have arrived, as far as `outbox` has room. The task is woken when there may be more.
    fn poll_calls(&mut self, context: &mut Context<'_>, outbox: &Outbox) -> Vec<wire::Call> {
        let mut calls = Vec::new();
        for _ in 0..MESSAGES_AT_ONCE {
            if self.end.is_some() || outbox.poll_room(context).is_pending() {
                return calls;
            }
            let Poll::Ready(message) = self.messages.poll_next_unpin(context) else { return calls };
            match message.map(check) {
                Some(Ok(mut arrived)) => {
                    outbox.expect(arrived.len());
                    calls.append(&mut arrived);
                }
                Some(Err(error)) => self.end = Some(Err(error)),
                None => self.end = Some(Ok(())),
            }
        }
        context.waker().wake_by_ref();
        calls
    }
}

fn check(message: Result<wire::Message, Status>) -> Result<Vec<wire::Call>, RpcError> {
    let message = message.map_err(|status| {
        if status.code() != Code::OutOfRange {
            return RpcError::invalid_argument(format!("a message of the pipeline is malformed: {}", status.message()));
        }
        let why = format!("a message of the pipeline has more than {PIPELINE_MESSAGE_BYTES_MAX} bytes; split it");
        RpcError::new(Reason::LimitExceeded, why).with("limit", PIPELINE_MESSAGE_BYTES_MAX)
    })?;
    at_most("a message of the pipeline", message.calls.len(), PIPELINE_CALLS_MAX, "calls")?;
    Ok(message.calls)
}
