//! Lists commits.

use std::collections::VecDeque;

use tokio::sync::Semaphore;
use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_database::READ_DEADLINE;
use understudy_rules::access::{Caller, KeyUse, Need, check};
use understudy_types::{Lsn, run_blocking};

use super::log::{Cursor, Log};
use super::selection::{Selection, summarize};
use super::{APPLIED, CALLS_MAX, LIST, Outbox};
use crate::Admin;

/// With two prefixes of the longest key in each commit, a message stays below gRPC's default limit.
const MESSAGE_COMMITS_MAX: usize = 100;
/// How far back the recent changes are searched, until there are enough. An archive pads segments, so the last step may
/// find only a few commits.
const RECENT_WAL_BYTES: [u64; 3] = [1 << 20, 8 << 20, 64 << 20];

pub(super) async fn list(
    mut log: Log,
    asked: v1::CommitSelection,
    outbox: Outbox<v1::ListChangesResponse>,
) -> Result<(), RpcError> {
    let selection = Selection::resolve(&mut log, asked).await?;
    if let Some(missing) = &selection.missing_wal {
        let warning = format!("earlier commits are not listed: {}", missing.message);
        outbox.send(v1::ListChangesResponse { warning, ..Default::default() }).await?;
    }

    let mut cursor = Cursor::new(selection.after, selection.until);
    while let Some(records) = log.next(&mut cursor).await? {
        let commits: Vec<_> = records.iter().filter_map(|record| selection.summarize(record)).collect();
        for part in commits.chunks(MESSAGE_COMMITS_MAX) {
            outbox.send(v1::ListChangesResponse { commits: part.to_vec(), ..Default::default() }).await?;
        }
    }
    Ok(())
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
            let found: Vec<_> = run_blocking(move || {
                let may_read =
                    |key: &[u8]| check(&view.cluster.access, &caller, Need::Keys(&[KeyUse::Read(key)])).is_ok();
                records.iter().rev().filter_map(|record| summarize(record, may_read)).take(limit).collect()
            })
            .await;
            last.extend(found.into_iter().rev());
            last.drain(..last.len().saturating_sub(limit));
        }
        Ok(last)
    }
}
