//! The calls that ask for a promotion. A call that repeats a running promotion joins it, and begins no second one.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use understudy_api::error::{Reason, RpcError};
use understudy_backup::follow::recovery::Promotion;
use understudy_backup::replacement::{Promoted, ReplacementError};
use understudy_types::text::with_causes;

/// Calls that wait for a promotion. As many again may be queued.
const CALLS_MAX: usize = 16;
const PROMOTION: &str = "the promotion";

#[derive(Debug)]
struct Request {
    promotion: Promotion,
    deadline: Option<Instant>,
    answer: oneshot::Sender<Result<Promoted, RpcError>>,
}

impl Request {
    /// A caller whose deadline has passed has not given up: it was told that the promotion goes on.
    fn is_cancelled(&self) -> bool {
        self.answer.is_closed() && self.deadline.is_none_or(|deadline| Instant::now() < deadline)
    }
}

/// Asks a [standby of an archive](super::RestoredNode) or a spare to promote the data. Clones ask the same task.
#[derive(Debug, Clone)]
pub struct Promoter(mpsc::Sender<Request>);

impl Promoter {
    pub(crate) fn new() -> (Self, Callers) {
        let (requests, queue) = mpsc::channel(CALLS_MAX);
        (Self(requests), Callers { queue, waiting: Vec::new(), unheard: None })
    }

    /// Returns when the data belongs to the new cluster. The server then starts again, as its first member. The promotion
    /// continues if the caller stops waiting at its `deadline`, or after the claim.
    pub async fn promote(&self, promotion: Promotion, deadline: Option<Instant>) -> Result<Promoted, RpcError> {
        let ended = || RpcError::not_ready(PROMOTION, "the server is stopping or starting again");
        let (answer, promoted) = oneshot::channel();
        self.0.send(Request { promotion, deadline, answer }).await.map_err(|_| ended())?;
        promoted.await.map_err(|_| ended())?
    }
}

/// The other end of a [`Promoter`].
pub(crate) struct Callers {
    queue: mpsc::Receiver<Request>,
    /// The first one has begun the running promotion.
    waiting: Vec<Request>,
    /// An operator has lifted the fence between two calls. The next one learns that, instead of fencing again.
    unheard: Option<(Promotion, RpcError)>,
}

impl Callers {
    /// The promotion to begin, if one is asked for within `time_limit`.
    pub(crate) async fn next(&mut self, time_limit: Duration) -> Option<Promotion> {
        if self.waiting.is_empty() {
            self.waiting.push(timeout(time_limit, self.queue.recv()).await.ok()??);
        }
        let promotion = self.waiting[0].promotion;
        match self.unheard.take() {
            Some((lifted, refusal)) if lifted == promotion => {
                self.tell_lifted(promotion, refusal);
                None
            }
            Some(_) | None => Some(promotion),
        }
    }

    /// Ends the running promotion if its caller has given up, and returns whether it did.
    pub(crate) fn end_if_cancelled(&mut self) -> bool {
        let is_cancelled = self.waiting.first().is_some_and(Request::is_cancelled);
        if is_cancelled {
            self.waiting.retain(|request| !request.is_cancelled());
        }
        is_cancelled
    }

    pub(crate) fn refuse(&mut self, promotion: Promotion, error: &ReplacementError) {
        let why = with_causes(error);
        let after_claim = RpcError::new(Reason::Refused, format!("{PROMOTION} has failed: {why}"));
        match error {
            ReplacementError::Cancelled => {}
            ReplacementError::Lifted { .. } => self.tell_lifted(promotion, after_claim),
            ReplacementError::StaysFenced { .. } => _ = self.tell(promotion, &after_claim),
            ReplacementError::CopyReplaces | ReplacementError::Refused(_) | ReplacementError::Data(_) => {
                self.tell(promotion, &RpcError::refused(PROMOTION, &why));
            }
        }
    }

    fn tell_lifted(&mut self, promotion: Promotion, refusal: RpcError) {
        if !self.tell(promotion, &refusal) {
            self.unheard = Some((promotion, refusal));
        }
    }

    /// Answers all calls for `promotion`, and returns whether any caller was still waiting.
    fn tell(&mut self, promotion: Promotion, refusal: &RpcError) -> bool {
        self.waiting.retain(|request| !request.answer.is_closed());
        while self.waiting.len() < CALLS_MAX
            && let Ok(request) = self.queue.try_recv()
        {
            if !request.answer.is_closed() {
                self.waiting.push(request);
            }
        }

        let mut is_heard = false;
        for request in self.waiting.extract_if(.., |request| request.promotion == promotion) {
            is_heard |= request.answer.send(Err(refusal.clone())).is_ok();
        }
        if !is_heard {
            tracing::warn!(%refusal, "a promotion has failed after its caller stopped waiting");
        }
        is_heard
    }

    /// The calls that the running promotion fulfils. One with another intent is told to ask again, because a drill has fenced
    /// nobody, and a replacement is no drill.
    fn into_fulfilled(mut self) -> Vec<Request> {
        let made_as = self.waiting.first().and_then(|request| request.promotion.intent);
        self.queue.close();
        while let Ok(request) = self.queue.try_recv() {
            self.waiting.push(request);
        }
        self.waiting.retain(|request| request.promotion.intent.is_none() || request.promotion.intent == made_as);
        self.waiting
    }

    pub(crate) fn succeed(self, promoted: &Promoted) {
        for request in self.into_fulfilled() {
            if request.answer.send(Ok(promoted.clone())).is_err() {
                tracing::debug!("a client did not wait for the promotion");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use understudy_rules::replacement::Intent;
    use understudy_types::SystemId;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    async fn call(promoter: &Promoter, has_deadline: bool) -> Option<RpcError> {
        let deadline = has_deadline.then(|| Instant::now() + TIMEOUT);
        timeout(TIMEOUT, promoter.promote(Promotion::default(), deadline)).await.ok()?.err()
    }

    #[tokio::test(start_paused = true)]
    async fn a_deadline_does_not_cancel_a_promotion() {
        for has_deadline in [false, true] {
            let (promoter, mut callers) = Promoter::new();
            call(&promoter, has_deadline).await;
            assert!(callers.next(TIMEOUT).await.is_some());
            assert_eq!(callers.end_if_cancelled(), !has_deadline);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_drill_is_no_success_for_a_call_that_wants_to_replace() {
        let (promoter, mut callers) = Promoter::new();
        for intent in [Some(Intent::Copy), Some(Intent::Replace), None, Some(Intent::Copy)] {
            let promotion = Promotion { intent, ..Promotion::default() };
            assert!(timeout(TIMEOUT, promoter.promote(promotion, None)).await.is_err());
        }
        assert!(callers.next(TIMEOUT).await.is_some());

        let fulfilled = Vec::from_iter(callers.into_fulfilled().iter().map(|request| request.promotion.intent));
        assert_eq!(fulfilled, [Some(Intent::Copy), None, Some(Intent::Copy)]);
    }

    #[tokio::test(start_paused = true)]
    async fn no_repeated_call_fences_again_until_a_caller_has_learned_of_the_lifted_fence() {
        let (promoter, mut callers) = Promoter::new();
        for _ in 0..CALLS_MAX * 2 {
            call(&promoter, true).await;
        }
        let running = callers.next(TIMEOUT).await.unwrap();
        callers.refuse(running, &ReplacementError::Lifted { old: SystemId::new(1) });
        assert_eq!(callers.next(TIMEOUT).await, None);

        let (answer, next) = tokio::join!(call(&promoter, true), callers.next(TIMEOUT));
        assert!(answer.unwrap().message.contains("lifted the fence"));
        assert_eq!(next, None);

        call(&promoter, true).await;
        assert_eq!(callers.next(TIMEOUT).await, Some(running));
    }
}
