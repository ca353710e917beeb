//! Turns the pages and commits of a source into commits here, and keeps many of them in flight.
//!
//! Each step names the cursor that the step before it writes. After a refused step, the engine therefore refuses all
//! that follow, and the worker begins again from the stored cursor.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_database::Database;
use understudy_database::write::{Grouping, WriteRequest, random_request_id};
use understudy_engine::{Action, Cursor, Engine, FirstCopy, KeyChange, Merge, Part, Receipt, SLOT_STEP_BYTES};
use understudy_rules::access::Caller;
use understudy_rules::writes::Flow;
use understudy_types::{Position, RequestId};

use crate::live::{Worker, is_copied};
use crate::wire;
use crate::worker_error::WorkerError;

/// Nothing more is read from the source while this much is in flight.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// What a step and a change count beyond keys and values. This limits their number.
const STEP_BYTES: usize = 512;
const CHANGE_BYTES: usize = 64;

pub(crate) enum Arrival {
    Page(Page),
    Commits(v1::ConsumeResponse),
}

/// A page of the first copy or of a resync.
pub(crate) struct Page {
    pub changes: Part<KeyChange, Bytes>,
    /// At which the source has read it.
    pub position: Position,
    receipts: Vec<Receipt>,
}

impl Page {
    pub fn new(sent: v1::CopySlotResponse) -> Result<Self, WorkerError> {
        Ok(Self {
            changes: Part { items: changes(sent.changes)?, next: (!sent.next.is_empty()).then_some(sent.next) },
            position: position(sent.position)?,
            receipts: sent.receipts.into_iter().filter_map(wire::receipt).collect(),
        })
    }
}

/// An arrival whose commits are acknowledged at level `on`, like those of all earlier ones.
pub(crate) struct AppliedArrival {
    pub cursor: Cursor,
    /// The source has no further changes up to here.
    pub position: Position,
    /// Whether it shows that the worker gets ahead. The first message of a stream with a backlog does not.
    pub is_success: bool,
    bytes: usize,
}

/// The cursor after a step, and its changes.
type Step = (Cursor, Vec<KeyChange>);

pub(crate) struct Pipeline<'a> {
    database: &'a Database,
    engine: &'a Engine,
    worker: &'a Worker,
    /// The cursor after the last queued step.
    cursor: Cursor,
    pending: FuturesOrdered<BoxFuture<'a, Result<AppliedArrival, WorkerError>>>,
    pending_bytes: usize,
}

impl<'a> Pipeline<'a> {
    pub fn new(database: &'a Database, engine: &'a Engine, worker: &'a Worker, cursor: Cursor) -> Self {
        Self { database, engine, worker, cursor, pending: FuturesOrdered::new(), pending_bytes: 0 }
    }

    pub fn has_room(&self) -> bool {
        self.pending_bytes < PENDING_BYTES_MAX
    }

    /// `None` if nothing is in flight. Cancelling the call loses nothing.
    pub async fn next(&mut self) -> Option<Result<AppliedArrival, WorkerError>> {
        Some(self.pending.next().await?.inspect(|applied| self.pending_bytes -= applied.bytes))
    }

    pub fn queue(&mut self, arrival: Arrival, deadline: Instant) -> Result<(), WorkerError> {
        let mut receipts = Vec::new();
        let (steps, position, is_success) = match arrival {
            Arrival::Page(page) => {
                receipts = page.receipts;
                let copy = page.changes.next.map_or(FirstCopy::Done(page.position.lsn), FirstCopy::From);
                let position = self.cursor.position;
                (vec![(Cursor { position, copy }, page.changes.items)], position, true)
            }
            Arrival::Commits(message) => {
                let (position, newest) = (position(message.position)?, position(message.newest)?);
                let is_success = position.lsn > self.cursor.position.lsn || position.lsn >= newest.lsn;
                (steps_of_commits(&self.cursor, message.commits, position)?, position, is_success)
            }
        };
        let bytes = STEP_BYTES + steps.iter().map(|(_, changes)| STEP_BYTES + bytes_of(changes)).sum::<usize>();
        let requests: Vec<WriteRequest> = steps.into_iter().map(|step| self.request(step, receipts.clone())).collect();
        let applied = AppliedArrival { cursor: self.cursor.clone(), position, is_success, bytes };

        let Self { database, engine, .. } = *self;
        let worker_error = move |error: RpcError| match engine.primary_timeline() {
            Some(_) => WorkerError::of_commit(&error),
            None => WorkerError::Overtaken,
        };
        let mut writes = database.begin_writes(&Caller::Server, &requests, Grouping::Batch).map_err(worker_error)?;
        let finished = async move {
            let results = database.finish_writes(&Caller::Server, &mut writes, deadline).await;
            results.into_iter().find_map(Result::err).map_or(Ok(applied), |error| Err(worker_error(error)))
        };

        self.pending_bytes += bytes;
        self.pending.push_back(finished.boxed());
        Ok(())
    }

    fn request(&mut self, (to, changes): Step, receipts: Vec<Receipt>) -> WriteRequest {
        let from = std::mem::replace(&mut self.cursor, to.clone());
        // The keys of a page do not belong together, which an undo learns from the request id. A single change needs no
        // mark, and the largest value leaves no room for one.
        let is_bulk = matches!(from.copy, FirstCopy::From(_)) && changes.len() > 1;
        let request_id = if is_bulk { random_request_id().ok().map(RequestId::marked_as_bulk) } else { None };

        let merge = Merge {
            name: self.worker.name.clone(),
            id: self.worker.subscription.id,
            resync: self.worker.subscription.resync,
            from,
            to,
            changes,
            receipts,
        };
        WriteRequest {
            request_id,
            flow: Flow::Subscription(merge.id),
            ..WriteRequest::new(Action::Merge(Arc::new(merge)))
        }
    }
}

/// Progress without changes is rarely stored. Otherwise two idle clusters that subscribe to each other would each
/// store the position of the other one's last such commit, endlessly.
fn steps_of_commits(cursor: &Cursor, commits: Vec<v1::SlotCommit>, end: Position) -> Result<Vec<Step>, WorkerError> {
    let (mut steps, mut last) = (Vec::with_capacity(commits.len()), cursor.clone());
    for commit in commits {
        let position = position(commit.position)?;
        if position.lsn <= last.position.lsn || position.lsn > end.lsn {
            return Err(WorkerError::malformed("commits that are out of order"));
        }
        last.position = position;
        steps.push((last.clone(), changes(commit.changes)?));
    }
    let reached = Cursor { position: end, ..last.clone() };
    if end.lsn.saturating_since(last.position.lsn) >= SLOT_STEP_BYTES || (is_copied(&reached) && !is_copied(&last)) {
        steps.push((reached, Vec::new()));
    }
    Ok(steps)
}

fn position(sent: Option<v1::Position>) -> Result<Position, WorkerError> {
    sent.map(Position::from).ok_or_else(|| WorkerError::malformed("a message without a position"))
}

fn changes(sent: Vec<v1::SlotChange>) -> Result<Vec<KeyChange>, WorkerError> {
    let changes: Option<Vec<KeyChange>> = sent.into_iter().map(wire::change).collect();
    changes.ok_or_else(|| WorkerError::malformed("a change without a valid stamp"))
}

fn bytes_of(changes: &[KeyChange]) -> usize {
    changes.iter().map(|it| CHANGE_BYTES + it.key.len() + it.value.as_ref().map_or(0, |value| value.len())).sum()
}

#[cfg(test)]
mod tests {
    use understudy_types::{Lsn, TimelineId};

    use super::*;

    fn at(lsn: u64) -> Position {
        Position::new(TimelineId::FIRST, Lsn::new(lsn))
    }

    /// The LSNs that are stored for a message. The last page of the first copy was read at LSN 20.
    fn stored(from: u64, commits: &[u64], end: u64) -> Result<Vec<u64>, WorkerError> {
        let change = v1::SlotChange { key: "k".into(), stamp: Some(v1::Stamp::default()), ..Default::default() };
        let commit =
            |lsn: &u64| v1::SlotCommit { position: Some(at(*lsn).into()), time: None, changes: vec![change.clone()] };
        let cursor = Cursor { position: at(from), copy: FirstCopy::Done(Lsn::new(20)) };
        let steps = steps_of_commits(&cursor, commits.iter().map(commit).collect(), at(end))?;
        Ok(steps.iter().map(|(cursor, _)| cursor.position.lsn.get()).collect())
    }

    #[test]
    fn progress_without_changes_is_stored_only_after_a_long_way_or_to_complete_the_copy() {
        assert_eq!(stored(30, &[40, 50], 60), Ok(vec![40, 50]));
        assert_eq!(stored(30, &[], 29 + SLOT_STEP_BYTES), Ok(vec![]));
        assert_eq!(stored(30, &[], 30 + SLOT_STEP_BYTES), Ok(vec![30 + SLOT_STEP_BYTES]));
        assert_eq!(stored(10, &[], 19), Ok(vec![]));
        assert_eq!(stored(10, &[15], 20), Ok(vec![15, 20]));
        assert_eq!(stored(10, &[20], 25), Ok(vec![20]));
    }

    #[test]
    fn a_repeated_or_misplaced_commit_stops_the_subscription() {
        for commits in [&[30][..], &[40, 40], &[50, 40], &[70]] {
            assert!(matches!(stored(30, commits, 60), Err(WorkerError::Lasting(_))), "{commits:?}");
        }
    }
}
