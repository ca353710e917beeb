//! Carries out an undo, or tries it without writing.
//!
//! The plan covers the WAL up to the beginning of the call, and the sequencer everything after that. So no write to a key goes
//! unnoticed, however long the undo takes.
//!
//! The tied keys go back first, in groups that the sequencer writes atomically. The other keys follow in ascending order.

use std::collections::{HashMap, VecDeque};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use tokio::time::{Instant, sleep};
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1::{self, UndoOutcome};
use understudy_database::Database;
use understudy_database::forward::{Forwarding, Origin};
use understudy_database::write::{AcknowledgedWrite, WriteRequest, random_request_id};
use understudy_engine::{Action, Engine, OldState, Revert, RevertOutcome, removed_leases};
use understudy_member::audit;
use understudy_rules::access::Caller;
use understudy_rules::writes::Flow;
use understudy_store::KeySet;
use understudy_subscriber::Workers;
use understudy_types::{LeaseId, Lsn, Position, RequestId, WatchExt, run_blocking};
use understudy_wal::{DecodedRecord, Expiry, Record, max_commit_bytes};

use super::bulk::undo_request_id;
use super::key_history::KeyOutcome;
use super::log::{Cursor, Log};
use super::old_values::{CommitRange, OldValues, read_error};
use super::plan::{Order, Plan};
use super::report::{Reporter, subscribers};
use super::selection::Selection;
use super::sources::{self, Sources};
use super::times::Extent;
use super::{Outbox, UNDO, refused, whole};

const PLAN_BYTES_MAX: usize = 32 << 20;
/// Other commits wait while the sequencer checks these keys.
const COMMIT_KEYS_MAX: usize = 1_000;
/// With its metadata, this fits into the smallest segment. A larger value or group gets a commit of its own.
const COMMIT_BYTES_MAX: usize = 128 << 10;
/// The size in the WAL of keys that must go back together, unless a segment is smaller.
const GROUP_BYTES_MAX: u64 = 8 << 20;
/// More than a key needs in a record beyond its value, and its own bytes in up to three indexes.
const KEY_OVERHEAD_BYTES: usize = 128;
const REUSED_LEASES_MAX: usize = 100_000;
const RATE_LIMIT_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Undo {
    pub database: Arc<Database>,
    pub workers: Workers,
    pub caller: Caller,
    pub options: v1::UndoOptions,
    pub is_dry_run: bool,
    pub outbox: Outbox<v1::UndoChangesResponse>,
}

/// One reading of the WAL, for the tied keys or for a range of the other selected keys.
struct Pass {
    plan: Plan,
    /// The keys that no batch has taken yet.
    key_outcomes: VecDeque<KeyOutcome>,
    group_bytes_max: u64,
    /// The present leases that have the id of an earlier one, and where that one ended.
    reused_leases: HashMap<LeaseId, Lsn>,
}

/// What the commits of one pass have in common.
#[derive(Clone, Copy)]
struct Commits {
    /// The plan knows all writes up to here.
    checked: Lsn,
    series: RequestId,
    /// Their keys do not belong together, which matters when they are undone in turn.
    are_bulk: bool,
    is_dry_run: bool,
}

/// The keys of one commit.
#[derive(Default)]
struct Batch {
    key_outcomes: Vec<KeyOutcome>,
    /// For the keys without an outcome.
    old: Vec<OldState>,
}

impl Undo {
    pub async fn run(self, mut log: Log, asked: v1::CommitSelection) -> Result<(), RpcError> {
        let engine = log.engine.clone();
        let _since_plan = engine.hold_history(log.end.lsn);
        let selection = Selection::resolve(&mut log, asked, Extent::UpToNow).await?;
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
            outcome = self.undo(&mut log, selection) => outcome,
            never = hold_wal_while_space_lasts => never,
        }
    }

    async fn undo(&self, log: &mut Log, selection: Selection) -> Result<(), RpcError> {
        let published = KeySet::new(subscribers(&log.engine).iter().flat_map(|(_, keys)| keys.iter()));
        let sources = Sources { engine: log.engine.clone(), workers: self.workers.clone(), began: Instant::now() };
        let sources = (!self.options.include_not_streaming).then_some(sources);
        let order = Arc::new(Order { selection, options: self.options, published, sources });
        let mut pass = Pass::read(log, &order, Bytes::new()).await?;
        let mut summary = pass.plan.summary.clone();
        let Some(series) = pass.plan.own_series() else {
            return self.announce(v1::UndoPlan { user_warning: order.selection.user_warning(log), ..summary }).await;
        };

        let tied = pass.read_tied(log).await?;

        let lsn_of = |commit: &Option<v1::CommitSummary>| {
            commit.as_ref().and_then(|commit| commit.position).map_or(Lsn::INVALID, |at| Position::from(at).lsn)
        };
        let prefix = pass.plan.common_prefix.clone().unwrap_or_default();
        let wanted = CommitRange { first: lsn_of(&summary.first), last: lsn_of(&summary.last), prefix };
        let values = OldValues::open(log, &wanted).await?;

        let overlapping = {
            let key_outcomes = pass.key_outcomes.iter().chain(tied.iter().flat_map(|tied| &tied.key_outcomes));
            sources::overlapping(&log.engine, &key_outcomes, pass.plan.next.as_deref())
        };
        if let Some(sources) = &order.sources {
            sources.wait_for(&overlapping).await;
        }

        let commits = Commits { checked: log.end.lsn, series, are_bulk: false, is_dry_run: self.is_dry_run };
        let tied = match tied {
            Some(tied) => Some(self.keep_refused_commits(log, tied, &values, commits).await?),
            None => None,
        };
        if values.may_lack_keys() && !self.options.skip_unknown {
            pass.read_all_values(log, &values).await?;
            pass = Pass::read(log, &order, Bytes::new()).await?;
        }

        if !self.is_dry_run {
            let details = format!("{} commits from {} to {}", summary.commits, wanted.first, wanted.last);
            audit::outcome(&self.caller, "the start of an undo", details, &Ok(()));
        }
        summary.source = values.source().to_owned();
        let suspicion = values.suspicion().map(|suspicion| format!("{suspicion}; no better backup could be used"));
        let sources = sources::warning(&overlapping, self.options.include_not_streaming);
        summary.warning = Vec::from_iter(suspicion.into_iter().chain(sources)).join("; ");
        self.announce(summary).await?;

        let tied_outcomes = match tied {
            Some(tied) => self.write_tied(log, tied, &values, commits).await?,
            None => Vec::new(),
        };
        let commits = Commits { are_bulk: !pass.plan.may_split, ..commits };
        self.write_rest(log, pass, &values, commits, tied_outcomes).await
    }

    /// Tries each key alone first, so that a key that cannot go back stops only the commits that depend on it.
    async fn keep_refused_commits(
        &self,
        log: &mut Log,
        mut pass: Pass,
        values: &Arc<OldValues>,
        commits: Commits,
    ) -> Result<Pass, RpcError> {
        pass.key_outcomes.retain(|key_outcome| key_outcome.outcome.is_none());
        pass.key_outcomes.iter_mut().enumerate().for_each(|(index, key_outcome)| key_outcome.group = index);

        let mut refused = HashMap::new();
        while pass.has_more() {
            let mut batch;
            (pass, batch) = pass.next_batch(log, values).await?;
            self.decide(&mut batch, Commits { is_dry_run: true, ..commits }).await?;
            let outcomes =
                batch.key_outcomes.into_iter().filter_map(|key_outcome| Some((key_outcome.key, key_outcome.outcome?)));
            refused.extend(outcomes.filter(|(_, outcome)| is_left(*outcome)));
        }

        let (key_outcomes, mut pass) = run_blocking(move || (whole::key_outcomes(&pass.plan, &refused), pass)).await;
        pass.plan.keys.clear();
        pass.key_outcomes = key_outcomes.clone().into();
        Ok(Pass { key_outcomes: key_outcomes.into(), ..pass.read_all_values(log, values).await? })
    }

    /// Returns the outcomes in the order of their keys, in which the client gets them.
    async fn write_tied(
        &self,
        log: &mut Log,
        pass: Pass,
        values: &Arc<OldValues>,
        commits: Commits,
    ) -> Result<Vec<KeyOutcome>, RpcError> {
        let mut key_outcomes = Vec::new();
        let mut next = pass.batch_if_more(log, values).await?;
        while let Some((pass, mut batch)) = next {
            let position = self.decide(&mut batch, commits).await?;
            key_outcomes.extend(batch.key_outcomes);
            log.report(self.phase(), key_outcomes.len() as u64, (key_outcomes.len() + pass.key_outcomes.len()) as u64);
            self.outbox.send(v1::UndoChangesResponse { position, ..Default::default() }).await?;
            next = pass.batch_if_more(log, values).await?;
        }

        key_outcomes.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(key_outcomes)
    }

    /// Writes the keys that are not tied, and reports the `tied` ones at their places among them.
    async fn write_rest(
        &self,
        log: &mut Log,
        pass: Pass,
        values: &Arc<OldValues>,
        commits: Commits,
        tied: Vec<KeyOutcome>,
    ) -> Result<(), RpcError> {
        let shown = self.options.values.then(|| Arc::clone(values));
        let reporter = Arc::new(Reporter { engine: log.engine.clone(), present: log.end.lsn, values: shown });

        let mut done = tied.len() as u64;
        let mut tied = VecDeque::from(tied);
        let mut next = pass.batch_if_more(log, values).await?;
        while let Some((pass, mut batch)) = next {
            // The next old values are read while this commit waits for the standbys. A new pass would delay its report for long.
            let left = pass.key_outcomes.len() as u64;
            let mut idle_pass = Some(pass);
            let reading = OptionFuture::from(idle_pass.take_if(|_| left > 0).map(|pass| pass.next_batch(log, values)));
            let (position, read_ahead) = tokio::join!(self.decide(&mut batch, commits), reading);
            let position = position?;
            done += batch.key_outcomes.len() as u64;
            log.report(self.phase(), done, done + left);

            let mut key_outcomes = batch.key_outcomes;
            let earlier = key_outcomes.last().map_or(0, |last| tied.partition_point(|it| it.key < last.key));
            key_outcomes.extend(tied.drain(..earlier));
            key_outcomes.sort_by(|one, other| one.key.cmp(&other.key));
            reporter.send(&self.outbox, key_outcomes, position).await?;

            next = match idle_pass {
                Some(pass) => pass.batch_if_more(log, values).await?,
                None => read_ahead.transpose()?,
            };
        }
        reporter.send(&self.outbox, tied.into(), None).await
    }

    fn phase(&self) -> &'static str {
        if self.is_dry_run { "checking keys" } else { "undoing" }
    }

    async fn announce(&self, plan: v1::UndoPlan) -> Result<(), RpcError> {
        self.outbox.send(v1::UndoChangesResponse { plan: Some(plan), ..Default::default() }).await
    }

    /// Gives all keys of the batch an outcome. Returns the position of the commit, if there is one.
    async fn decide(&self, batch: &mut Batch, commits: Commits) -> Result<Option<v1::Position>, RpcError> {
        let Commits { checked, is_dry_run, .. } = commits;
        if batch.old.is_empty() {
            return Ok(None);
        }
        let written = self.write(Revert { checked, keys: std::mem::take(&mut batch.old), is_dry_run }, commits).await?;

        let undecided = batch.key_outcomes.iter_mut().filter(|key_outcome| key_outcome.outcome.is_none());
        for (key_outcome, reverted) in undecided.zip(&written.reverted) {
            key_outcome.outcome = Some(outcome_of(*reverted));
            key_outcome.effect_remains |= reverted.stays();
        }
        let has_written = written.reverted.iter().any(|outcome| outcome.writes()) && !is_dry_run;
        Ok(has_written.then(|| written.committed.position.into()))
    }

    async fn write(&self, revert: Revert, commits: Commits) -> Result<AcknowledgedWrite, RpcError> {
        let new_id = || random_request_id().map(|random| undo_request_id(commits.series, random, commits.are_bulk));
        let mut request = WriteRequest {
            request_id: Some(new_id()?),
            flow: Flow::Undo,
            ..WriteRequest::new(Action::Revert(Arc::new(revert)))
        };
        let visible = || self.database.view().engine.as_ref().map(|engine| engine.visible().get());
        loop {
            let before = visible();
            let origin = Origin { caller: &self.caller, forwarding: Forwarding::Never };
            let deadline = Instant::now() + self.database.commit_deadline();
            match self.database.write_one(origin, request.clone(), deadline).await {
                Err(error) if error.reason == Reason::RateLimited => sleep(RATE_LIMIT_PAUSE).await,
                // The id of a bulk commit has only four random bytes.
                Err(error) if error.reason == Reason::RequestIdReused => request.request_id = Some(new_id()?),
                // It has waited behind other clients, and the cluster makes progress.
                Err(error) if error.reason == Reason::QueueFull && visible() != before => {}
                written => return written,
            }
        }
    }
}

impl Pass {
    async fn read(log: &mut Log, order: &Arc<Order>, start: Bytes) -> Result<Self, RpcError> {
        let mut pass = Self::fill(log, Plan::new(Arc::clone(order), start, PLAN_BYTES_MAX)).await?;
        Ok(run_blocking(move || Self { key_outcomes: pass.plan.take_key_outcomes().collect(), ..pass }).await)
    }

    /// The pass for the keys that this one has left out because they are tied.
    async fn read_tied(&mut self, log: &mut Log) -> Result<Option<Self>, RpcError> {
        let Some(plan) = self.plan.take_tied() else { return Ok(None) };
        let pass = Self::fill(log, plan).await?;
        let decide = move || Self { key_outcomes: whole::key_outcomes(&pass.plan, &HashMap::new()).into(), ..pass };
        Ok(Some(run_blocking(decide).await))
    }

    /// Shows the WAL to `plan`. The pass has no outcomes yet.
    async fn fill(log: &mut Log, plan: Plan) -> Result<Self, RpcError> {
        let after = plan.order.selection.after;
        let mut pass = Self {
            plan,
            key_outcomes: VecDeque::new(),
            group_bytes_max: max_commit_bytes(log.engine.wal().segment_size()).min(GROUP_BYTES_MAX),
            reused_leases: HashMap::new(),
        };
        let end = log.end.lsn;
        let mut cursor = Cursor::new(after, end);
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
        self.plan.note(record);
        if self.plan.overflows() {
            return Err(too_much("too many writes belong to commits that must stay whole"));
        }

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

    fn has_more(&self) -> bool {
        !self.key_outcomes.is_empty() || self.plan.next.is_some()
    }

    /// Meets every error of [`Self::next_batch`] before anything changes. It uses the keys up.
    async fn read_all_values(mut self, log: &mut Log, values: &Arc<OldValues>) -> Result<Self, RpcError> {
        while self.has_more() {
            (self, _) = self.next_batch(log, values).await?;
        }
        Ok(self)
    }

    async fn batch_if_more(self, log: &mut Log, values: &Arc<OldValues>) -> Result<Option<(Self, Batch)>, RpcError> {
        if self.has_more() { self.next_batch(log, values).await.map(Some) } else { Ok(None) }
    }

    /// Reads the WAL again when the keys of this pass are used up.
    async fn next_batch(mut self, log: &mut Log, values: &Arc<OldValues>) -> Result<(Self, Batch), RpcError> {
        if self.key_outcomes.is_empty()
            && let Some(next) = self.plan.next.take()
        {
            self.key_outcomes.shrink_to_fit();
            self = Self::read(log, &self.plan.order, next).await?;
        }
        let values = Arc::clone(values);
        run_blocking(move || self.take_batch(&values).map(|batch| (self, batch))).await
    }

    /// Blocks on IO.
    fn take_batch(&mut self, values: &OldValues) -> Result<Batch, RpcError> {
        let behind = self.plan.order.sources.as_ref().map(Sources::keys_behind).unwrap_or_default();
        let mut batch = Batch::default();
        let mut bytes = 0;
        while !self.key_outcomes.is_empty() {
            let group = self.first_group(values, &behind)?;
            bytes += group.old.iter().map(OldState::bytes).sum::<usize>();
            let is_full =
                bytes > COMMIT_BYTES_MAX || batch.key_outcomes.len() + group.key_outcomes.len() > COMMIT_KEYS_MAX;
            if is_full && !batch.key_outcomes.is_empty() {
                break;
            }

            self.key_outcomes.drain(..group.key_outcomes.len());
            batch.key_outcomes.extend(group.key_outcomes);
            batch.old.extend(group.old);
        }
        Ok(batch)
    }

    /// Blocks on IO.
    fn first_group(&self, values: &OldValues, behind: &KeySet) -> Result<Batch, RpcError> {
        let mut key_outcomes =
            Vec::from_iter(self.key_outcomes.iter().take_while(|it| it.group == self.key_outcomes[0].group).cloned());
        let mut old = Vec::new();
        let mut record_bytes = 0;
        for key_outcome in key_outcomes.iter_mut().filter(|key_outcome| key_outcome.outcome.is_none()) {
            let Some(state) = self.old_state(key_outcome, values, behind)? else { continue };
            record_bytes += (state.bytes() + 3 * state.key.len() + KEY_OVERHEAD_BYTES) as u64;
            if record_bytes > self.group_bytes_max && !old.is_empty() {
                return Err(too_much("the keys that must go back together do not fit into one commit"));
            }
            old.push(state);
        }

        if old.len() < key_outcomes.len() {
            old.clear();
            let undecided = key_outcomes.iter_mut().filter(|key_outcome| key_outcome.outcome.is_none());
            undecided.for_each(|key_outcome| key_outcome.leave(UndoOutcome::CommitKept));
        }
        Ok(Batch { key_outcomes, old })
    }

    /// `None` if the key must stay, for the reason that `key_outcome` then has. Blocks on IO.
    fn old_state(
        &self,
        key_outcome: &mut KeyOutcome,
        values: &OldValues,
        behind: &KeySet,
    ) -> Result<Option<OldState>, RpcError> {
        let value = match values.before(&key_outcome.key, key_outcome.before) {
            Err(error) if error.reason == Reason::PositionTooOld && self.plan.order.options.skip_unknown => {
                key_outcome.leave(UndoOutcome::Unknown);
                return Ok(None);
            }
            value => value?,
        };

        let is_copy = value.as_ref().is_some_and(|(_, meta)| meta.stamp.origin.is_some());
        if is_copy && self.plan.order.takes_copy_for_lock(&key_outcome.key) {
            key_outcome.leave(UndoOutcome::LockKey);
            return Ok(None);
        }

        let value = value.map(|(value, meta)| (value, meta.expiry));
        let old =
            OldState { key: key_outcome.key.clone(), value, before: key_outcome.before, group: key_outcome.group };
        if self.has_replaced_lease(&old) {
            key_outcome.leave(UndoOutcome::LeaseEnded);
            return Ok(None);
        }
        if behind.contains(&key_outcome.key) {
            key_outcome.leave(UndoOutcome::NotStreaming);
            return Ok(None);
        }
        Ok(Some(old))
    }

    fn has_replaced_lease(&self, old: &OldState) -> bool {
        let Some((_, Expiry::Lease(lease))) = &old.value else { return false };
        self.reused_leases.get(lease).is_some_and(|ended| *ended >= old.before)
    }
}

fn too_much(what: &str) -> RpcError {
    refused(format!("nothing was changed: {what}; undo shorter ranges, the newest first, or give --split-commits"))
}

fn is_left(outcome: UndoOutcome) -> bool {
    !matches!(outcome, UndoOutcome::Restored | UndoOutcome::Deleted | UndoOutcome::Expired | UndoOutcome::AlreadyDone)
}

fn outcome_of(reverted: RevertOutcome) -> UndoOutcome {
    match reverted {
        RevertOutcome::Restored => UndoOutcome::Restored,
        RevertOutcome::Deleted => UndoOutcome::Deleted,
        RevertOutcome::Expired | RevertOutcome::AlreadyExpired => UndoOutcome::Expired,
        RevertOutcome::AlreadyAbsent => UndoOutcome::AlreadyDone,
        RevertOutcome::Changed => UndoOutcome::Changed,
        RevertOutcome::LeaseEnded => UndoOutcome::LeaseEnded,
        RevertOutcome::ForeignLease => UndoOutcome::ForeignLease,
        RevertOutcome::Locked => UndoOutcome::Locked,
        RevertOutcome::GroupStays => UndoOutcome::CommitKept,
    }
}
