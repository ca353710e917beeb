//! Sends requests to the primary, wherever it is, and repeats them over a failover (docs/guide/any-node.md).
//!
//! ```text
//! request -> this node is the primary -> here
//!         -> another node is          -> Transport -> the database of that node, which never forwards it again
//!         -> there is none            -> wait
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | `route` | says where a request goes now |
//! | `transport` | the typed interface to another node, which the server implements |
//! | `attempts` | decides whether a failed attempt is repeated, and which error is true in the end |

mod attempts;
mod route;
mod transport;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use understudy_api::error::{Reason, RpcError};
use understudy_engine::{Action, PerWrite};
use understudy_member::trace;
use understudy_rules::access::Caller;
use understudy_types::{Backoff, Lsn, TimelineId, WatchExt};

use self::attempts::Attempts;
use self::route::Route;
pub use self::route::{Forwarding, Hop, Primary};
pub use self::transport::{Answer, Forwarder, Transport, lost};
use crate::Database;
use crate::activity::{Stage, stage};
use crate::write::{Grouping, WriteRequest, WriteResults};

/// The pauses after failed attempts. A pause ends early when the route changes.
const BACKOFF: Backoff = Backoff::from_millis(10, 250);
/// The bounds of the time that is left for an attempt before the deadline.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(10);
const ATTEMPT_TIME_MAX: Duration = Duration::from_millis(250);
const OPERATION: &str = "the request";

/// Who sends a request, and how far it may go.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    pub caller: &'a Caller,
    pub forwarding: Forwarding,
}

/// Where one attempt goes.
pub enum Target {
    Here,
    Primary(Primary),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// Counts as a waiting read, unless this node is the primary.
    Read,
    Write,
}

/// The results of one attempt for the parts that were open, or an error for all of them.
type Answers<T> = Result<PerWrite<Result<T, RpcError>>, RpcError>;

/// A part of a request that succeeds or fails alone.
struct Part<T> {
    attempts: Attempts,
    result: Option<Result<T, RpcError>>,
}

impl<T> Part<T> {
    fn new(attempts: Attempts) -> Self {
        Self { attempts, result: None }
    }

    fn into_result(self) -> Result<T, RpcError> {
        self.result.expect("every part is settled")
    }
}

impl Database {
    /// Whether such requests follow the primary now. If not, this node answers or refuses them at once.
    pub fn forwards(&self, forwarding: Forwarding) -> bool {
        self.forwarder.view.with(|view| forwarding.applies(view))
    }

    /// Like [`Self::forwards`], for a linearizable read. Fails on a standby that would otherwise answer a client which has asked
    /// for the primary itself.
    pub fn forwards_read(&self, forwarding: Forwarding) -> Result<bool, RpcError> {
        self.forwarder.view.with(|view| {
            if forwarding == Forwarding::Declined && view.forwards() && view.primary_of.is_none() {
                return Err(view.refusal("a linearizable read"));
            }
            Ok(forwarding.applies(view))
        })
    }

    pub(crate) fn transport(&self) -> &dyn Transport {
        &*self.forwarder.transport
    }

    /// Each write has its own attempts, and only those without a result are sent again.
    pub(crate) async fn forward_writes(
        &self,
        origin: Origin<'_>,
        requests: &[WriteRequest],
        grouping: Grouping,
        deadline: Instant,
    ) -> WriteResults {
        // There is nothing to send, but a stranger is still refused.
        if requests.is_empty() {
            return self.guard.admit_batch(&self.view(), origin.caller, requests).map(|_| PerWrite::new());
        }

        let visible = self.view().engine.as_ref().map_or(Lsn::INVALID, |engine| engine.visible().get().lsn);
        let mut requests = PerWrite::<WriteRequest>::from(requests);
        let mut parts = PerWrite::with_capacity(requests.len());
        for request in &mut requests {
            let may_take_effect_twice = matches!(request.action, Action::KeepAlive(_));
            let attempts = if may_take_effect_twice {
                Attempts::default()
            } else {
                Attempts::of_write(&mut request.request_id, visible)?
            };
            parts.push(Part::new(attempts));
        }

        let is_answered = &AtomicBool::new(false);
        let attempt = |target, open: PerWrite<usize>| {
            let open: PerWrite<WriteRequest> = open.into_iter().map(|index| requests[index].clone()).collect();
            async move {
                let answers = match target {
                    Target::Here => self.write_here(origin.caller, &open, grouping, deadline).await,
                    Target::Primary(primary) => {
                        self.transport().write(primary.hop(origin.caller, deadline), &open, grouping).await
                    }
                };
                is_answered.fetch_or(answers.is_ok(), Ordering::Relaxed);
                answers
            }
        };
        self.settle(origin.forwarding, RequestKind::Write, &mut parts[..], deadline, attempt).await;

        // Without an answer, all writes have the same error. An unknown outcome is still told for each, with its id.
        if grouping == Grouping::Batch
            && !is_answered.load(Ordering::Relaxed)
            && let Some(Part { result: Some(Err(error)), .. }) = parts.first()
            && (!error.reason.may_have_taken_effect() || error.has_newer_reason())
        {
            return Err(error.clone());
        }

        for part in &mut parts {
            // A client without a request id has sent the write only once.
            if let Some(Ok(written)) = &mut part.result {
                written.committed.already_done &= !part.attempts.has_own_id();
            }
        }
        Ok(parts.into_iter().map(Part::into_result).collect())
    }

    /// Runs a linearizable read. A standby tries it first, and asks the primary only for a position. The primary gets the whole
    /// read if the standby has no data, or is too far behind.
    pub async fn route_read<T, F: Future<Output = Result<T, RpcError>>>(
        &self,
        forwarding: Forwarding,
        deadline: Instant,
        attempt: impl Fn(Target) -> F,
    ) -> Result<T, RpcError> {
        if !self.forwards_read(forwarding)? {
            return attempt(Target::Here).await;
        }

        if matches!(self.forwarder.route(forwarding), Route::Primary(_)) {
            match attempt(Target::Here).await {
                Err(error) if Instant::now() < deadline && primary_may_answer(&error) => {}
                answer => return answer,
            }
        }
        Box::pin(self.at_primary(forwarding, RequestKind::Read, deadline, attempt)).await
    }

    /// Runs a request that may be carried out twice.
    pub async fn at_primary<T, F: Future<Output = Result<T, RpcError>>>(
        &self,
        forwarding: Forwarding,
        kind: RequestKind,
        deadline: Instant,
        attempt: impl Fn(Target) -> F,
    ) -> Result<T, RpcError> {
        let attempt = &attempt;
        let attempt = |target, _| async move { Ok(PerWrite::from_buf([attempt(target).await])) };

        let mut part = Part::new(Attempts::default());
        self.settle(forwarding, kind, std::slice::from_mut(&mut part), deadline, attempt).await;
        part.into_result()
    }

    /// Makes attempts until each part has its result, at the latest at the deadline. `attempt` gets the indexes of the open parts.
    async fn settle<T, F: Future<Output = Answers<T>>>(
        &self,
        forwarding: Forwarding,
        kind: RequestKind,
        parts: &mut [Part<T>],
        deadline: Instant,
        attempt: impl Fn(Target, PerWrite<usize>) -> F,
    ) {
        let _stage = stage(Stage::Forward);
        let forwarder = &*self.forwarder;
        let refusal = || self.view().refusal(OPERATION);
        let mut backoff = BACKOFF;
        let mut waiting = None;
        let mut stopped = pin!(forwarder.stopped());

        let no_route = loop {
            let route = forwarder.route(forwarding);
            if kind == RequestKind::Read && waiting.is_none() && !matches!(route, Route::Here(_)) {
                match self.waiting_read(OPERATION) {
                    Ok(permit) => waiting = Some(permit),
                    Err(error) => break Some(error),
                }
            }

            let open: PerWrite<usize> = (0..parts.len()).filter(|index| parts[*index].result.is_none()).collect();
            let began = Instant::now();
            match &route {
                Route::Off => break Some(refusal()),
                Route::None if self.view().is_fenced() => break self.view().check_fence(OPERATION).err(),
                Route::None => {}
                Route::Here(timeline) => record(attempt(Target::Here, open).await, *timeline, parts),
                Route::Primary(primary) => {
                    let _span = trace::step("forward");
                    let answers = Box::pin(attempt(Target::Primary(primary.clone()), open));
                    record(forwarder.exchange(primary, deadline, answers).await, primary.timeline(), parts);
                }
            }
            if parts.iter().all(|part| part.result.is_some()) {
                return;
            }
            // This node would not learn of the next primary, so the caller should go elsewhere.
            if let Err(cut_off) = self.view().check_not_cut_off(OPERATION) {
                break Some(cut_off);
            }

            let mut until = deadline;
            if route != Route::None {
                forwarder.transport.note_retry();
                until = next_attempt(Instant::now() + backoff.next_pause(), began.elapsed(), deadline);
            }
            tokio::select! {
                () = forwarder.wait_for_route(forwarding, |present| present != route) => {}
                () = sleep_until(until) => {}
                () = &mut stopped => break Some(RpcError::not_ready(OPERATION, "this node is stopping")),
            }
            if Instant::now() >= deadline {
                break (forwarder.route(forwarding) == Route::None).then(refusal);
            }
        };

        let is_late = Instant::now() >= deadline;
        for part in parts.iter_mut().filter(|part| part.result.is_none()) {
            part.result = Some(Err(part.attempts.give_up(is_late, no_route.clone())));
        }
    }
}

/// Returns `planned`, or the deadline if an attempt would hardly end before it. An attempt that is cut short has an unknown outcome,
/// which would replace the reason of the earlier ones.
fn next_attempt(planned: Instant, last_took: Duration, deadline: Instant) -> Instant {
    let needed = (2 * last_took).clamp(ATTEMPT_TIME_MIN, ATTEMPT_TIME_MAX);
    if planned + needed < deadline { planned } else { deadline }
}

/// Gives the open parts the answers of the primary of `timeline`. A part stays open if another attempt can help.
fn record<T>(answers: Answers<T>, timeline: TimelineId, parts: &mut [Part<T>]) {
    let missing = || Err(RpcError::internal("the primary did not answer each commit"));
    let mut answers = answers.map(IntoIterator::into_iter);

    for part in parts.iter_mut().filter(|part| part.result.is_none()) {
        let answer = match &mut answers {
            Ok(answers) => answers.next().unwrap_or_else(missing),
            Err(error) => Err(error.clone()),
        };
        part.result = match answer {
            Ok(answer) => Some(Ok(answer)),
            Err(error) => part.attempts.failed(error, timeline).map(Err),
        };
    }
}

fn no_answer() -> RpcError {
    RpcError::new(Reason::NoPrimary, "the primary has not answered this node in time; try again, or ask another node")
}

/// Whether a linearizable read has failed because of the state of this standby.
fn primary_may_answer(error: &RpcError) -> bool {
    use Reason::{
        NoPrimary, NotConfirmed, NotPrimary, NotReady, PositionAbandoned, PositionNotReached, PositionTooOld,
    };
    [NotPrimary, NoPrimary, NotReady, NotConfirmed, PositionNotReached, PositionAbandoned, PositionTooOld]
        .contains(&error.reason)
}

#[cfg(test)]
pub(crate) mod tests;
