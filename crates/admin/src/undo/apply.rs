//! Carries out an undo, or tries it without writing.
//!
//! The plan covers the WAL up to the beginning of the call, and the sequencer everything after that. So no write to a key goes
//! unnoticed, however long the undo takes.

use std::collections::{BTreeMap, HashMap};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1::{self, UndoOutcome};
use understudy_database::Database;
use understudy_database::forward::{Forwarding, Origin};
use understudy_database::write::{WriteRequest, Written, random_request_id};
use understudy_engine::{Action, Engine, OldState, Revert, Reverted, removed_leases};
use understudy_member::audit;
use understudy_rules::access::Caller;
use understudy_types::{LeaseId, Lsn, Position, RequestId, run_blocking};
use understudy_wal::{DecodedRecord, Expiry, Record};

use super::log::{Cursor, Log};
use super::old_values::{OldValues, Wanted, read_error};
use super::plan::{Fate, Plan};
use super::selection::Selection;
use super::{Outbox, UNDO, refused};

const PLAN_BYTES_MAX: usize = 32 << 20;
/// Other commits wait while the sequencer checks these keys.
const COMMIT_KEYS_MAX: usize = 500;
/// With its metadata, this fits into the smallest segment. A larger value gets a commit of its own.
const COMMIT_BYTES_MAX: usize = 128 << 10;
const REUSED_LEASES_MAX: usize = 100_000;
const RATE_LIMIT_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Undo {
    pub database: Arc<Database>,
    pub caller: Caller,
    pub is_dry_run: bool,
    pub outbox: Outbox<v1::UndoChangesResponse>,
}

/// One reading of the WAL, for a range of the selected keys.
struct Pass {
    plan: Plan,
    /// The present leases that have the id of an earlier one, and where that one ended.
    reused_leases: HashMap<LeaseId, Lsn>,
}

/// The keys of one commit and one message.
#[derive(Default)]
struct Batch {
    /// `None` for those in `old`, about which the sequencer decides.
    outcomes: BTreeMap<Bytes, Option<UndoOutcome>>,
    old: Vec<OldState>,
}

impl Undo {
    pub async fn run(self, mut log: Log, asked: v1::CommitSelection) -> Result<(), RpcError> {
        let engine = log.engine.clone();
        let _since_plan = engine.hold_history(log.end.lsn);
        let selection = Selection::resolve(&mut log, asked).await?;
        if let Some(missing) = selection.missing_wal {
            return Err(missing);
        }
        let _old_values = engine.hold_history(selection.after.max(engine.store().horizon().versions_below));

        let wal = engine.hold_wal(UNDO, selection.after.max(engine.wal().first()));
        let mut space = log.node.space.clone();
        let hold_wal_while_space_lasts = async {
            drop(space.wait_for(|space| !space.allows_backups()).await);
            drop(wal);
            pending().await
        };
        tokio::select! {
            outcome = self.undo(&mut log, &selection) => outcome,
            never = hold_wal_while_space_lasts => never,
        }
    }

    async fn undo(&self, log: &mut Log, selection: &Selection) -> Result<(), RpcError> {
        let mut pass = Pass::read(log, selection, Bytes::new()).await?;
        let mut summary = pass.plan.summary.clone();
        let Some(series) = pass.plan.own_series else { return self.announce(summary).await };

        let lsn_of = |commit: &Option<v1::CommitSummary>| {
            commit.as_ref().and_then(|commit| commit.position).map_or(Lsn::INVALID, |at| Position::from(at).lsn)
        };
        let prefix = pass.plan.common_prefix.clone().unwrap_or_default();
        let wanted = Wanted { first: lsn_of(&summary.first), last: lsn_of(&summary.last), prefix };
        let values = OldValues::open(log, &wanted).await?;
        if values.may_lack_keys() {
            // Every old value is read once before anything changes.
            while let Some((rest, _)) = pass.next_batch(log, &values).await? {
                pass = rest;
            }
            pass = Pass::read(log, selection, Bytes::new()).await?;
        }

        if !self.is_dry_run {
            let details = format!("{} commits from {} to {}", summary.commits, wanted.first, wanted.last);
            audit::outcome(&self.caller, "the start of an undo", details, &Ok(()));
        }
        summary.source = values.source().to_owned();
        summary.warning =
            values.doubt().map(|doubt| format!("{doubt}; no better backup could be used")).unwrap_or_default();
        self.announce(summary).await?;

        let mut done = 0;
        while let Some((rest, batch)) = pass.next_batch(log, &values).await? {
            pass = rest;
            done += batch.outcomes.len() as u64;
            self.outbox.send(self.decide(batch, log.end.lsn, series).await?).await?;
            log.report(
                if self.is_dry_run { "checking keys" } else { "undoing" },
                done,
                done + pass.plan.keys.len() as u64,
            );
        }
        Ok(())
    }

    async fn announce(&self, plan: v1::UndoPlan) -> Result<(), RpcError> {
        self.outbox.send(v1::UndoChangesResponse { plan: Some(plan), ..Default::default() }).await
    }

    async fn decide(&self, batch: Batch, checked: Lsn, series: RequestId) -> Result<v1::UndoChangesResponse, RpcError> {
        let mut response = v1::UndoChangesResponse::default();
        let mut decided = Vec::new();
        if !batch.old.is_empty() {
            let written = self.write(Revert { checked, keys: batch.old, is_dry_run: self.is_dry_run }, series).await?;
            let has_written = written.reverted.iter().any(|outcome| outcome.writes()) && !self.is_dry_run;
            response.position = has_written.then(|| written.committed.position.into());
            decided = written.reverted;
        }

        let mut decided = decided.into_iter().map(outcome_of);
        for (key, known) in batch.outcomes {
            let outcome = known.or_else(|| decided.next()).ok_or_else(|| RpcError::internal("a key has no outcome"))?;
            response.keys.push(v1::UndoKey { key, outcome: outcome.into() });
        }
        Ok(response)
    }

    async fn write(&self, revert: Revert, series: RequestId) -> Result<Written, RpcError> {
        let request_id = Some(random_request_id()?.in_series_of(series));
        let request = WriteRequest { request_id, ..WriteRequest::new(Action::Revert(Arc::new(revert))) };
        loop {
            let origin = Origin { caller: &self.caller, forwarding: Forwarding::Never };
            let deadline = Instant::now() + self.database.commit_deadline();
            match self.database.write_one(origin, request.clone(), deadline).await {
                Err(error) if error.reason == Reason::RateLimited => sleep(RATE_LIMIT_PAUSE).await,
                written => return written,
            }
        }
    }
}

impl Pass {
    async fn read(log: &mut Log, selection: &Selection, start: Bytes) -> Result<Self, RpcError> {
        let mut pass =
            Self { plan: Plan::new(selection.clone(), start, PLAN_BYTES_MAX), reused_leases: HashMap::new() };
        let end = log.end.lsn;
        let mut cursor = Cursor::new(selection.after, end);
        while let Some(records) = log.next(&mut cursor).await? {
            let engine = log.engine.clone();
            pass = run_blocking(move || {
                records.iter().try_for_each(|record| pass.note(record, &engine, end)).map(|()| pass)
            })
            .await?;
        }
        Ok(pass)
    }

    /// Blocks on IO.
    fn note(&mut self, record: &DecodedRecord, engine: &Engine, end: Lsn) -> Result<(), RpcError> {
        let Record::Commit(commit) = &record.record else { return Ok(()) };
        self.plan.selection.check_time(record)?;
        self.plan.note(record);

        for lease in removed_leases(commit) {
            if engine.lease(lease, &[], end).map_err(read_error)?.is_some() {
                self.reused_leases.insert(lease, record.end);
            }
        }
        if self.reused_leases.len() > REUSED_LEASES_MAX {
            return Err(refused(format!(
                "over {REUSED_LEASES_MAX} leases were granted again since; restore a backup instead"
            )));
        }
        Ok(())
    }

    /// Reads the WAL again when the keys of this pass are used up. `None` after the last key.
    async fn next_batch(mut self, log: &mut Log, values: &Arc<OldValues>) -> Result<Option<(Self, Batch)>, RpcError> {
        if self.plan.keys.is_empty() {
            let Some(next) = self.plan.next.take() else { return Ok(None) };
            self = Self::read(log, &self.plan.selection, next).await?;
        }
        let values = Arc::clone(values);
        run_blocking(move || self.take_batch(&values).map(|batch| Some((self, batch)))).await
    }

    /// Blocks on IO.
    fn take_batch(&mut self, values: &OldValues) -> Result<Batch, RpcError> {
        let mut batch = Batch::default();
        let mut bytes = 0;
        while batch.outcomes.len() < COMMIT_KEYS_MAX
            && let Some((key, fate)) = self.plan.keys.first_key_value()
        {
            let mut old = OldState { key: key.clone(), value: None };
            let outcome = match *fate {
                Fate::Changed => Some(UndoOutcome::Changed),
                Fate::Undone => Some(UndoOutcome::AlreadyDone),
                Fate::RevertBefore(lsn) => {
                    old.value = values.before(key, lsn)?;
                    self.has_replaced_lease(&old, lsn).then_some(UndoOutcome::LeaseEnded)
                }
            };
            bytes += old.bytes();
            if bytes > COMMIT_BYTES_MAX && !batch.outcomes.is_empty() {
                break;
            }

            self.plan.keys.pop_first();
            batch.outcomes.insert(old.key.clone(), outcome);
            if outcome.is_none() {
                batch.old.push(old);
            }
        }
        Ok(batch)
    }

    fn has_replaced_lease(&self, old: &OldState, since: Lsn) -> bool {
        let Some((_, Expiry::Lease(lease))) = &old.value else { return false };
        self.reused_leases.get(lease).is_some_and(|ended| *ended >= since)
    }
}

fn outcome_of(reverted: Reverted) -> UndoOutcome {
    match reverted {
        Reverted::Restored => UndoOutcome::Restored,
        Reverted::Deleted => UndoOutcome::Deleted,
        Reverted::Expired | Reverted::AlreadyExpired => UndoOutcome::Expired,
        Reverted::AlreadyAbsent => UndoOutcome::AlreadyDone,
        Reverted::Changed => UndoOutcome::Changed,
        Reverted::LeaseEnded => UndoOutcome::LeaseEnded,
        Reverted::ForeignLease => UndoOutcome::ForeignLease,
        Reverted::Locked => UndoOutcome::Locked,
    }
}
