//! A commit from the call to the answer: it is queued, and then the caller waits as the durability level requires.
//!
//! | level | waits for |
//! |---|---|
//! | `off` | nothing |
//! | `local` | the local flush |
//! | `remote_write` | writes by the sync standbys, and the local flush |
//! | `on` | visibility here: flushed by the sync standbys (safe) and applied |
//! | `remote_apply` | applies by the sync standbys, and visibility here |
//!
//! Every commit then waits for a majority's confirmation that this node is still the primary. Usually that is there
//! already. With `max_async_lag`, it also waits until the standbys are close enough. If a wait ends early (deadline,
//! disconnected caller, administrator, step-down, stop), the outcome is unknown: the commit stays in the WAL.
//!
//! A repeated request id waits at least as long as level `on`: a client may learn that a commit was made only when no
//! failover can undo it (INV-VISIBLE). At `remote_apply` it waits for the standbys again, because that level promises
//! it.

mod group;

use futures::future::join_all;
use tokio::time::Instant;
use understudy_types::{DurabilityLevel, Lsn, Position, WatchExt};
use understudy_wal::Wal;

use crate::engine::Engine;
use crate::observe::{ObservedCommit, TraceContext};
use crate::session::Session;
use crate::txn::digest::digest;
use crate::write::commit::{Commit, CommitError, Committed, UnknownReason};
use crate::write::queue::{Decision, Entry, Queued, Refused};
use crate::write::reply::{self, Awaited};
use crate::write::request::{Action, Executed, Output, Request, at_least_on};
use crate::write::waiting::Waiter;
pub use group::QueuedCommit;

impl Engine {
    /// Makes a commit and returns when it is acknowledged at its level. Needs a Tokio runtime with time enabled.
    ///
    /// Dropping the future ends only the wait: the commit may still take effect.
    pub async fn commit(&self, commit: Commit, deadline: Instant) -> Result<Committed, CommitError> {
        let Some(observer) = self.shared().observer() else { return self.submit(commit, deadline).await };
        let observed = ObservedCommit::begin(observer, commit.level, commit.trace);
        let outcome = self.submit(commit, deadline).await;
        observed.end(&outcome);
        outcome
    }

    async fn submit(&self, commit: Commit, deadline: Instant) -> Result<Committed, CommitError> {
        let session = self.shared().session().ok_or(CommitError::NotPrimary)?;
        let (queued, awaited) = self.prepare(commit)?;
        self.enqueue(&session, queued)?;
        Ok(self.wait_for_outcome(&session, awaited, deadline).await?.committed)
    }

    /// Has the sequencer evaluate a request, and returns when it is acknowledged. See [`Engine::commit`].
    pub async fn execute(&self, request: Request, deadline: Instant) -> Result<Executed, CommitError> {
        let level = request.effective_level();
        // Keep-alives would distort the statistics of commits.
        let observer = self.shared().observer().filter(|_| !matches!(request.action, Action::KeepAlive(_)));
        let observed = observer.map(|observer| ObservedCommit::begin(observer, level, request.trace));
        let outcome = async {
            let session = self.shared().session().ok_or(CommitError::NotPrimary)?;
            let (queued, awaited) = self.prepare_request(request)?;
            self.enqueue(&session, queued)?;
            self.wait_for_outcome(&session, awaited, deadline).await
        };
        let outcome = outcome.await;
        if let Some(observed) = observed {
            observed.end(&outcome.as_ref().map(|executed| executed.committed).map_err(CommitError::clone));
        }
        outcome
    }

    /// Whether the queue would refuse an ordinary commit now. False on a standby.
    pub fn is_queue_full(&self) -> bool {
        self.shared().session().is_some_and(|session| session.queue.is_full(self.shared().unconfirmed_bytes()))
    }

    pub(crate) fn enqueue(&self, session: &Session, queued: Queued) -> Result<(), CommitError> {
        let unconfirmed = self.shared().unconfirmed_bytes();
        session.queue.push(queued, unconfirmed).map_err(|refused| self.refusal_error(&refused))
    }

    /// Makes several independent commits. They are queued together and in order, so that they share appends and
    /// flushes. Returns one result for each, when all are known.
    ///
    /// Dropping the future ends only the waits: the commits may still take effect.
    pub async fn commit_batch(&self, commits: Vec<Commit>, deadline: Instant) -> Vec<Result<Committed, CommitError>> {
        let outcomes =
            self.submit_all(commits.into_iter().map(|commit| self.prepare(commit)).collect(), deadline).await;
        outcomes.into_iter().map(|outcome| outcome.map(|executed| executed.committed)).collect()
    }

    /// Like [`Engine::commit_batch`], for requests. They are queued before this function returns, so a caller can queue
    /// further ones behind them while it waits.
    pub fn execute_all(
        &self,
        requests: Vec<Request>,
        deadline: Instant,
    ) -> impl Future<Output = Vec<Result<Executed, CommitError>>> + Send + use<> {
        self.submit_all(requests.into_iter().map(|request| self.prepare_request(request)).collect(), deadline)
    }

    fn submit_all(
        &self,
        prepared: Vec<Result<(Queued, Awaited), CommitError>>,
        deadline: Instant,
    ) -> impl Future<Output = Vec<Result<Executed, CommitError>>> + Send + use<> {
        let (engine, session) = (self.clone(), self.shared().session());
        let mut queued = Vec::with_capacity(prepared.len());
        let mut take = |(entry, awaited)| {
            queued.push(entry);
            awaited
        };
        let taken: Vec<_> = prepared.into_iter().map(|prepared| prepared.map(&mut take)).collect();
        let pushed =
            session.map(|session| (session.queue.push_all(queued, self.shared().unconfirmed_bytes()), session));
        async move {
            let Some((refusals, session)) = pushed else {
                return taken.iter().map(|_| Err(CommitError::NotPrimary)).collect();
            };
            let (engine, session, mut refusals) = (&engine, &session, refusals.into_iter());
            let mut outcomes = Vec::with_capacity(taken.len());
            for taken in taken {
                let refused = taken.is_ok().then(|| refusals.next()).flatten().and_then(Result::err);
                outcomes.push(async move {
                    match refused {
                        Some(refused) => Err(engine.refusal_error(&refused)),
                        None => engine.wait_for_outcome(session, taken?, deadline).await,
                    }
                });
            }
            join_all(outcomes).await
        }
    }

    fn prepare_request(&self, request: Request) -> Result<(Queued, Awaited), CommitError> {
        let (size, trace) = (request.action.check()?, request.trace);
        let waiter =
            Waiter { level: request.effective_level(), request_id: request.request_id, ..Waiter::placeholder() };
        let digest = request.request_id.map_or(0, |_| digest(&request.action));
        Ok(self.queued(Entry::Request { request, digest, parts: size.parts }, size.bytes as u64, waiter, trace))
    }

    /// Checks the limits and builds the entry for the queue.
    fn prepare(&self, commit: Commit) -> Result<(Queued, Awaited), CommitError> {
        let (bytes, trace) = (commit.bytes(), commit.trace);
        let waiter = Waiter { level: commit.level, request_id: commit.request_id, ..Waiter::placeholder() };
        let (record, preconditions) = commit.into_checked(self.shared().config.segment_size)?;
        Ok(self.queued(Entry::Commit { record, preconditions }, bytes, waiter, trace))
    }

    fn queued(&self, entry: Entry, bytes: u64, waiter: Waiter, trace: Option<TraceContext>) -> (Queued, Awaited) {
        let since = self.shared().clock.monotonic();
        let (reply, awaited) = reply::channel(Waiter { since: Some(since), ..waiter });
        let queued = self.shared().observer().map(|_| since);
        (Queued { entry, bytes, reply, queued, trace }, awaited)
    }

    fn refusal_error(&self, refused: &Refused) -> CommitError {
        match *refused {
            Refused::Closed => CommitError::NotPrimary,
            Refused::Full { bytes } => {
                CommitError::QueueFull { bytes, bytes_max: self.shared().config.queue_bytes_max }
            }
        }
    }

    async fn wait_for_outcome(
        &self,
        session: &Session,
        awaited: Awaited,
        deadline: Instant,
    ) -> Result<Executed, CommitError> {
        let waiter = awaited.waiter;
        let (waiter, already_done, succeeded, output) = match awaited.decided(&session.visible, deadline).await? {
            Decision::Rejected { error, basis } => {
                return wait_for_basis(session, basis, waiter, deadline).await.and(Err(error));
            }
            Decision::Unwritten { output, basis } => {
                wait_for_basis(session, basis, waiter, deadline).await?;
                let committed = Committed { position: self.shared().visible_now(), already_done: false };
                return Ok(Executed { committed, succeeded: true, output });
            }
            Decision::Appended { position, succeeded, output, .. } => {
                (Waiter { position, ..waiter }, false, succeeded, output)
            }
            Decision::AlreadyDone { position, succeeded } => {
                (Waiter { position, level: at_least_on(waiter.level), ..waiter }, true, succeeded, Output::None)
            }
        };
        let committed = self.wait_for_acknowledgement(session, waiter, already_done, deadline).await?;
        Ok(Executed { committed, succeeded, output })
    }

    pub(crate) async fn wait_for_acknowledgement(
        &self,
        session: &Session,
        waiter: Waiter,
        already_done: bool,
        deadline: Instant,
    ) -> Result<Committed, CommitError> {
        let position = waiter.position;
        let reached = async {
            wait_for_level(&self.shared().wal, session, &waiter).await?;
            loop {
                self.wait_for_confirmation(session, &waiter).await?;
                // Nothing waits after the gate, because it counts the commit as acknowledged now.
                let Err(awaited) = session.async_lag.admit(position.lsn, &*self.shared().clock) else { return Ok(()) };
                session.async_lag.held.wait(awaited, &waiter).await?;
            }
        };
        match with_deadline(deadline, reached).await {
            Ok(()) => Ok(Committed { position, already_done }),
            Err(why) => Err(CommitError::Unknown { position: Some(position), why }),
        }
    }

    /// Waits until a majority confirms this primary. This is the last step before an acknowledgement, so it also checks
    /// that the session is still open.
    async fn wait_for_confirmation(&self, session: &Session, waiter: &Waiter) -> Result<(), UnknownReason> {
        let shared = self.shared();
        let now = || shared.clock.boot_time();
        if shared.confirmed_until.get().is_none_or(|until| now() >= until) {
            let mut confirmed_until = shared.confirmed_until.subscribe();
            tokio::select! {
                // This cannot fail: the sender lives as long as the engine.
                _ = confirmed_until.wait_for(|until| until.is_some_and(|until| now() < until)) => {}
                ended = session.unconfirmed.wait(waiter.position.lsn, waiter) => ended?,
            }
        }
        session.closed().map_or(Ok(()), Err)
    }
}

/// Waits until the commits on which an answer without a write depends are visible.
async fn wait_for_basis(session: &Session, basis: Lsn, waiter: Waiter, deadline: Instant) -> Result<(), CommitError> {
    let waiter = Waiter { position: Position::new(session.timeline, basis), ..waiter };
    with_deadline(deadline, session.visible.wait(basis, &waiter)).await.map_err(|why| CommitError::NotDecided { why })
}

async fn wait_for_level(wal: &Wal, session: &Session, waiter: &Waiter) -> Result<(), UnknownReason> {
    let lsn = waiter.position.lsn;
    match waiter.level {
        DurabilityLevel::Off => Ok(()),
        DurabilityLevel::Local => {
            // Other WAL can take the place of this commit only after the session was closed, which the last step checks.
            let mut flushed = wal.flushed();
            tokio::select! {
                true = async { flushed.wait_for(|flushed| *flushed >= lsn).await.is_ok() } => Ok(()),
                ended = session.flushed.wait(lsn, waiter) => ended,
            }
        }
        DurabilityLevel::RemoteWrite => session.remote_write.wait(lsn, waiter).await,
        DurabilityLevel::On => session.visible.wait(lsn, waiter).await,
        DurabilityLevel::RemoteApply => {
            // The applies by the standbys usually come last, so the second wait rarely takes time.
            session.remote_apply.wait(lsn, waiter).await?;
            session.visible.wait(lsn, waiter).await
        }
    }
}

async fn with_deadline(
    deadline: Instant,
    wait: impl Future<Output = Result<(), UnknownReason>>,
) -> Result<(), UnknownReason> {
    tokio::time::timeout_at(deadline, wait).await.unwrap_or(Err(UnknownReason::Deadline))
}
