//! The decider turns a write into a record to append, a refusal, or an answer that needs no record.
//!
//! The decider runs on the sequencer's thread, one write at a time, so no other commit falls between the checks of a
//! write and its record. It checks the request id and the preconditions, runs the action on an
//! [overlay](crate::write::overlay), builds the record, and checks the locks and the size.
//!
//! The decider knows what the store does not know yet: the pending commits, the locks, the catalog, and how far expiry
//! has come. A write changes this state only in [`Decider::note_appended`], because the sequencer may still refuse a
//! record, and decides a write again after a cache miss.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use understudy_store::{Space, StoreError, Values, VersionedValue};
use understudy_types::limits::{LimitError, TXN_PAGES_MAX};
use understudy_types::{GlobalId, Lsn, Position, RequestId};
use understudy_wal::{CommitRecord, Expiry, Op, Outcome, max_commit_bytes};

use crate::expiry::{Expirer, ExpiryStep, StepContext, leases};
use crate::logical::catalog::Catalog;
use crate::logical::stamps::{self, Cause, Stamper};
use crate::logical::{slots, subscriptions};
use crate::open_timeline::OpenTimeline;
use crate::shared::Shared;
use crate::tables::{self, StoredPrepared, millis_rounded_up};
use crate::txn::evaluate::Evaluation;
use crate::txn::locks::Locks;
use crate::txn::{Txn, two_phase};
use crate::write::commit::{CommitError, Condition, Precondition};
use crate::write::overlay::{CacheFirstSnapshot, OverlayError, TxnOverlay};
use crate::write::pending::PendingCommits;
use crate::write::queue::Decision;
use crate::write::request::{Action, Author, Output, Refusal, Write};

/// The largest results of a transaction that its decision carries. The caller computes larger ones again, so that the
/// commits that wait for a standby hold little memory.
const KEPT_RESULT_BYTES_MAX: usize = 16 << 10;

/// The largest record, however large a segment is, because a record must fit into the messages of replication. The
/// largest `Commit` is within this limit.
const RECORD_BYTES_MAX: u64 = 16 << 20;

/// What the sequencer has to do with a write.
pub(crate) enum Verdict {
    /// Append the record, if the disk has space for it.
    Append { record: CommitRecord, succeeded: bool, output: Output },
    /// Append nothing, and send this decision to the caller.
    Answer(Decision),
    /// Nothing is decided, because a key is not cached. [Read ahead](crate::write::read_ahead), and ask again.
    CacheMiss,
}

pub(crate) struct Decider {
    shared: Arc<Shared>,
    open_timeline: Arc<OpenTimeline>,
    pub pending: PendingCommits,
    /// The locks of the prepared transactions, as of the end of the WAL.
    locks: Locks,
    /// The slots and subscriptions, as of the end of the WAL.
    catalog: Catalog,
    /// An LSN after which no user's key has changed.
    last_key_change: Lsn,
    pub expirer: Expirer,
}

impl Decider {
    /// Creates the decider of a new timeline from the state at the end of the WAL.
    pub(crate) fn new(
        shared: Arc<Shared>,
        open_timeline: Arc<OpenTimeline>,
        pending: PendingCommits,
        locks: Locks,
        catalog: Catalog,
    ) -> Self {
        *open_timeline.prepared.lock() = locks.summary();

        let expirer = Expirer::new(&open_timeline.timers);
        let last_key_change = shared.wal.end().lsn;
        Self { shared, open_timeline, pending, locks, catalog, last_key_change, expirer }
    }

    /// Decides a write. `snapshot` must be at the visible LSN to which the pending commits were pruned. `digest` is that
    /// of the write's action, and `time_us` is the commit time that the record gets.
    pub(crate) fn decide(
        &mut self,
        snapshot: &mut dyn CacheFirstSnapshot,
        write: &Write,
        digest: u64,
        time_us: i64,
    ) -> Result<Verdict, StoreError> {
        if let Some(request_id) = write.request_id
            && let Some(decision) = self.check_request_id(request_id, digest)?
        {
            return Ok(Verdict::Answer(decision));
        }

        let is_closed = || self.open_timeline.closed().is_some();
        let mut overlay = TxnOverlay::cache_first(snapshot, &self.pending, &is_closed);
        match self.decide_on_overlay(&mut overlay, write, digest, time_us) {
            Ok(verdict) => Ok(verdict),
            Err(OverlayError::CacheMiss) => Ok(Verdict::CacheMiss),
            Err(OverlayError::Store(error)) => Err(error),
            Err(OverlayError::Interrupted) => {
                Ok(Verdict::Answer(Decision::Rejected { error: CommitError::NotPrimary, basis: Lsn::INVALID }))
            }
            Err(OverlayError::Refused(refusal)) => {
                if let Refusal::Locked { .. } = refusal {
                    self.shared.count(|stats| stats.lock_conflicts += 1);
                }
                Ok(Verdict::Answer(Decision::Rejected { error: CommitError::Refused(refusal), basis: overlay.basis }))
            }
        }
    }

    /// Decides a write whose request id an earlier commit has used: the write is either a retry, or misuses the id.
    /// Returns `None` if the id is new.
    fn check_request_id(&self, request_id: RequestId, digest: u64) -> Result<Option<Decision>, StoreError> {
        let earlier = match self.pending.request(&request_id) {
            Some(earlier) => Some(earlier),
            None => self.shared.store.request(&request_id)?,
        };
        let Some(earlier) = earlier else { return Ok(None) };
        let position = earlier.position;

        // A commit that an older binary has applied has no digest, and matches every request.
        if earlier.digest.is_none_or(|earlier_digest| earlier_digest == digest) {
            return Ok(Some(Decision::AlreadyDone { position, succeeded: earlier.succeeded }));
        }

        let error = CommitError::RequestIdReused { request_id, position };
        Ok(Some(Decision::Rejected { error, basis: position.lsn }))
    }

    /// Does the part of [`Decider::decide`] that reads keys.
    fn decide_on_overlay(
        &self,
        overlay: &mut TxnOverlay<'_>,
        write: &Write,
        digest: u64,
        time_us: i64,
    ) -> Result<Verdict, OverlayError> {
        let action = &write.action;
        if let Action::Commit(commit) = action
            && let Some(error) = first_failed_precondition(overlay, &commit.preconditions)?
        {
            return Ok(Verdict::Answer(Decision::Rejected { error, basis: overlay.basis }));
        }

        let (succeeded, output) = self.run_action(overlay, write, time_us)?;
        let (keys_written, _) = overlay.written();
        if action.may_be_unwritten() && keys_written == 0 {
            return Ok(Verdict::Answer(Decision::Unwritten { output, basis: overlay.basis }));
        }

        let record = self.build_record(overlay, write, Outcome { digest, succeeded }, time_us)?;

        if let Action::Commit(_) | Action::Txn(_) | Action::Merge(_) | Action::Subscription(..) = action {
            self.locks.check_writes(record.ops.iter().map(Op::key), overlay)?;
        }
        self.check_size(record.encoded_bytes())?;
        if let Action::Commit(_) | Action::Txn(_) | Action::Revert(_) = action {
            self.check_replicated_size(&record)?;
        }

        Ok(Verdict::Append { record, succeeded, output })
    }

    /// Runs the action of a write, and leaves its changes in the overlay. Returns whether the action has succeeded, and
    /// its output.
    fn run_action(
        &self,
        overlay: &mut TxnOverlay<'_>,
        write: &Write,
        time_us: i64,
    ) -> Result<(bool, Output), OverlayError> {
        let author = &write.author;
        // Plain commits do not need the cluster clock, which takes a lock.
        let now_ms = if let Action::Commit(_) = write.action { 0 } else { self.now_ms() };

        // Arms that do not return early have succeeded, and have no output.
        match &write.action {
            Action::Commit(commit) => write_ops(overlay, &commit.ops)?,
            Action::Txn(txn) => return self.run_txn(overlay, txn, None, author, now_ms, time_us),
            Action::Prepare { id, txn } => {
                two_phase::check_unused(overlay, id)?;
                return self.run_txn(overlay, txn, Some(id), author, now_ms, time_us);
            }
            Action::Finish { id, commit } => two_phase::finish(overlay, id, *commit, author, now_ms)?,
            Action::Grant { lease, ttl } => leases::grant(overlay, *lease, millis_rounded_up(*ttl), author, now_ms)?,
            Action::KeepAlive(lease) => {
                let ttl_ms = leases::keep_alive(overlay, &self.open_timeline.timers, *lease, author, now_ms)?;
                if self.expirer.only_extends(*lease, overlay.basis) {
                    overlay.basis = Lsn::INVALID;
                }
                self.shared.count(|stats| stats.keep_alives += 1);
                return Ok((true, Output::Ttl(Duration::from_millis(ttl_ms))));
            }
            Action::Revoke(lease) => {
                let is_gone = leases::revoke(overlay, &self.locks, *lease, author, now_ms)?;
                return Ok((is_gone, Output::None));
            }
            Action::Slot(name, action) => slots::run(overlay, &self.catalog, name, action, self.last_key_change)?,
            Action::Subscription(name, action) => {
                let succeeded = subscriptions::run(overlay, &self.catalog, name, action, self.last_key_change, now_ms)?;
                return Ok((succeeded, Output::None));
            }
            Action::Merge(merge) => merge.run(overlay, &self.catalog, time_us, self.record_bytes_max())?,
            Action::Revert(revert) => {
                let outcomes = revert.run(overlay, &*self.shared.store, &self.locks, author, now_ms)?;
                return Ok((true, Output::Reverted(outcomes)));
            }
            Action::Revisions(revisions) => revisions.store(overlay)?,
            Action::Sweep { keys, written } => stamps::sweep(overlay, &self.catalog, keys, *written, time_us)?,
        }
        Ok((true, Output::None))
    }

    /// Runs a transaction. With `prepare_as`, the writes are stored as a prepared transaction with that id instead of
    /// taking effect. Returns whether the compares have held, and the results unless they are large.
    fn run_txn(
        &self,
        overlay: &mut TxnOverlay<'_>,
        txn: &Txn,
        prepare_as: Option<&GlobalId>,
        author: &Author,
        now_ms: u64,
        time_us: i64,
    ) -> Result<(bool, Output), OverlayError> {
        overlay.pages_left = TXN_PAGES_MAX;
        let mut evaluation = Evaluation::new(overlay, author, now_ms);
        if prepare_as.is_some() {
            // A prepared transaction also locks what it has read.
            evaluation.reads = Some(Vec::new());
        }

        let result = evaluation.run(txn)?;
        let succeeded = result.succeeded;
        let is_small = evaluation.result_bytes <= KEPT_RESULT_BYTES_MAX;

        if let Some(id) = prepare_as
            && let Some(reads) = evaluation.reads
        {
            let writes = self.take_writes_to_prepare(overlay, now_ms)?;
            if succeeded {
                let user = author.user.clone();
                let prepared =
                    StoredPrepared { clock_ms: now_ms, time_us, user, user_id: author.user_id, writes, reads };
                two_phase::prepare(overlay, &self.locks, id, prepared)?;
            }
        }

        let output = if is_small { Output::Results(result) } else { Output::None };
        Ok((succeeded, output))
    }

    /// Takes the writes of a transaction out of the overlay, so that they can be stored for a later commit.
    fn take_writes_to_prepare(&self, overlay: &mut TxnOverlay<'_>, now_ms: u64) -> Result<Vec<Op>, OverlayError> {
        let writes = overlay.finish();

        // The commit of a prepared transaction must not fail, so its size is checked now.
        let system_bytes: u64 = writes.system.iter().map(Op::encoded_bytes).sum();
        self.check_size(stamps::stamped_bytes_max(writes.ops.iter()) + system_bytes + two_phase::FINISH_BYTES)?;

        // A transaction that sets a deadline stores the cluster clock. That write takes effect now.
        if writes.system.iter().any(|op| *op.key() == tables::CLOCK_KEY) {
            overlay.store_clock(now_ms)?;
        }
        Ok(writes.ops)
    }

    /// Turns the changes in the overlay into the WAL record of `write`.
    fn build_record(
        &self,
        overlay: &mut TxnOverlay<'_>,
        write: &Write,
        outcome: Outcome,
        time_us: i64,
    ) -> Result<CommitRecord, OverlayError> {
        let action = &write.action;
        let mut record = if let Action::Merge(_) | Action::Subscription(..) = action {
            // The writes from the source of a subscription keep their stamps.
            overlay.finish()
        } else {
            let cause = if let Action::Revoke(_) = action { Cause::Expiry } else { Cause::Write };
            self.stamp_and_finish(overlay, cause, time_us)?
        };

        // A retry needs the outcome. If the record has exactly the requested operations, the outcome follows from them.
        let is_verbatim =
            matches!(action, Action::Commit(commit) if commit.ops.len() == record.ops.len()) && !record.has_metadata();
        record.request_id = write.request_id;
        record.outcome = if write.request_id.is_some() && !is_verbatim { Some(outcome) } else { None };

        // An undo must be able to restore the largest value. Such a record goes without the mark of an undo, and looks
        // like a client's write.
        if let Action::Revert(_) = action
            && record.encoded_bytes() > self.record_bytes_max()
        {
            record.system.retain(|op| *op.key() != tables::LAST_UNDO_KEY);
        }

        // The limit of a commit's size is the same for all users, so the largest commits go without the user's name.
        if !write.author.user.is_empty() && !record.ops.is_empty() {
            record.user = Bytes::copy_from_slice(write.author.user.as_bytes());
            if record.encoded_bytes() > self.record_bytes_max() {
                record.user.clear();
            }
        }

        // The largest commits of a source leave no room for the subscription's counters. Such a record goes without
        // them, because a counter must not stop a subscription.
        if let Action::Merge(merge) = action
            && record.encoded_bytes() > self.record_bytes_max()
        {
            let tally_key = tables::tally_key(merge.id);
            record.system.retain(|op| *op.key() != tally_key);
        }

        Ok(record)
    }

    /// Stamps the writes of a client or of expiry, and takes them out of the overlay as a record.
    fn stamp_and_finish(
        &self,
        overlay: &mut TxnOverlay<'_>,
        cause: Cause,
        time_us: i64,
    ) -> Result<CommitRecord, OverlayError> {
        let may_omit_time = self.shared.store.has_metadata();
        let stamper = Stamper { catalog: &self.catalog, cause, time_us, may_omit_time };
        stamper.stamp(overlay)?;
        Ok(overlay.finish())
    }

    /// The time until [`Decider::expire`] has work; `None` if nothing can expire.
    pub(crate) fn expiry_wait(&self) -> Option<Duration> {
        self.expirer.wait(&self.open_timeline.timers, self.now_ms(), self.shared.visible_now().lsn)
    }

    /// Runs one step of expiry, and returns its commit; `None` if the step has nothing to write. `snapshot` must be at
    /// the visible LSN to which the pending commits were pruned.
    pub(crate) fn expire(
        &mut self,
        snapshot: &mut dyn CacheFirstSnapshot,
        has_space: bool,
        is_late: &dyn Fn() -> bool,
        time_us: i64,
    ) -> Result<ExpiryStep<Option<CommitRecord>>, StoreError> {
        let timers = &self.open_timeline.timers;
        let context = StepContext { timers, locks: &self.locks, now_ms: self.now_ms(), has_space, is_late };
        let mut overlay = TxnOverlay::cache_first(snapshot, &self.pending, &|| false);

        let counts = match self.expirer.step(&mut overlay, &context).map_err(OverlayError::into_store_error)? {
            ExpiryStep::Done(counts) => counts,
            ExpiryStep::CacheMiss(keys) => return Ok(ExpiryStep::CacheMiss(keys)),
        };
        let record =
            self.stamp_and_finish(&mut overlay, Cause::Expiry, time_us).map_err(OverlayError::into_store_error)?;

        self.shared.count(|stats| {
            stats.expired_keys += record.ops.len() as u64;
            stats.expired_leases += counts.leases;
        });

        // Whatever expires also changes a system key, such as its entry in the table of deadlines.
        Ok(ExpiryStep::Done((!record.system.is_empty()).then_some(record)))
    }

    /// Updates the decider's state with a commit that ends at `position`. The sequencer must call this for every commit
    /// that it appends, before the next decision.
    pub(crate) fn note_appended(&mut self, position: Position, time_us: i64, commit: &CommitRecord) {
        self.pending.add(position, time_us, commit);
        if !commit.ops.is_empty() {
            self.last_key_change = position.lsn;
        }

        // The rest of the state follows from system keys, which most commits do not write.
        if commit.system.is_empty() {
            return;
        }
        self.catalog.note(position, commit).expect("it was just encoded");
        self.expirer.note(commit, self.now_ms());

        for op in &commit.system {
            if let Op::Delete { key } = op
                && let Some(lease) = tables::lease_of(key)
            {
                self.open_timeline.timers.forget(lease);
            }
            if let Some(id) = tables::global_id_of(op.key()) {
                self.update_locks(id, op, position.lsn);
            }
        }
    }

    /// Takes or releases the locks of the prepared transaction `id`, which `op` stores or deletes.
    fn update_locks(&mut self, id: GlobalId, op: &Op, lsn: Lsn) {
        match op {
            Op::Put { value, .. } => {
                let prepared = StoredPrepared::decode(value.clone()).expect("it was just encoded");
                self.locks.add(id, lsn, &prepared, value.len());
            }
            Op::Delete { .. } => {
                self.locks.remove(&id);
                self.shared.locks_released.send_replace(());
            }
        }

        *self.open_timeline.prepared.lock() = self.locks.summary();
    }

    /// The time of the cluster clock, by which keys and leases expire.
    fn now_ms(&self) -> u64 {
        self.open_timeline.timers.clock_ms()
    }

    /// Refuses a commit that a subscriber with the same segment size could not store, because such a commit would stop
    /// the subscription.
    fn check_replicated_size(&self, record: &CommitRecord) -> Result<(), LimitError> {
        let replicated_ops = record.ops.iter().filter(|op| self.catalog.replicated.contains(op.key()));
        self.check_size(stamps::stamped_bytes_max(replicated_ops))
    }

    fn check_size(&self, record_bytes: u64) -> Result<(), LimitError> {
        let max = self.record_bytes_max();
        if record_bytes > max {
            return Err(LimitError::Exceeded {
                what: "the commit",
                found: record_bytes,
                max,
                unit: "bytes in the WAL",
            });
        }
        Ok(())
    }

    fn record_bytes_max(&self) -> u64 {
        max_commit_bytes(self.shared.config.segment_size).min(RECORD_BYTES_MAX)
    }
}

/// Writes the operations of a plain commit into the overlay. Each one reads the previous version of its key, whose
/// metadata the new version continues.
fn write_ops(overlay: &mut TxnOverlay<'_>, ops: &[Op]) -> Result<(), OverlayError> {
    for op in ops {
        let previous = overlay.get(Space::User, op.key(), Values::Omit)?;
        match op {
            Op::Put { key, value, .. } => overlay.put(key, previous.as_ref(), value.clone(), Expiry::Never),
            Op::Delete { key } => overlay.set(key, previous.map(|previous| previous.meta), None),
        }
    }
    Ok(())
}

/// Returns the error for the first precondition that does not hold; `None` if all hold.
fn first_failed_precondition(
    overlay: &mut TxnOverlay<'_>,
    preconditions: &[Precondition],
) -> Result<Option<CommitError>, OverlayError> {
    for precondition in preconditions {
        let Precondition { key, condition } = precondition;
        let values = if matches!(condition, Condition::ValueEquals(_)) { Values::Read } else { Values::Omit };
        let found = overlay.get(Space::User, key, values)?;

        if !holds(condition, found.as_ref()) {
            let found = found.map(|found| found.version);
            return Ok(Some(CommitError::PreconditionFailed { precondition: precondition.clone(), found }));
        }
    }
    Ok(None)
}

fn holds(condition: &Condition, found: Option<&VersionedValue>) -> bool {
    match condition {
        Condition::Absent => found.is_none(),
        Condition::Present => found.is_some(),
        Condition::ValueEquals(expected) => found.is_some_and(|found| found.value == *expected),
        Condition::VersionEquals(expected) => found.is_some_and(|found| found.version == *expected),
    }
}
