//! Sends one call to the primary, and retries it until its deadline. This loop runs in the task of the caller, and
//! hides a failover from the application.
//!
//! The first attempt goes to the primary that the [`Locator`] knows. A failed attempt is followed by another one, at
//! another node or after a pause.
//!
//! An attempt without an answer is never cancelled. After the attempt timeout at the latest, the locator checks whether
//! another node has become the primary. If so, a second attempt races the first. The race is safe because a commit
//! carries its request id, and a read changes nothing. Each node has at most one attempt in flight.
//!
//! [`super::resend`] limits the time for which a write is repeated.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};
use tonic::Status;
use understudy_api::error::{Reason, RpcError};
use understudy_types::{Backoff, Position, WatchReceiverExt};

use crate::error::{Error, misuse, two_clusters};
use crate::transport::call::Attempt;
use crate::transport::classify::{FailedAttempt, Next, classify, is_fenced, timed_out};
use crate::transport::link::Link;
use crate::transport::locate::{CLOSED, Locator, Primary, View};
use crate::transport::resend::SentAt;

/// The pauses between failed attempts.
const BACKOFF: Backoff = Backoff::from_millis(10, PAUSE_MS_MAX).growing_by_half();
/// The longest pause after a refusal, so that a new primary is found within 50 ms.
const PAUSE_MS_MAX: u64 = 40;
/// The longest pause while the primary is overloaded or has no disk space.
const QUEUE_PAUSE_MS_MAX: u64 = 500;
/// How often the client checks for another primary while an attempt has no answer.
const SUSPECT_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time by which a server stops waiting before the deadline, so that its error arrives in time. The margin
/// is a tenth of the timeout if that is less.
const ANSWER_MARGIN: Duration = Duration::from_millis(250);
/// A node waits this long for the position of a read.
const POSITION_WAIT: Duration = Duration::from_secs(10);

/// Decides for how long a call is repeated.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CallKind {
    /// Repeated until the deadline, unless [`missing_position`] ends it.
    Read,
    /// Any other call that changes nothing.
    Query,
    /// Has the first attempt of an earlier call, if that may have made the write.
    Write(Option<SentAt>),
}

impl CallKind {
    fn sent_earlier(self) -> Option<SentAt> {
        match self {
            Self::Write(sent_at) => sent_at,
            Self::Read | Self::Query => None,
        }
    }
}

/// Why a call has given up.
#[derive(Debug, Clone, Default)]
pub(crate) struct Failure {
    /// The final refusal. `None` if the time has run out, or if no node can be reached.
    pub(crate) rejected: Option<RpcError>,
    /// The refusal of the last attempt, although a retry might have succeeded.
    pub(crate) last_refusal: Option<RpcError>,
    /// Whether an attempt may have taken effect, or may still do so.
    pub(crate) maybe_applied: bool,
    /// The result of the last attempts, in words.
    pub(crate) why: String,
    /// The position of a commit whose outcome is unknown, if a node reported it.
    pub(crate) position: Option<Position>,
}

impl Failure {
    /// The error of the last attempt, whatever became of earlier ones.
    pub(crate) fn into_error(self) -> Error {
        match self.rejected {
            Some(error) if error.reason.may_have_taken_effect() => Error::unavailable(self.why, Some(error)),
            Some(error) => Error::refused(error),
            None => Error::unavailable(self.why, self.last_refusal),
        }
    }
}

/// Ends a read that began at `began`, and that the primary has refused. A position that even the primary does not reach
/// within one wait is almost certainly garbled, and no other node can have it.
pub(crate) fn missing_position(refusal: Option<&RpcError>, began: Instant) -> Option<String> {
    let refusal = refusal.filter(|refusal| refusal.reason == Reason::PositionNotReached)?;
    let problem = refusal.message.split(';').next().unwrap_or_default();
    let advice = "that node is the primary, so check the position or the token";
    (began.elapsed() >= POSITION_WAIT).then(|| format!("{problem}; {advice}"))
}

/// No retry begins within the [margin](ANSWER_MARGIN) of the deadline. It would be cut short, and turn a refusal into an
/// unknown outcome.
pub(crate) fn retries_end(began: Instant, deadline: Instant) -> Instant {
    deadline - ANSWER_MARGIN.min(deadline.duration_since(began) / 10)
}

/// Where an attempt was sent.
struct Target {
    /// The [`View::epoch`] in which the node was taken for the primary.
    epoch: u64,
    node: NodeKey,
    address: String,
}

/// Identifies a node. The name alone does not, because two clusters may use the same names.
#[derive(Clone, PartialEq, Eq)]
struct NodeKey {
    name: String,
    /// How often the client had changed to another cluster when it chose the node: see [`Locator::moves`].
    cluster_moves: u64,
}

/// What the attempts of one call have shown so far, and when the next attempt may begin.
struct RetryState {
    kind: CallKind,
    began: Instant,
    deadline: Instant,
    /// The nodes that have not answered their attempt yet, oldest first.
    in_flight: Vec<NodeKey>,
    last_error: Option<String>,
    last_refusal: Option<RpcError>,
    /// Whether a failed attempt may have taken effect.
    maybe_applied: bool,
    /// The first attempt of a write that is in flight, or may have taken effect.
    sent_at: Option<SentAt>,
    /// The position of the commit, if a node has reported one.
    position: Option<Position>,
    redirects: u32,
    backoff: Backoff,
    /// The earliest start of the next attempt.
    not_before: Instant,
}

impl RetryState {
    fn new(kind: CallKind, deadline: Instant) -> Self {
        let began = Instant::now();
        Self {
            kind,
            began,
            deadline,
            in_flight: Vec::new(),
            last_error: None,
            last_refusal: None,
            maybe_applied: false,
            sent_at: kind.sent_earlier(),
            position: None,
            redirects: 0,
            backoff: BACKOFF,
            not_before: began,
        }
    }

    /// The latest start of an attempt. This is the deadline, unless a write may have taken effect.
    fn send_until(&self) -> Instant {
        self.sent_at.map_or(self.deadline, |sent_at| sent_at.resend_until().min(self.deadline))
    }

    fn is_closing(&self, at: Instant) -> bool {
        at >= retries_end(self.began, self.deadline)
    }

    fn may_send(&self, now: Instant) -> bool {
        let is_late_retry = self.last_error.is_some() && self.is_closing(now);
        (self.not_before..self.send_until()).contains(&now) && !is_late_retry
    }

    fn record_attempt(&mut self, node: NodeKey) {
        self.in_flight.push(node);
        if matches!(self.kind, CallKind::Write(_)) {
            self.sent_at.get_or_insert_with(SentAt::now);
        }
    }

    /// Records a failed attempt, and sets the pause before the next one. The pause grows with each failure.
    fn record_failure(&mut self, failed: &FailedAttempt, address: &str) {
        self.maybe_applied |= failed.maybe_applied;
        self.position = failed.position.or(self.position);
        self.last_error = Some(format!("{address}: {}", failed.why));
        self.last_refusal.clone_from(&failed.refusal);

        // No attempt can have taken effect, so the resend time begins anew with the next attempt.
        if self.in_flight.is_empty() && !self.maybe_applied {
            self.sent_at = self.kind.sent_earlier();
        }

        let pause_ms_max = if failed.next == Next::Pause { QUEUE_PAUSE_MS_MAX } else { PAUSE_MS_MAX };
        self.backoff.set_max_millis(pause_ms_max);
        self.not_before = Instant::now() + self.backoff.next_pause().max(failed.retry_after);
    }

    /// Ends the call. An attempt that is still in flight may yet take effect.
    fn into_failure(self, rejected: Option<RpcError>, why: String) -> Failure {
        let maybe_applied = self.maybe_applied || !self.in_flight.is_empty();
        let Self { last_refusal, position, .. } = self;
        Failure { rejected, last_refusal, maybe_applied, why, position }
    }

    /// Ends the call with a refusal that no attempt has got.
    fn into_refusal(self, refusal: RpcError) -> Failure {
        let why = refusal.message.clone();
        self.into_failure(Some(refusal), why)
    }

    /// Ends the call because its time is over.
    fn into_timeout(self, locator: &Locator) -> Failure {
        let why = self.obstacle(locator);
        let limit = self.deadline.duration_since(self.began);
        let mut failure = self.into_failure(None, why);
        if !failure.maybe_applied {
            failure.why = format!("no node accepted the request within {limit:.0?}: {}", failure.why);
        }
        failure
    }

    /// What has kept the call from succeeding. While no primary is known, the last attempt may be long ago.
    fn obstacle(&self, locator: &Locator) -> String {
        let present = match self.in_flight.first() {
            Some(node) => Some(format!("{} did not answer", node.name)),
            None => locator.why_no_primary(),
        };
        match (present, self.last_error.clone()) {
            (Some(present), Some(last)) if last.contains(&present) => last,
            (Some(present), Some(last)) => format!("{present}; last error: {last}"),
            (Some(why), None) | (None, Some(why)) => why,
            (None, None) => locator.no_primary_reason(),
        }
    }
}

/// Makes attempts until one succeeds, one is refused permanently, or the deadline has passed.
///
/// `send` makes one attempt, and gets a connection to the primary and the remaining time.
pub(crate) async fn route<T, F>(
    locator: &Locator,
    attempt_timeout: Duration,
    deadline: Instant,
    kind: CallKind,
    send: F,
) -> Result<T, Failure>
where
    F: Fn(Link, Duration) -> Attempt<T>,
{
    if locator.may_miss_change() {
        locator.suspect();
    }

    let deadline = kind.sent_earlier().map_or(deadline, |sent_at| sent_at.resend_until().min(deadline));
    let mut views = locator.subscribe();
    let mut attempts = FuturesUnordered::new();
    let mut retry = RetryState::new(kind, deadline);
    let began = retry.began;
    let mut suspect_at = began + attempt_timeout;

    loop {
        // Give up if the locator has found a problem that no retry solves. A denial or an unreachable cluster counts
        // only if it was seen after this call began.
        let View { epoch, primary, unreachable, denied } = views.get_and_update();
        if locator.is_closed() {
            return Err(retry.into_refusal(misuse(CLOSED)));
        }
        if let Some(conflict) = locator.conflict(deadline).await {
            return Err(retry.into_refusal(two_clusters(conflict)));
        }
        if let Some((seen_at, denial)) = denied
            && seen_at >= began
        {
            return Err(retry.into_refusal(denial));
        }
        if let Some((seen_at, reason)) = unreachable
            && seen_at >= began
        {
            let why = retry.last_error.take().unwrap_or(reason);
            return Err(retry.into_failure(None, why));
        }

        // Begin an attempt if one is due. Without a usable primary, start the search for one.
        let cluster_moves = locator.moves();
        let send_until = retry.send_until();
        let now = Instant::now();
        let is_paused = now < retry.not_before;
        if let Some(Primary { name, address, .. }) = primary {
            let node = NodeKey { name, cluster_moves };
            if retry.may_send(now) && !retry.in_flight.contains(&node) {
                match locator.nodes.link(&address) {
                    Ok(link) => {
                        retry.record_attempt(node.clone());
                        suspect_at = locator.suspect_at(now, attempt_timeout);

                        let answer = send(link, deadline.saturating_duration_since(now));
                        let target = Target { epoch, node, address };
                        attempts.push(async move { (target, answer.await) });
                    }
                    Err(_) => locator.lost(epoch),
                }
            }
        } else {
            locator.lost(epoch);
        }

        // An attempt in flight may answer until the deadline, even if no further attempt may begin.
        let give_up_at = if attempts.is_empty() { send_until } else { deadline };
        tokio::select! {
            biased;
            Some((target, answer)) = attempts.next(), if !attempts.is_empty() => {
                retry.in_flight.retain(|node| *node != target.node);
                let status = match answer {
                    Ok(value) => return Ok(value),
                    Err(status) => status,
                };
                match handle_failure(locator, &mut retry, target, &status) {
                    Decision::Retry => {}
                    Decision::Reject(refusal) => {
                        let why = retry.last_error.take().unwrap_or_default();
                        return Err(retry.into_failure(Some(refusal), why));
                    }
                    Decision::GiveUp(why) => return Err(retry.into_failure(None, why)),
                }
            }
            () = sleep_until(give_up_at) => return Err(retry.into_timeout(locator)),
            changed = views.changed() => changed.expect("the locator outlives the calls"),
            () = sleep_until(retry.not_before), if is_paused => {}
            () = sleep_until(suspect_at), if !attempts.is_empty() => {
                locator.suspect();
                suspect_at = Instant::now() + SUSPECT_INTERVAL;
            }
        }
    }
}

/// What follows a failed attempt.
enum Decision {
    Retry,
    Reject(RpcError),
    /// Waiting for the deadline would not help, for this reason.
    GiveUp(String),
}

/// Tells the locator what a failed attempt has shown, and schedules the next attempt.
fn handle_failure(locator: &Locator, retry: &mut RetryState, target: Target, status: &Status) -> Decision {
    let Target { epoch, address, .. } = target;
    if is_fenced(status) {
        locator.note_fenced(&address);
    }

    // A timeout at the deadline says little, so the message keeps the error before it.
    let mut failed = classify(status);
    if retry.is_closing(Instant::now())
        && timed_out(status)
        && let Some(last_error) = &retry.last_error
    {
        failed.why = format!("{}; last error: {last_error}", failed.why);
    }

    tracing::debug!(address, why = failed.why, maybe_applied = failed.maybe_applied, "an attempt failed");
    retry.record_failure(&failed, &address);

    if matches!(retry.kind, CallKind::Read)
        && let Some(why) = missing_position(failed.refusal.as_ref(), retry.began)
    {
        return Decision::GiveUp(format!("{address}: {why}"));
    }
    if !failed.retry_after.is_zero() && retry.is_closing(retry.not_before) && retry.in_flight.is_empty() {
        return Decision::GiveUp(format!("{address}: {}", failed.why));
    }

    match failed.next {
        Next::Reject(error) => return Decision::Reject(error),
        Next::Redirect { name, address: primary_address } => {
            // The first redirect is followed at once. Later ones are delayed, in case nodes redirect to each other in a
            // circle.
            if retry.redirects == 0 {
                retry.not_before = Instant::now();
            }
            retry.redirects += 1;
            locator.redirect(epoch, &address, name, &primary_address);
        }
        Next::Find => locator.lost(epoch),
        Next::Pause => {}
    }

    Decision::Retry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_suspension_counts_against_the_time_for_repeating_a_write() {
        let deadline = Instant::now() + Duration::from_secs(30);
        let after = |seconds| {
            let sent_at = SentAt::before_suspension(Duration::from_secs(seconds));
            RetryState::new(CallKind::Write(Some(sent_at)), deadline).send_until()
        };

        assert_eq!(after(60), deadline);
        assert_eq!(after(3_600), Instant::now());
    }

    #[tokio::test(start_paused = true)]
    async fn no_retry_begins_within_the_margin_of_the_deadline() {
        let at = |ms| Instant::now() + Duration::from_millis(ms);
        let first = |deadline_ms| RetryState::new(CallKind::Write(None), at(deadline_ms));
        let retry = |deadline_ms| RetryState { last_error: Some("refused".to_owned()), ..first(deadline_ms) };

        assert!(retry(1_000).may_send(at(899)));
        assert!(!retry(1_000).may_send(at(900)));
        assert!(retry(30_000).may_send(at(29_749)));
        assert!(!retry(30_000).may_send(at(29_750)));
        assert!(first(1_000).may_send(at(999)));
    }
}
