//! Commits: checks that this node is the primary, and converts results into errors for clients.
//!
//! A failed precondition depends on this node being the primary, as a linearizable read does, and is confirmed in the
//! same way: a deposed primary must not report what its data no longer decides (INV-VISIBLE).

use std::time::Duration;

use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError, UnknownWhy};
use understudy_engine::{
    Commit, CommitError, Committed, Condition, Engine, Lost, Precondition, Refusal, UnknownReason,
};
use understudy_rules::access::Caller;
use understudy_types::limits::SUBSCRIPTIONS_MAX;
use understudy_types::{Position, ReplicationName, TimelineId, WatchExt};

use crate::Database;

/// A request that has met a lock waits until any prepared transaction is finished, and at least for a pause that doubles.
const LOCK_PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(128));
/// No further attempt begins this close to the deadline, so that the client learns of the lock.
const LOCK_MARGIN: Duration = Duration::from_millis(250);
/// How often the first of the waiting writes looks at a full queue.
const QUEUE_PAUSE: Duration = Duration::from_millis(1);

impl Database {
    pub async fn commit(&self, caller: &Caller, commit: Commit, deadline: Instant) -> Result<Committed, RpcError> {
        self.guard.admit_commit(caller, &commit)?;
        self.write_commit(caller, &commit, deadline).await
    }

    pub(crate) async fn write_commit(
        &self,
        caller: &Caller,
        commit: &Commit,
        deadline: Instant,
    ) -> Result<Committed, RpcError> {
        let attempt = |engine: Engine, has_waited| {
            if has_waited {
                self.guard.authorize_commit(&self.guard.view(), caller, commit)?;
            }
            Ok(async move { engine.commit(commit.clone(), deadline).await })
        };
        self.write("a commit", deadline, attempt).await
    }

    /// Makes one write on the primary, and repeats it while a prepared transaction locks its keys or the queue is full. `attempt`
    /// is told whether the write has waited, and then checks the rights again (INV-RIGHTS).
    pub(crate) async fn write<T, F: Future<Output = Result<T, CommitError>>>(
        &self,
        operation: &str,
        deadline: Instant,
        attempt: impl Fn(Engine, bool) -> Result<F, RpcError>,
    ) -> Result<T, RpcError> {
        let mut pause = LOCK_PAUSES.0;
        let mut has_waited = false;
        loop {
            let (engine, timeline) = self.reads.primary(operation)?;
            let mut released = engine.locks_released();
            let error = match attempt(engine, has_waited)?.await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            let is_locked = matches!(error, CommitError::Refused(Refusal::Locked { .. }));
            let left = deadline.saturating_duration_since(Instant::now()).saturating_sub(LOCK_MARGIN);
            let may_be_free = async move { tokio::join!(tokio::time::sleep(pause), released.changed()) };
            let may_repeat = if matches!(error, CommitError::QueueFull { .. }) {
                Box::pin(self.wait_for_queue(pause, deadline)).await
            } else {
                is_locked && !left.is_zero() && tokio::time::timeout(left, may_be_free).await.is_ok()
            };
            if !may_repeat {
                return Err(self.write_error(operation, timeline, error, deadline).await);
            }

            pause = LOCK_PAUSES.1.min(2 * pause);
            has_waited = true;
        }
    }

    /// Waits for at least `pause`, and until the queue has room (INV-WAIT). Returns false if no time is left for an attempt.
    async fn wait_for_queue(&self, pause: Duration, deadline: Instant) -> bool {
        let has_room = async {
            tokio::time::sleep(pause).await;
            let _turn = self.queue_turn.lock().await;
            while self.is_queue_full() {
                tokio::time::sleep(QUEUE_PAUSE).await;
            }
        };
        let left = deadline.saturating_duration_since(Instant::now()).saturating_sub(LOCK_MARGIN);
        !left.is_zero() && tokio::time::timeout(left, has_room).await.is_ok()
    }

    fn is_queue_full(&self) -> bool {
        self.view().engine.as_ref().is_some_and(Engine::is_queue_full)
    }

    /// The error for the client, after the last attempt on `timeline` has failed.
    pub(crate) async fn write_error(
        &self,
        operation: &str,
        timeline: TimelineId,
        error: CommitError,
        deadline: Instant,
    ) -> RpcError {
        if depends_on_data(&error)
            && let Err(unconfirmed) = self.reads.confirm(operation, timeline, deadline).await
        {
            return unconfirmed;
        }
        if error == CommitError::NotPrimary {
            self.reads.wait_for_primary(deadline).await;
        }
        self.commit_error(error)
    }

    /// Commits each one by itself: results come in the order of `commits`. Fails as a whole only when this node is not
    /// the primary, or the caller is unknown or at a limit. A commit that meets a lock fails at once: a later attempt
    /// would change the order of the batch.
    pub async fn commit_batch(
        &self,
        caller: &Caller,
        mut commits: Vec<Commit>,
        deadline: Instant,
    ) -> Result<Vec<Result<Committed, RpcError>>, RpcError> {
        // The check comes after the wait, during which the caller may lose a grant.
        if self.is_queue_full() {
            self.wait_for_queue(Duration::ZERO, deadline).await;
        }
        let refusals = self.guard.admit_batch(caller, &mut commits)?;
        let (engine, timeline) = self.reads.primary("a commit")?;
        let outcomes = engine.commit_batch(commits, deadline).await;
        if outcomes.contains(&Err(CommitError::NotPrimary)) {
            self.reads.wait_for_primary(deadline).await;
        }
        // One round for all of them: they were decided before it began.
        let confirmed = match outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(depends_on_data)) {
            true => self.reads.confirm("a commit", timeline, deadline).await,
            false => Ok(()),
        };
        let mut results = outcomes.into_iter().map(|outcome| {
            outcome.map_err(|error| match &confirmed {
                Err(unconfirmed) if depends_on_data(&error) => unconfirmed.clone(),
                Ok(()) | Err(_) => self.commit_error(error),
            })
        });
        let mut next = || results.next().expect("one outcome for each commit that was handed over");
        Ok(refusals.into_iter().map(|refusal| refusal.map_or_else(&mut next, Err)).collect())
    }

    pub(crate) fn commit_error(&self, error: CommitError) -> RpcError {
        match error {
            CommitError::NotPrimary => self.reads.refuse("a commit"),
            CommitError::PreconditionFailed { precondition: Precondition { key, condition }, found } => {
                RpcError::precondition_failed(&key, &describe(&condition), &describe_found(found))
            }
            CommitError::Refused(refusal) => refusal_error(&refusal),
            CommitError::RequestIdReused { request_id, position } => RpcError::request_id_reused(request_id, position),
            CommitError::QueueFull { bytes_max, .. } => {
                RpcError::queue_full(usize::try_from(bytes_max).unwrap_or(usize::MAX))
            }
            CommitError::NoSpace { free_bytes, needed_bytes } => {
                let view = self.reads.view().get();
                RpcError::no_space(&view.cluster.name_of(view.me), free_bytes, needed_bytes)
            }
            CommitError::Invalid(error) => error.into(),
            error @ CommitError::NotDecided { .. } => RpcError::not_ready("a commit", &error.to_string()),
            CommitError::Unknown { position, why } => {
                let why = match why {
                    UnknownReason::Deadline => UnknownWhy::Deadline,
                    UnknownReason::StepDown => UnknownWhy::StepDown,
                    UnknownReason::Stopping | UnknownReason::Failed => UnknownWhy::Stopping,
                    UnknownReason::Cancelled => UnknownWhy::Cancelled,
                };
                RpcError::commit_outcome_unknown(position, why)
            }
        }
    }
}

/// Whether the error depends on the present data, and not only on the commit itself.
fn depends_on_data(error: &CommitError) -> bool {
    matches!(
        error,
        CommitError::PreconditionFailed { .. } | CommitError::RequestIdReused { .. } | CommitError::Refused(_)
    )
}

pub(crate) fn refusal_error(refusal: &Refusal) -> RpcError {
    match refusal {
        Refusal::TooLarge(error) => (*error).into(),
        Refusal::TooMuch { max, .. } => {
            let message = format!("{refusal}, and nothing was done; give its ranges a limit, or split it");
            RpcError::new(Reason::LimitExceeded, message).with("limit", max)
        }
        Refusal::MissingKey { key } => {
            RpcError::precondition_failed(key, &describe(&Condition::Present), &describe_found(None))
        }
        Refusal::NotANumber { key } => RpcError::not_a_number(key),
        Refusal::Overflow { key, value, by } => RpcError::number_overflow(key, *value, *by),
        Refusal::UnknownLease(lease) => RpcError::unknown_lease(*lease),
        Refusal::LeaseExists(lease) => RpcError::lease_exists(*lease),
        Refusal::NotOwner { .. } => {
            RpcError::new(Reason::PermissionDenied, format!("{refusal}; only that user or an admin can use it"))
        }
        Refusal::NotGranted { .. } => {
            RpcError::new(Reason::PermissionDenied, format!("{refusal}; an admin can do this, or grant the key"))
        }
        Refusal::Locked { key, holder } => RpcError::key_locked(key, holder),
        Refusal::GlobalIdInUse(id) => RpcError::global_id_in_use(id),
        Refusal::UnknownGlobalId(id) => RpcError::unknown_global_id(id),
        Refusal::TooManyPrepared { limit, unit } => RpcError::too_many_prepared(*limit, unit),
        Refusal::NameInUse { kind, name } => RpcError::name_in_use(kind, name),
        Refusal::UnknownSlot(name) => RpcError::unknown_slot(name),
        Refusal::SlotLost { name, why } => slot_lost(name, *why),
        Refusal::TooManySlots(limit) => {
            let message = format!("not created: {refusal}; raise that setting, or drop a slot that nobody needs");
            RpcError::new(Reason::LimitExceeded, message).with("limit", limit)
        }
        Refusal::UnknownSubscription(name) => RpcError::unknown_subscription(name),
        Refusal::TooManySubscriptions => {
            let message = format!("not created: {refusal}; drop one, or give one several prefixes");
            RpcError::new(Reason::LimitExceeded, message).with("limit", SUBSCRIPTIONS_MAX)
        }
        Refusal::RestoredSubscription(name) => RpcError::new(
            Reason::Refused,
            format!("{refusal}; to follow its source, run `understudy subscription resync {name}`"),
        ),
        Refusal::CursorMoved(_) => RpcError::new(Reason::Refused, refusal.to_string()),
    }
}

pub(crate) fn slot_lost(name: &ReplicationName, why: Lost) -> RpcError {
    let (why, cause) = match why {
        Lost::WalRemoved => ("wal_removed", "its WAL exceeded max_slot_wal_keep_size or the free space"),
        Lost::IdleTimeout => ("idle_timeout", "it had no consumer for idle_replication_slot_timeout"),
        Lost::Restored => ("restored", "it belongs to the cluster from whose data this one was restored"),
    };
    RpcError::slot_lost(name, why, cause)
}

fn describe(condition: &Condition) -> String {
    match condition {
        Condition::Absent => "no value".to_owned(),
        Condition::Present => "a value".to_owned(),
        Condition::ValueEquals(value) => format!("a certain value of {} bytes", value.len()),
        Condition::VersionEquals(version) => format!("version {version}"),
    }
}

/// The version of the value that a precondition met; `None` when there is no value.
fn describe_found(found: Option<Position>) -> String {
    found.map_or_else(|| "no value".to_owned(), |version| format!("version {version}"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use understudy_types::{DurabilityLevel, Lsn};
    use understudy_wal::Op;

    use super::*;
    use crate::reads::tests::Node;

    #[tokio::test]
    async fn commits_wait_for_a_full_queue_until_their_deadline() {
        let node = Node::primary();
        let database = node.database();
        let value = Bytes::from(vec![0; 900 << 10]);
        while !node.engine.is_queue_full() {
            node.put("k", value.clone()).await;
        }
        let caller = Caller::Server;
        let put = || Commit {
            ops: vec![Op::put("k".into(), value.clone())],
            level: DurabilityLevel::Local,
            ..Commit::default()
        };
        let refusal = database.commit(&caller, put(), Instant::now() + 2 * LOCK_MARGIN).await.unwrap_err();
        assert_eq!(refusal.reason, Reason::QueueFull);

        let deadline = Instant::now() + Duration::from_secs(60);
        let begun = database.begin_commits(&caller, vec![put()]).remove(0);
        let mut commits = Box::pin(futures::future::try_join3(
            database.commit(&caller, put(), deadline),
            database.finish_commit(begun, deadline),
            database.commit_batch(&caller, vec![put()], deadline),
        ));
        assert!(futures::poll!(&mut commits).is_pending());

        node.make_safe().await;
        let (_, _, batch) = commits.await.unwrap();
        assert!(batch[0].is_ok(), "{batch:?}");
    }

    #[test]
    fn a_failed_precondition_names_the_version_that_it_met() {
        assert_eq!(describe_found(None), "no value");
        let version = Position::new(TimelineId::new(2), Lsn::new(0xA0));
        assert_eq!(describe_found(Some(version)), "version 0/000000A0@2");
    }
}
