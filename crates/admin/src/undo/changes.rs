//! Lists commits.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_database::READ_DEADLINE;
use understudy_rules::access::{Caller, KeyUse, Need, check};
use understudy_types::{Lsn, Position, TimelineId, run_blocking};
use understudy_wal::{DecodedRecord, Op, Record};

use super::log::{Cursor, Log};
use super::old_values::{CommitRange, OldValues, shown, shown_bytes};
use super::selection::{Selection, subscription_names, summarize};
use super::times::Extent;
use super::{APPLIED, CALLS_MAX, LIST, MESSAGE_BYTES, Outbox};
use crate::Admin;

/// With two prefixes of the longest key in each commit, a message stays below gRPC's default limit.
const MESSAGE_COMMITS_MAX: usize = 100;
const SHOWN_WRITES_MAX: usize = 1_000;
/// How far back the recent changes are searched, until there are enough. An archive pads segments, so the last step may
/// find only a few commits.
const RECENT_WAL_BYTES: [u64; 3] = [1 << 20, 8 << 20, 64 << 20];

pub(super) async fn list(
    mut log: Log,
    request: v1::ListChangesRequest,
    outbox: Outbox<v1::ListChangesResponse>,
) -> Result<(), RpcError> {
    let mut asked = request.selection.unwrap_or_default();
    let mut missing = None;
    if asked.single_key && asked.since.is_none() {
        let first = log.engine.wal().first();
        let since = Position::new(TimelineId::NONE, first.advance(1));
        asked.since = Some(v1::Moment { at: Some(v1::moment::At::Position(since.into())) });
        missing = (first > log.origin())
            .then(|| format!("the WAL of this node begins at {first}; --since reads the archive"));
    }
    let selection = Arc::new(Selection::resolve(&mut log, asked, Extent::Nearby).await?);
    if let Some(why) = missing.as_ref().or(selection.missing_wal.as_ref().map(|error| &error.message)) {
        let warning = format!("earlier commits are not listed: {why}");
        outbox.send(v1::ListChangesResponse { warning, ..Default::default() }).await?;
    }

    let mut values = request.values.then(|| Values::new(&log, &selection));
    let mut is_empty = true;
    let mut cursor = Cursor::new(selection.after, selection.until);
    while let Some(records) = log.next(&mut cursor).await? {
        let mut message = v1::ListChangesResponse::default();
        for record in records {
            let mut commit = selection.summarize(&record);
            if let Some(values) = &mut values {
                values.note(&mut log, record, commit.as_mut()).await?;
            }
            let Some(commit) = commit else { continue };

            is_empty = false;
            message.commits.push(commit);
            if request.values || message.commits.len() == MESSAGE_COMMITS_MAX {
                outbox.send(std::mem::take(&mut message)).await?;
            }
        }
        if !message.commits.is_empty() {
            outbox.send(message).await?;
        }
    }

    let user_warning = selection.user_warning(&log);
    if is_empty && !user_warning.is_empty() {
        outbox.send(v1::ListChangesResponse { user_warning, ..Default::default() }).await?;
    }
    Ok(())
}

/// Adds the old and the new values to the listed commits.
struct Values {
    selection: Arc<Selection>,
    /// Opened for the first commit.
    old: Option<Arc<OldValues>>,
    /// The state of a single key, whose history therefore needs no temporary store.
    previous: Option<v1::ShownValue>,
}

impl Values {
    fn new(log: &Log, selection: &Arc<Selection>) -> Self {
        let is_single = selection.keys.as_single().is_some();
        Self {
            selection: Arc::clone(selection),
            old: is_single.then(|| Arc::new(OldValues::History(log.engine.clone()))),
            previous: (is_single && selection.after <= log.origin()).then(|| shown(None)),
        }
    }

    /// Must see every record. `listed` is its summary, if it is selected.
    async fn note(
        &mut self,
        log: &mut Log,
        record: DecodedRecord,
        listed: Option<&mut v1::CommitSummary>,
    ) -> Result<(), RpcError> {
        let Record::Commit(mut commit) = record.record else { return Ok(()) };
        commit.ops.retain(|op| self.selection.keys.contains(op.key()));
        let previous = self.previous.clone();
        if let (Some(_), Some(last)) = (self.selection.keys.as_single(), commit.ops.last()) {
            self.previous = Some(new_value(last));
        }
        let Some(listed) = listed else { return Ok(()) };

        let old = match self.old.take() {
            Some(old) => old,
            None if log.is_admin => {
                let prefix = self.selection.keys.start.clone();
                OldValues::open(log, &CommitRange { first: record.end, last: self.selection.until, prefix }).await?
            }
            None => Arc::new(OldValues::History(log.engine.clone())),
        };
        self.old = Some(Arc::clone(&old));

        listed.writes = run_blocking(move || written_keys(&commit.ops, record.end, &old)).await?;
        if let Some(first) = listed.writes.first_mut() {
            first.old = first.old.take().or(previous);
        }
        Ok(())
    }
}

/// Blocks on IO.
fn written_keys(ops: &[Op], lsn: Lsn, values: &OldValues) -> Result<Vec<v1::WrittenKey>, RpcError> {
    let mut writes = Vec::new();
    let mut bytes = 0;
    for op in ops.iter().take(SHOWN_WRITES_MAX) {
        let old = values.shown_before(op.key(), lsn)?;
        let new = Some(new_value(op));
        bytes += shown_bytes(op.key(), [&old, &new]);
        writes.push(v1::WrittenKey { key: op.key().clone(), old, new });
        if bytes >= MESSAGE_BYTES {
            break;
        }
    }
    Ok(writes)
}

fn new_value(op: &Op) -> v1::ShownValue {
    match op {
        Op::Put { value, .. } => shown(Some(value)),
        Op::Delete { .. } => shown(None),
    }
}

impl Admin {
    /// The last commits in the WAL of this node, the newest first, with only the keys that the caller may read.
    pub async fn recent_changes(&self, caller: &Caller, limit: usize) -> Result<Vec<v1::CommitSummary>, RpcError> {
        static SEARCHES: Semaphore = Semaphore::const_new(CALLS_MAX);
        let _turn = SEARCHES.acquire().await;
        let point = self.database.read_point(caller, LIST, &[], &APPLIED, Instant::now() + READ_DEADLINE).await?;
        let mut log = Log::new(&self.node, point, false);
        let end = log.end.lsn;
        let back = |bytes: u64| Lsn::new(end.get().saturating_sub(bytes));

        let mut newest = Vec::new();
        let mut until = end;
        for bytes in RECENT_WAL_BYTES {
            let from = back(bytes).max(log.engine.wal().first());
            let found = self.last_changes(caller, &mut log, Cursor::new(from, until), limit - newest.len()).await?;
            newest.extend(found.into_iter().rev());
            until = from;
            if newest.len() == limit {
                break;
            }
        }
        Ok(newest)
    }

    async fn last_changes(
        &self,
        caller: &Caller,
        log: &mut Log,
        mut cursor: Cursor,
        limit: usize,
    ) -> Result<VecDeque<v1::CommitSummary>, RpcError> {
        let mut last = VecDeque::new();
        while let Some(records) = log.next(&mut cursor).await? {
            let view = self.database.view();
            let caller = caller.clone();
            let names = subscription_names(&log.engine);
            let found: Vec<_> = run_blocking(move || {
                let may_read = |key: &[u8]| check(view.access(), &caller, Need::Keys(&[KeyUse::Read(key)])).is_ok();
                records.iter().rev().filter_map(|record| summarize(record, &names, may_read)).take(limit).collect()
            })
            .await;
            last.extend(found.into_iter().rev());
            last.drain(..last.len().saturating_sub(limit));
        }
        Ok(last)
    }
}
