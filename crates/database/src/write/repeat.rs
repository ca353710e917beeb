//! Waits for the outcome of a write, and repeats the write while a prepared transaction locks its keys (INV-WAIT).
//!
//! The engine refuses such a write instead of waiting, so that a lock does not hold up other writes. The wait happens
//! here, on the primary and in the task of the caller, and each further attempt joins the write queue anew.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use understudy_api::error::RpcError;
use understudy_engine::{CommitError, Refusal};
use understudy_rules::access::Caller;
use understudy_types::Backoff;

use super::{AdmittedWrite, FinalAttempt};
use crate::Database;
use crate::access::writes::operation_of;
use crate::activity::{Stage, stage};

/// The shortest pauses between attempts. A pause also lasts until some lock has been released.
const BACKOFF: Backoff = Backoff::from_millis(1, 128);
/// The time before the deadline in which no further attempt begins, so that the client learns why its write has waited.
const DEADLINE_MARGIN: Duration = Duration::from_millis(250);

impl Database {
    /// Waits for the attempt that is submitted, and makes further attempts while they can help. Returns the outcome of
    /// the last one.
    pub(crate) async fn last_attempt(
        &self,
        caller: &Caller,
        admitted: &mut AdmittedWrite,
        deadline: Instant,
    ) -> FinalAttempt {
        let mut backoff = BACKOFF;
        loop {
            let ticket = admitted.ticket.take().expect("an attempt is submitted");
            let queue_handle = ticket.queue_handle();
            let result = tokio::select! {
                biased;
                result = ticket.outcome(deadline) => result,
                // The caller's rights have changed, and the write was withdrawn from the queue. It is submitted with
                // the new rights if they still allow it.
                rights = self.watch_rights(caller, admitted, queue_handle) => {
                    rights?;
                    self.submit_again(caller, admitted)?;
                    continue;
                }
            };
            let error = match result {
                Ok(outcome) => return Ok(Ok(outcome)),
                Err(error) => error,
            };

            let pause = backoff.next_pause();
            let may_repeat = Box::pin(self.wait_to_repeat(admitted, &error, pause, deadline)).await;
            if !may_repeat {
                return Ok(Err(error));
            }

            self.submit_again(caller, admitted)?;
        }
    }

    /// Submits a further attempt of a write. The caller's rights are checked again (INV-RIGHTS), but the attempt does
    /// not count against the caller's limits.
    pub(crate) fn submit_again(&self, caller: &Caller, admitted: &mut AdmittedWrite) -> Result<(), RpcError> {
        let operation = operation_of(&admitted.write.action);
        let (engine, timeline) = self.reads.primary(operation)?;
        let (author, _) = self.guard.authorize_write(&self.view(), caller, &admitted.write.action)?;
        self.view().check_not_cut_off(operation)?;

        admitted.write.author = author;
        admitted.timeline = timeline;

        // Subscribe before the attempt, so that no release is missed.
        admitted.locks_released = Some(engine.locks_released());
        admitted.ticket = engine.submit([admitted.write.clone()]).pop();
        Ok(())
    }

    /// Waits until a write that has met a lock may be repeated: `pause` has passed, and some lock has been released.
    /// Returns false if `error` is final, or if no time is left for an attempt.
    async fn wait_to_repeat(
        &self,
        admitted: &mut AdmittedWrite,
        error: &CommitError,
        pause: Duration,
        deadline: Instant,
    ) -> bool {
        let Some(released) = &mut admitted.locks_released else { return false };
        let _stage = stage(Stage::Lock);
        if !matches!(error, CommitError::Refused(Refusal::Locked { .. })) {
            return false;
        }

        let pause_and_release = async { tokio::join!(sleep(pause), released.changed()) };
        ends_in_time(pause_and_release, deadline).await
    }
}

/// Runs `wait` until [`DEADLINE_MARGIN`] before the deadline at the latest. Returns whether `wait` has ended by then.
pub(super) async fn ends_in_time(wait: impl Future, deadline: Instant) -> bool {
    let left = deadline.saturating_duration_since(Instant::now()).saturating_sub(DEADLINE_MARGIN);
    if left.is_zero() {
        return false;
    }
    timeout(left, wait).await.is_ok()
}
