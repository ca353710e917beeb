//! The sequencer: the thread that puts the commits of one timeline in order and appends them to the WAL.
//!
//! It takes a batch from the queue. For each commit it looks up the request id, checks the preconditions against the
//! latest state (first the pending commits, then the store) and encodes the record. Then it appends the whole batch at
//! once. It blocks only on reads of the store. The flush, the acknowledgements and the visibility come later; the
//! callers wait for them.
//!
//! A commit is never missed while it moves from the pending commits to the store: see [`crate::pending`]. A decision
//! may depend on commits that are not safe yet. Every answer except "appended" therefore names the LSN that must be
//! visible before the client gets the answer (INV-VISIBLE).

use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use understudy_store::{StoreError, UsedRequest};
use understudy_types::{Lsn, Position, RequestId, WatchExt};
use understudy_wal::{Appender, CommitRecord, Record, ops_digest};

use crate::clock::next_record_time;
use crate::commit::{CommitError, Condition, Precondition, UnknownReason};
use crate::error::EngineFailure;
use crate::gc::Horizons;
use crate::pending::Pending;
use crate::queue::{Decision, Entry, OVERHEAD_BYTES, Queued, Reply};
use crate::session::Session;
use crate::shared::Shared;

/// Bytes of commits that are appended at once, unless a single commit is larger.
const BATCH_BYTES_MAX: u64 = 1 << 20;

pub(crate) struct Sequencer {
    shared: Arc<Shared>,
    session: Arc<Session>,
    appender: Appender,
    pending: Pending,
    horizons: Horizons,
    /// Time of the last record.
    time_us: i64,
}

type Answer = Result<Decision, CommitError>;

/// The latest value of a key.
struct Latest {
    value: Option<Bytes>,
    /// The commit that wrote or deleted the value; invalid if none is known.
    version: Position,
    /// Must be visible before a client may learn of this value; invalid if the value is visible already.
    basis: Lsn,
}

impl Sequencer {
    /// `time_us` is the commit time of the last record before the first commit.
    pub(crate) fn new(
        shared: Arc<Shared>,
        session: Arc<Session>,
        appender: Appender,
        pending: Pending,
        time_us: i64,
    ) -> Self {
        // Assume that no horizon covers the commits of earlier primaries yet.
        let horizons = Horizons::new(shared.store.horizon(), appender.next());
        Self { shared, session, appender, pending, horizons, time_us }
    }

    /// Runs until the session is closed.
    pub(crate) fn run(mut self) {
        while let Some(batch) = self.session.queue.take(BATCH_BYTES_MAX) {
            let charge = batch.charge();
            let (answers, failure) = self.sequence(batch.commits);
            let failure = failure.or_else(|| self.advance_horizon().err().map(EngineFailure::from));
            // This comes before the answers. Otherwise a client's next commit could be refused because this one still
            // counts twice, as queued and as unconfirmed.
            self.session.queue.release(charge);
            for (reply, answer) in answers {
                // This fails if the caller has gone away.
                reply.send(answer).ok();
            }
            if let Some(failure) = failure {
                self.shared.fail(failure);
                self.session.close(UnknownReason::Failed);
            }
        }
    }

    /// Decides on a batch of commits and appends those that are accepted. If the store or the WAL fails, their outcome
    /// is unknown.
    fn sequence(&mut self, commits: Vec<Queued>) -> (Vec<(Reply, Answer)>, Option<EngineFailure>) {
        let visible = self.shared.visible_now().lsn;
        self.pending.prune(visible);
        self.time_us = next_record_time(self.time_us, self.shared.clock.now_us());
        let taken = self.shared.observer().map(|_| Instant::now());
        let start = self.appender.next();
        let mut bytes = BytesMut::new();
        let mut answers = Vec::with_capacity(commits.len());
        let mut failure = None;
        for commit in commits {
            let Queued { entry, reply, queued, trace, .. } = commit;
            if reply.is_closed() {
                // The caller has gone away: the commit is dropped, not written.
                continue;
            }
            // A seal waits for this batch, so commits that are not encoded yet are refused.
            let over = failure.is_some() || self.session.closed().is_some();
            let answer = match over {
                true => Err(CommitError::NotPrimary),
                false => self.decide(entry, visible, &mut bytes).unwrap_or_else(|error| {
                    failure = Some(error);
                    Err(CommitError::NotDecided { why: UnknownReason::Failed })
                }),
            };
            if let (Some(observer), Some(queued), Some(taken)) = (self.shared.observer(), queued, taken)
                && let Ok(Decision::Appended { position, .. }) = &answer
            {
                observer.sequenced(queued, taken, position.lsn, trace);
            }
            answers.push((reply, answer));
        }
        if failure.is_none() {
            failure = self.append(taken, start, bytes).err().map(EngineFailure::from);
        }
        if failure.is_some() {
            answers.iter_mut().for_each(|(_, answer)| unknown_if_appended(answer));
        }
        (answers, failure)
    }

    /// Appends a GC horizon if one is due.
    fn advance_horizon(&mut self) -> Result<(), understudy_wal::WalError> {
        let (now, visible) = (self.shared.clock.monotonic(), self.shared.visible_now().lsn);
        if self.session.closed().is_some() {
            return Ok(());
        }
        let Some(horizon) = self.horizons.next(now, visible, &self.shared.history_retention) else { return Ok(()) };
        let start = self.appender.next();
        let mut bytes = BytesMut::new();
        let record = Record::GcHorizon(horizon);
        self.appender.append(&mut bytes, &record, self.time_us).expect("a horizon record fits into a segment");
        self.append(None, start, bytes)
    }

    fn append(&self, taken: Option<Instant>, start: Lsn, bytes: BytesMut) -> Result<(), understudy_wal::WalError> {
        if bytes.is_empty() {
            return Ok(());
        }
        if let (Some(observer), Some(taken)) = (self.shared.observer(), taken) {
            // Observed before the append: the WAL writer may flush the batch before this thread continues.
            observer.appended(taken, start, self.appender.next(), Instant::now());
        }
        let end = self.shared.wal.append(start, bytes.freeze())?;
        assert!(end == self.appender.next(), "the WAL must end where the appender ends");
        Ok(())
    }

    /// Encodes an entry into `bytes`, unless it is refused or unnecessary.
    fn decide(&mut self, entry: Entry, visible: Lsn, bytes: &mut BytesMut) -> Result<Answer, EngineFailure> {
        match entry {
            Entry::Commit { record, preconditions } => {
                Ok(self.decide_commit(record, &preconditions, visible, bytes)?)
            }
            Entry::RestorePoint(name) => Ok(self.check_space().map(|()| {
                let position = self.encode(&Record::RestorePoint(name), bytes);
                self.appended(position)
            })),
            Entry::Noop => Ok(self.check_space().map(|()| {
                let position = self.encode(&Record::Noop, bytes);
                self.appended(position)
            })),
            Entry::Filler { until } => {
                let next = Position::new(self.session.timeline, self.appender.next());
                let is_empty = self.shared.config.segment_size.offset_of(next.lsn) == 0;
                if next.lsn >= until || is_empty {
                    return Ok(Ok(Decision::AlreadyDone(next)));
                }
                Ok(self.check_space().map(|()| {
                    let end = self.appender.fill(bytes, self.time_us);
                    self.appended(Position::new(self.session.timeline, end))
                }))
            }
        }
    }

    /// On a full disk, nothing is written.
    fn check_space(&self) -> Result<(), CommitError> {
        let space = self.shared.space.get();
        let (free_bytes, needed_bytes) = (space.free_bytes, space.needed_for_writes());
        if space.refuses_writes { Err(CommitError::NoSpace { free_bytes, needed_bytes }) } else { Ok(()) }
    }

    fn encode(&mut self, record: &Record, bytes: &mut BytesMut) -> Position {
        let end = self.appender.append(bytes, record, self.time_us).expect("checked before it was queued");
        Position::new(self.session.timeline, end)
    }

    fn appended(&self, position: Position) -> Decision {
        Decision::Appended { position, time_us: self.time_us }
    }

    /// Checks one commit and, if it is accepted, encodes it into `bytes`.
    fn decide_commit(
        &mut self,
        record: CommitRecord,
        preconditions: &[Precondition],
        visible: Lsn,
        bytes: &mut BytesMut,
    ) -> Result<Answer, StoreError> {
        if let Some(id) = &record.request_id {
            let used = match self.pending.request(id) {
                Some(used) => Some(used),
                None => self.shared.store.request(id)?,
            };
            if let Some(used) = used {
                return Ok(Ok(answer_repeated(*id, &record, used)));
            }
        }
        for precondition in preconditions {
            let latest = self.latest(&precondition.key, visible)?;
            if !holds(&precondition.condition, &latest) {
                let found = latest.value.is_some().then_some(latest.version);
                let error = CommitError::PreconditionFailed { precondition: precondition.clone(), found };
                return Ok(Ok(Decision::Rejected { error, basis: latest.basis }));
            }
        }
        // The space check comes last: on a full disk, repeated requests and failed preconditions still get their usual
        // answers.
        if let Err(error) = self.check_space() {
            return Ok(Err(error));
        }
        // Limits the index of pending commits, however small their operations are in the WAL.
        let bytes_max = self.shared.config.queue_bytes_max;
        if self.pending.operations() as u64 * OVERHEAD_BYTES >= bytes_max {
            return Ok(Err(CommitError::QueueFull { bytes: self.shared.unconfirmed_bytes(), bytes_max }));
        }
        let record = Record::Commit(record);
        let position = self.encode(&record, bytes);
        if let Record::Commit(commit) = &record {
            self.pending.add(position, commit);
            self.horizons.note_commit(position.lsn);
        }
        Ok(Ok(self.appended(position)))
    }

    /// The latest state of `key`, including pending commits.
    fn latest(&self, key: &Bytes, visible: Lsn) -> Result<Latest, StoreError> {
        if let Some(pending) = self.pending.key(key) {
            return Ok(Latest { value: pending.value.clone(), version: pending.version, basis: pending.version.lsn });
        }
        // No pending commit wrote the key, so the visible value is the latest.
        let stored = self.shared.store.get(key, visible)?;
        let (value, version) = stored.map_or((None, Position::default()), |found| (Some(found.value), found.version));
        Ok(Latest { value, version, basis: Lsn::INVALID })
    }
}

/// Answers a commit with a known request id: either it is the same commit, or the id is misused.
fn answer_repeated(request_id: RequestId, record: &CommitRecord, used: UsedRequest) -> Decision {
    let UsedRequest { position, digest } = used;
    if digest.is_none_or(|digest| digest == ops_digest(&record.ops)) {
        return Decision::AlreadyDone(position);
    }
    Decision::Rejected { error: CommitError::RequestIdReused { request_id, position }, basis: position.lsn }
}

/// The WAL took an unknown part of the batch.
fn unknown_if_appended(answer: &mut Answer) {
    if let Ok(Decision::Appended { position, .. }) = *answer {
        *answer = Err(CommitError::Unknown { position: Some(position), why: UnknownReason::Failed });
    }
}

fn holds(condition: &Condition, latest: &Latest) -> bool {
    match (condition, &latest.value) {
        (Condition::Absent, value) => value.is_none(),
        (Condition::Present, value) => value.is_some(),
        (Condition::ValueEquals(expected), Some(value)) => expected == value,
        (Condition::VersionEquals(expected), Some(_)) => *expected == latest.version,
        (Condition::ValueEquals(_) | Condition::VersionEquals(_), None) => false,
    }
}
