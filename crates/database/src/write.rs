//! The write path of the database. Every write takes it, whichever front it comes from, so no front can forget a check.
//!
//! ```text
//! write -> on this node, or forwarded to the primary (crate::forward)
//!            -> begin_writes: span, rights, limits, role of the node, cluster version, Engine::submit
//!            -> finish_write: wait, repeat after a lock, confirm an error, collect the results
//! ```
//!
//! Both halves run in the task of the caller. A stream of writes on the primary, such as a pipeline or a subscription,
//! calls the two halves directly, so that it can begin further writes while earlier ones wait.
//!
//! The futures of rare steps are boxed, which keeps the future of an ordinary write small.

pub(crate) mod errors;
mod queued;
mod repeat;
mod request;

use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_engine::{
    Action, Author, CommitError, Engine, Hold, Output, PerWrite, Step, Ticket, TraceContext, Write, WriteOutcome,
};
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_types::{NodeId, RequestId, TimelineId, WatchExt};

use self::errors::RoleCheck;
pub use self::request::{
    AcknowledgedWrite, Grouping, TraceParent, WriteRequest, WriteSpan, WriteTracer, random_request_id,
};
use crate::access::writes::{COMMIT, operation_of};
use crate::activity::{Stage, note_lease, note_write, stage};
use crate::forward::{Forwarding, Origin};
use crate::quotas::Quota;
use crate::{Database, leases, two_phase};

/// One result for each write, in their order. Only a [batch](Grouping::Batch) fails as a whole.
pub type WriteResults = Result<PerWrite<Result<AcknowledgedWrite, RpcError>>, RpcError>;

/// The outcome of the last attempt of a write in the engine. The outer error is the refusal of a write that was not
/// admitted, or not admitted to a further attempt.
type FinalAttempt = Result<Result<WriteOutcome, CommitError>, RpcError>;

/// A write between [`Database::begin_writes`] and [`Database::finish_write`]. Dropping this value ends only the wait:
/// the write may still take effect.
pub struct PendingWrite {
    /// `None` if the write is not traced.
    span: Option<Box<dyn WriteSpan>>,
    /// The write, or the refusal of its admission.
    admitted: Result<AdmittedWrite, RpcError>,
}

/// A write that has passed the checks of this node, with the state of its attempts in the engine.
pub(crate) struct AdmittedWrite {
    pub write: Write,
    /// The limits of the caller.
    pub quota: Option<Quota>,
    /// This node, which the acknowledgement names as the primary.
    node: NodeId,
    /// The timeline of the last attempt.
    pub timeline: TimelineId,
    /// The ticket for the outcome of an attempt, from its submission until the wait for it begins.
    ticket: Option<Ticket>,
    /// Changes when a prepared transaction releases its locks. The subscription is made before the attempt, so that no
    /// release is missed. `None` if the write must not be repeated after a lock.
    locks_released: Option<watch::Receiver<()>>,
    /// Keeps the versions from which the results of a transaction are read. Large results are read after the wait for
    /// the standbys, which may outlast `history_retention`.
    _history_hold: Option<Hold>,
}

/// The context in which all writes of one list are admitted.
struct AdmissionContext<'a> {
    caller: &'a Caller,
    view: &'a NodeView,
    /// The engine and its timeline. `None` if this node is not the primary.
    primary: Option<(&'a Engine, TimelineId)>,
    grouping: Grouping,
    /// The author of all writes, if a single check has already allowed the whole batch.
    batch_author: Option<Author>,
}

impl Database {
    /// Makes the writes on the primary, and returns when each is acknowledged or has failed. Dropping the future ends
    /// only the wait: the writes may still take effect.
    pub async fn write(
        &self,
        origin: Origin<'_>,
        requests: &[WriteRequest],
        grouping: Grouping,
        deadline: Instant,
    ) -> WriteResults {
        for request in requests {
            note_write(&request.action);
        }

        if self.forwards(origin.forwarding) {
            return Box::pin(self.forward_writes(origin, requests, grouping, deadline)).await;
        }
        self.write_here(origin.caller, requests, grouping, deadline).await
    }

    /// Like [`Self::write`], for a single write.
    pub async fn write_one(
        &self,
        origin: Origin<'_>,
        request: WriteRequest,
        deadline: Instant,
    ) -> Result<AcknowledgedWrite, RpcError> {
        let requests = std::slice::from_ref(&request);
        let written = self.write(origin, requests, Grouping::Independent, deadline).await?.remove(0)?;
        note_lease(&request.action, &written);
        Ok(written)
    }

    /// Makes a write in the name of this server, on this node. The operation that needs the write must have checked its
    /// own caller.
    pub(crate) async fn write_own(
        &self,
        action: Action,
        request_id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<AcknowledgedWrite, RpcError> {
        let origin = Origin { caller: &Caller::Server, forwarding: Forwarding::Never };
        self.write_one(origin, WriteRequest { request_id, ..WriteRequest::new(action) }, deadline).await
    }

    /// Like [`Self::write`], but never forwards: a node that is not the primary refuses the writes.
    pub(crate) async fn write_here(
        &self,
        caller: &Caller,
        requests: &[WriteRequest],
        grouping: Grouping,
        deadline: Instant,
    ) -> WriteResults {
        // A batch first waits for room in the write queue. Its rights are checked afterwards, because the caller may
        // lose a grant during the wait.
        if grouping == Grouping::Batch
            && let Some(first) = requests.first()
        {
            Box::pin(self.wait_for_room(first.flow, deadline)).await?;
        }

        let _stage = stage(Stage::Commit);
        let mut pending = self.begin_writes(caller, requests, grouping)?;
        Ok(match &mut pending[..] {
            [single] => PerWrite::from_buf([self.finish_write(caller, single, deadline).await]),
            several => Box::pin(self.finish_writes(caller, several, deadline)).await,
        })
    }

    /// Admits the writes on this node, and submits them to the engine together. Never waits.
    ///
    /// Only a batch is refused as a whole. The refusal of a single write is returned by [`Self::finish_write`].
    pub fn begin_writes(
        &self,
        caller: &Caller,
        requests: &[WriteRequest],
        grouping: Grouping,
    ) -> Result<PerWrite<PendingWrite>, RpcError> {
        let view = self.view();
        let primary = view.engine.as_ref().and_then(|engine| Some((engine, engine.primary_timeline()?)));
        let mut context = AdmissionContext { caller, view: &view, primary, grouping, batch_author: None };

        // These checks refuse a batch as a whole.
        if grouping == Grouping::Batch {
            context.batch_author = self.guard.admit_batch(&view, caller, requests)?;
            view.check_fence(COMMIT)?;
            if primary.is_none() {
                return Err(view.refusal(COMMIT));
            }
            view.check_not_cut_off(COMMIT)?;
        }

        let mut pending = PerWrite::with_capacity(requests.len());
        for request in requests {
            let span = self.begin_span(request);
            let admitted = self.admit_write(&context, request, span.as_ref().map(|span| span.context()));
            pending.push(PendingWrite { span, admitted });
        }

        // Submit the admitted writes. The engine returns their tickets in the same order.
        if let Some((engine, _)) = primary {
            let admitted = pending.iter().filter_map(|pending| pending.admitted.as_ref().ok());
            let tickets = engine.submit(admitted.map(|admitted| admitted.write.clone()));

            let admitted = pending.iter_mut().filter_map(|pending| pending.admitted.as_mut().ok());
            for (admitted, ticket) in admitted.zip(tickets) {
                admitted.ticket = Some(ticket);
            }
        }
        Ok(pending)
    }

    /// Begins the span of a write. Returns `None` if the write is not traced.
    fn begin_span(&self, request: &WriteRequest) -> Option<Box<dyn WriteSpan>> {
        let tracer = self.tracer.as_ref()?;
        if !is_traced(&request.action) {
            return None;
        }
        tracer.begin(request.trace.as_deref())
    }

    /// Checks that the caller may make a write and that this node can take it, and builds the write for the engine.
    fn admit_write(
        &self,
        context: &AdmissionContext<'_>,
        request: &WriteRequest,
        trace: Option<TraceContext>,
    ) -> Result<AdmittedWrite, RpcError> {
        let &AdmissionContext { caller, view, primary, grouping, .. } = context;
        let action = &request.action;

        // The caller is checked first, so that an unauthorized client learns nothing about the node. A batch has
        // already been counted against the caller's limits.
        let (author, quota) = match (grouping, &context.batch_author) {
            (Grouping::Independent, _) => self.guard.admit_write(view, caller, action)?,
            (Grouping::Batch, Some(author)) => (author.clone(), None),
            (Grouping::Batch, None) => self.guard.authorize_write(view, caller, action)?,
        };
        if let Action::Prepare { txn, .. } = action {
            two_phase::check_preparable(txn)?;
        }

        let operation = operation_of(action);
        view.check_fence(operation)?;
        let (engine, timeline) = primary.ok_or_else(|| view.refusal(operation))?;
        view.check_not_cut_off(operation)?;

        let level = request.level.unwrap_or_else(|| view.default_durability(caller));
        let mut write = Write {
            request_id: request.request_id,
            action: action.clone(),
            author,
            level,
            trace,
            flow: request.flow,
            is_ordered: grouping == Grouping::Batch,
        };
        leases::complete_grant(&mut write)?;

        let returns_items = action.txn().is_some_and(|txn| txn.all_steps().any(Step::returns_items));
        let history_hold = if returns_items { engine.hold_history(engine.visible().get().lsn) } else { None };

        // A write of a batch fails at a lock, because a second attempt would change the order of the batch.
        let locks_released = match grouping {
            Grouping::Independent => Some(engine.locks_released()),
            Grouping::Batch => None,
        };

        Ok(AdmittedWrite {
            write,
            quota,
            node: view.me,
            timeline,
            ticket: None,
            locks_released,
            _history_hold: history_hold,
        })
    }

    /// Waits for the result of a write. Must be called at most once for each write.
    pub async fn finish_write(
        &self,
        caller: &Caller,
        pending: &mut PendingWrite,
        deadline: Instant,
    ) -> Result<AcknowledgedWrite, RpcError> {
        let attempt = self.wait_for_outcome(caller, pending, deadline).await;
        self.build_result(caller, pending, attempt, &mut RoleCheck::default(), deadline).await
    }

    /// Like [`Self::finish_write`], for several writes. Their errors share one confirmation that this node is still the
    /// primary, which begins when all writes have their outcomes.
    pub async fn finish_writes(
        &self,
        caller: &Caller,
        pending: &mut [PendingWrite],
        deadline: Instant,
    ) -> PerWrite<Result<AcknowledgedWrite, RpcError>> {
        let waits = pending.iter_mut().map(|pending| self.wait_for_outcome(caller, pending, deadline));
        let attempts = join_all(waits).await;

        let mut role = RoleCheck::default();
        let mut results = PerWrite::with_capacity(pending.len());
        for (pending, attempt) in pending.iter_mut().zip(attempts) {
            results.push(self.build_result(caller, pending, attempt, &mut role, deadline).await);
        }
        results
    }

    /// Waits until the engine has decided a write. Returns at once if the write was not admitted.
    async fn wait_for_outcome(&self, caller: &Caller, pending: &mut PendingWrite, deadline: Instant) -> FinalAttempt {
        match &mut pending.admitted {
            Ok(admitted) => self.last_attempt(caller, admitted, deadline).await,
            Err(refusal) => Err(refusal.clone()),
        }
    }

    /// Turns the last attempt of a write into the result for the caller, and ends the span of the write.
    async fn build_result(
        &self,
        caller: &Caller,
        pending: &mut PendingWrite,
        attempt: FinalAttempt,
        role: &mut RoleCheck,
        deadline: Instant,
    ) -> Result<AcknowledgedWrite, RpcError> {
        let result = match (&mut pending.admitted, attempt) {
            (Ok(admitted), Ok(Ok(outcome))) => self.complete_action(caller, admitted, outcome, deadline).await,
            (Ok(admitted), Ok(Err(error))) => {
                let operation = operation_of(&admitted.write.action);
                Err(Box::pin(self.confirmed_error(operation, admitted.timeline, error, role, deadline)).await)
            }
            // A further attempt was refused.
            (Ok(_), Err(refusal)) => Err(refusal),
            // The write was never admitted.
            (Err(refusal), _) => Err(refusal.clone()),
        };

        if let Some(span) = &mut pending.span {
            span.end(result.as_ref().err());
        }
        result
    }

    /// Does the work that remains after the engine has acknowledged a write, and collects what the action returns.
    async fn complete_action(
        &self,
        caller: &Caller,
        admitted: &mut AdmittedWrite,
        outcome: WriteOutcome,
        deadline: Instant,
    ) -> Result<AcknowledgedWrite, RpcError> {
        let WriteOutcome { committed, succeeded, output } = outcome;
        let mut written = AcknowledgedWrite::new(admitted.node, committed);

        match &admitted.write.action {
            Action::Txn(txn) | Action::Prepare { txn, .. } => {
                written.succeeded = succeeded;
                written.results = self.results_of(txn, output, committed.position, admitted.quota.as_ref()).await?;
                written.revision = self.revision_of_commit(committed.position);
            }
            Action::Revert(_) => {
                if let Output::Reverted(outcomes) = output {
                    written.reverted = outcomes;
                }
            }
            Action::Grant { lease, .. } => written.lease = Some(*lease),
            Action::KeepAlive(_) => {
                written.ttl = Some(Box::pin(self.confirm_keep_alive(admitted, output, deadline)).await?);
            }
            Action::Revoke(_) => {
                written.first_position = Some(committed.position);
                // A large lease needs further commits to delete all of its keys.
                if !succeeded {
                    let rest = Box::pin(self.revoke_rest(caller, admitted, committed.position, deadline));
                    written.committed.position = rest.await?;
                }
            }
            Action::Subscription(..) => written.succeeded = succeeded,
            Action::Commit(_)
            | Action::Finish { .. }
            | Action::Slot(..)
            | Action::Merge(_)
            | Action::Sweep { .. }
            | Action::Revisions(_) => {}
        }
        Ok(written)
    }
}

/// Whether writes of this kind get a span. Periodic housekeeping gets none, because it would fill the collector with
/// traces that nobody has asked for.
fn is_traced(action: &Action) -> bool {
    !matches!(action, Action::KeepAlive(_) | Action::Slot(..) | Action::Sweep { .. })
}

#[cfg(test)]
pub(crate) mod tests;
