//! The calls of one stream, between their callers, the body of the request and the task that reads the answers.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::Stream;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use understudy_api::v1::{self, pipeline_answer};
use understudy_types::limits::{PIPELINE_CALLS_MAX, PIPELINE_MESSAGE_BYTES_MAX};

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Outcome {
    Answered(Option<pipeline_answer::Result>),
    NotCarriedOut,
    /// The call may have taken effect. The text says why it has no answer.
    Lost(String),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Opening,
    Open,
    Ended,
}

#[derive(Default)]
pub(super) struct Calls(Mutex<State>);

#[derive(Default)]
struct State {
    phase: Phase,
    /// Each with an upper bound of its encoded size.
    unsent: VecDeque<(v1::PipelineCall, usize)>,
    /// The index is the id of the call. An id is free again with its answer, even if the caller has given up earlier.
    callers: Vec<Option<oneshot::Sender<Outcome>>>,
    free_ids: Vec<usize>,
    /// Wakes [`Requests`].
    sender: Option<Waker>,
    /// The number of answers in the last message.
    last_answers: usize,
    /// The number of calls since [`Calls::close_if_fewer_than`].
    recent: usize,
}

impl State {
    fn take_caller(&mut self, id: u64) -> Option<oneshot::Sender<Outcome>> {
        let id = usize::try_from(id).ok()?;
        let caller = self.callers.get_mut(id)?.take()?;
        self.free_ids.push(id);
        Some(caller)
    }

    /// A call whose caller has given up during a stall must not be carried out long afterwards.
    fn drop_abandoned(&mut self) {
        let Self { unsent, callers, free_ids, .. } = self;
        unsent.retain(|(call, _)| {
            let id = call.id as usize;
            let is_abandoned = callers[id].take_if(|caller| caller.is_closed()).is_some();
            free_ids.extend(is_abandoned.then_some(id));
            !is_abandoned
        });
    }
}

impl Calls {
    pub(super) fn open(&self) {
        self.lock().phase = Phase::Open;
    }

    pub(super) fn has_ended(&self) -> bool {
        self.lock().phase == Phase::Ended
    }

    /// Gives the call an id, and queues it. `None` if the stream is not open, or full.
    pub(super) fn push(&self, call: v1::PipelineCall, bytes: usize) -> Option<oneshot::Receiver<Outcome>> {
        let (caller, outcome) = oneshot::channel();
        let mut state = self.lock();
        if state.phase != Phase::Open {
            return None;
        }
        if state.free_ids.is_empty() && state.callers.len() < PIPELINE_CALLS_MAX {
            let id = state.callers.len();
            state.callers.push(None);
            state.free_ids.push(id);
        }
        let id = state.free_ids.pop()?;
        state.callers[id] = Some(caller);
        state.unsent.push_back((v1::PipelineCall { id: id as u64, ..call }, bytes));
        state.recent += 1;
        let sender = state.sender.take();
        drop(state);
        sender.into_iter().for_each(Waker::wake);
        Some(outcome)
    }

    pub(super) fn deliver(&self, answers: Vec<v1::PipelineAnswer>) {
        let mut state = self.lock();
        state.last_answers = answers.len();
        let callers: Vec<_> = answers.iter().map(|answer| state.take_caller(answer.id)).collect();
        drop(state);
        for (caller, answer) in callers.into_iter().zip(answers) {
            if let Some(caller) = caller {
                // This fails if the caller has given up.
                caller.send(Outcome::Answered(answer.result)).ok();
            }
        }
    }

    /// Accepts no further calls if nobody waits, and fewer than `calls_min` were made since the last time.
    pub(super) fn close_if_fewer_than(&self, calls_min: usize) -> bool {
        let mut state = self.lock();
        let is_quiet = std::mem::take(&mut state.recent) < calls_min;
        if is_quiet && state.callers.iter().flatten().all(oneshot::Sender::is_closed) {
            state.phase = Phase::Ended;
        }
        state.phase == Phase::Ended
    }

    /// `outcome` is for the calls that were sent and have no answer.
    pub(super) fn end(&self, outcome: &Outcome) {
        let mut state = std::mem::replace(&mut *self.lock(), State { phase: Phase::Ended, ..State::default() });
        for (call, _) in std::mem::take(&mut state.unsent) {
            if let Some(caller) = state.take_caller(call.id) {
                caller.send(Outcome::NotCarriedOut).ok();
            }
        }
        for caller in state.callers.into_iter().flatten() {
            caller.send(outcome.clone()).ok();
        }
        state.sender.into_iter().for_each(Waker::wake);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// The messages to the node. Each one has the calls that were made since the previous one.
pub struct Requests {
    calls: Arc<Calls>,
    has_yielded: bool,
}

impl Requests {
    pub(super) fn new(calls: Arc<Calls>) -> Self {
        Self { calls, has_yielded: false }
    }
}

impl Stream for Requests {
    type Item = v1::PipelineRequest;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let mut state = this.calls.lock();
        if state.phase == Phase::Ended {
            return Poll::Ready(None);
        }
        state.drop_abandoned();
        if state.unsent.is_empty() {
            state.sender = Some(context.waker().clone());
            return Poll::Pending;
        }
        // The runtime runs this task right after the first caller that wakes it. Other callers that are ready go first, so
        // that their calls share the message. A lone caller does not pay for that.
        let has_company = state.last_answers > 1 || state.callers.len() - state.free_ids.len() > 1;
        this.has_yielded = has_company && !this.has_yielded;
        if this.has_yielded {
            drop(state);
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let mut total = 0;
        let fitting = state.unsent.iter().take_while(|(_, bytes)| {
            total += bytes;
            total <= PIPELINE_MESSAGE_BYTES_MAX
        });
        let count = fitting.count();
        Poll::Ready(Some(v1::PipelineRequest { calls: state.unsent.drain(..count).map(|(call, _)| call).collect() }))
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;

    fn open() -> (Arc<Calls>, Requests) {
        let calls = Arc::new(Calls::default());
        assert!(calls.push(v1::PipelineCall::default(), 1).is_none(), "no call waits for the opening");
        calls.open();
        (Arc::clone(&calls), Requests::new(calls))
    }

    fn push(calls: &Calls, bytes: usize) -> oneshot::Receiver<Outcome> {
        calls.push(v1::PipelineCall::default(), bytes).expect("room for a call")
    }

    #[tokio::test]
    async fn only_a_call_that_was_sent_can_be_lost() {
        let (calls, mut requests) = open();
        let [answered, sent, unsent] = [(); 3].map(|()| push(&calls, PIPELINE_MESSAGE_BYTES_MAX / 2));
        let message = requests.next().await.expect("a message");
        assert_eq!(message.calls.len(), 2);
        calls.deliver(vec![v1::PipelineAnswer { id: message.calls[0].id, result: None }]);
        let lost = Outcome::Lost("broken".to_owned());
        calls.end(&lost);
        let outcomes = [answered.await, sent.await, unsent.await].map(|outcome| outcome.expect("an outcome"));
        assert_eq!(outcomes, [Outcome::Answered(None), lost, Outcome::NotCarriedOut]);
        assert!(requests.next().await.is_none());
    }

    #[test]
    fn an_abandoned_call_keeps_its_id_until_it_is_answered() {
        let (calls, _requests) = open();
        (0..PIPELINE_CALLS_MAX).for_each(|_| drop(push(&calls, 1)));
        assert!(calls.push(v1::PipelineCall::default(), 1).is_none());
        calls.deliver([7, 7, u64::MAX].map(|id| v1::PipelineAnswer { id, result: None }).into());
        let _waiting = push(&calls, 1);
        assert!(calls.push(v1::PipelineCall::default(), 1).is_none());
    }

    #[tokio::test]
    async fn an_abandoned_call_is_not_sent() {
        let (calls, mut requests) = open();
        drop(push(&calls, 1));
        let _waiting = push(&calls, 1);
        assert_eq!(requests.next().await.expect("a message").calls.iter().map(|call| call.id).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn a_quiet_stream_closes_when_nobody_waits() {
        let (calls, _requests) = open();
        drop([push(&calls, 1), push(&calls, 1)]);
        assert!(!calls.close_if_fewer_than(2));
        let waiting = push(&calls, 1);
        assert!(!calls.close_if_fewer_than(2));
        drop(waiting);
        assert!(calls.close_if_fewer_than(2));
        assert!(calls.push(v1::PipelineCall::default(), 1).is_none());
    }
}
