//! The keys as folders: what is in a folder, and how much space it takes. These are eventual reads, so they also work during a failover.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};
use understudy_api::error::RpcError;
use understudy_engine::{Engine, Item, ReadError};
use understudy_rules::access::{Caller, Need};
use understudy_rules::writes::Flow;
use understudy_store::usage::{Amount, Detail, Grouping, KeyUsage, UsageCounter};
use understudy_store::{KeyRange, PageLimit, Scan, Values};
use understudy_types::{Lsn, Position};

use crate::Database;
use crate::access::{Reader, RequestTarget, keys_of};
use crate::reads::scan::conflict;
use crate::reads::threads::{StoreThreads, Turn};
use crate::reads::{Consistency, ReadPoint};

const OPERATION: &str = "the usage of keys";
const ANY_AGE: Consistency = Consistency::Eventual { max_staleness_ms: None };
/// An estimate takes much longer than other reads of the store, and must leave them their threads.
const ESTIMATES_MAX: usize = 2;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

const LISTING_ENTRIES_MAX: usize = 50;
/// One name may go beyond.
const LISTING_NAME_BYTES_MAX: usize = 64 << 10;
/// Only deleted keys and grants without keys make a listing need more pages than it has entries.
const LISTING_PAGES_MAX: usize = 256;
/// Short, because what follows the first key of a folder is read in vain.
const LISTING_PAGE: PageLimit = PageLimit { entries_max: 8, bytes_max: 64 << 10 };

pub(crate) fn estimate_turns() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(ESTIMATES_MAX))
}

/// A message of an exact count.
#[derive(Debug)]
pub enum CountMessage {
    SoFar(Amount),
    Done(KeyUsage, Position),
}

/// A page of what lies directly below a prefix.
#[derive(Debug, Default)]
pub struct Listing {
    pub folders: Vec<Bytes>,
    /// Without their values.
    pub keys: Vec<Item>,
    pub next: Option<Bytes>,
    /// The caller may read only some of the keys with this prefix, so the others are left out.
    pub is_partial: bool,
    name_bytes: usize,
}

impl Database {
    pub async fn estimate_usage(
        &self,
        caller: &Caller,
        grouping: Grouping,
        deadline: Instant,
    ) -> Result<(KeyUsage, Position), RpcError> {
        let range = KeyRange::prefix(grouping.prefix.clone());
        self.guard.admit_read(caller, OPERATION, keys_of(&range), RequestTarget::AnyNode)?;

        let waiting = self.reads.begin_waiting(OPERATION)?;
        let Ok(Ok(turn)) = timeout_at(deadline, Arc::clone(&self.estimate_turns).acquire_owned()).await else {
            return Err(RpcError::too_many_reads(OPERATION, ESTIMATES_MAX, "estimates are under way"));
        };
        drop(waiting);

        let ReadPoint { engine, position, .. } = self.reads.point(OPERATION, &ANY_AGE, deadline).await?;
        let estimate = move || {
            let _turn = turn;
            engine.estimate_usage(&grouping, Detail::Parts)
        };
        Ok((self.store_threads.run(Turn::batch(Flow::Server), OPERATION, position, estimate).await?, position))
    }

    /// Takes the place of a scan, and is paced like one. The count ends when the receiver is dropped, and never waits for it.
    pub async fn count_usage(
        &self,
        caller: &Caller,
        grouping: Grouping,
        deadline: Instant,
    ) -> Result<mpsc::Receiver<Result<CountMessage, RpcError>>, RpcError> {
        let range = KeyRange::prefix(grouping.prefix.clone());
        self.guard.admit_read(caller, OPERATION, keys_of(&range), RequestTarget::AnyNode)?;
        let slot = self.scans.slot(&self.reads, deadline).await?;
        let point = self.reads.point(OPERATION, &ANY_AGE, deadline).await?;

        let reader = Reader { guard: self.guard.clone(), caller: caller.clone() };
        let store_threads = self.store_threads.clone();
        // One place is for the progress, and one for the outcome.
        let (messages, receiver) = mpsc::channel(2);
        tokio::spawn(async move {
            let _slot = slot;
            let Ok(last) = messages.reserve().await else { return };
            let mut shutdown_requested = point.engine.shutdown_requested();
            let report = |amount| drop(messages.try_send(Ok(CountMessage::SoFar(amount))));
            let outcome = tokio::select! {
                biased;
                () = messages.closed() => return,
                error = reader.until_denied(&range) => Err(error),
                _ = shutdown_requested.wait_for(|requested| *requested) => {
                    Err(RpcError::not_ready(OPERATION, "it stops, or replaces the data that is read"))
                }
                counted = count(&store_threads, &reader, &point, grouping, report) => counted,
            };
            last.send(outcome.map(|usage| CountMessage::Done(usage, point.position)));
        });
        Ok(receiver)
    }

    /// Lists what the caller may read, from `start` on. A folder costs one seek, however many keys it has.
    pub async fn list_folder(
        &self,
        caller: &Caller,
        prefix: Bytes,
        start: Bytes,
        deadline: Instant,
    ) -> Result<Listing, RpcError> {
        const OPERATION: &str = "the scan";
        let folder = KeyRange::prefix(prefix.clone());
        let mut parts = self.guard.readable_parts(caller, OPERATION, &folder)?;
        if parts.is_empty() {
            // The check below refuses this in its usual words.
            parts.push(folder.clone());
        }
        let is_partial = parts != [folder];
        let keys = Vec::from_iter(parts.iter().map(keys_of));
        let quota = self.guard.admit(caller, OPERATION, Need::Keys(&keys), RequestTarget::AnyNode, 0)?.quota;

        let point = self.reads.point(OPERATION, &ANY_AGE, deadline).await?;
        let grouping = Grouping::new(prefix);
        let read = move |engine: &Engine, at| list(engine, &grouping, &parts, start.clone(), at);
        let (listing, _) =
            self.read_store(Turn::batch(Flow::Server), OPERATION, &point, &ANY_AGE, deadline, read).await?;
        if let Some(quota) = quota {
            quota.charge(listing.name_bytes);
        }
        Ok(Listing { is_partial, ..listing })
    }
}

async fn count(
    store_threads: &StoreThreads,
    reader: &Reader,
    point: &ReadPoint,
    grouping: Grouping,
    report: impl Fn(Amount),
) -> Result<KeyUsage, RpcError> {
    let at = point.position.lsn;
    let history = point.engine.hold_history(at);
    let mut counter = UsageCounter::new(grouping);
    let mut reported_at = Instant::now();
    loop {
        let quota = reader.pace().await;
        let bytes_before = counter.total().bytes;
        let engine = point.engine.clone();
        let step = move || engine.count_usage(&mut counter, at).map(|is_done| (counter, is_done));
        let stepped = store_threads.run(Turn::batch(Flow::Server), OPERATION, point.position, step).await;
        let (advanced, is_done) =
            stepped.map_err(|error| conflict::explain(error, OPERATION, history.as_ref(), &reader.guard.view()))?;
        counter = advanced;

        if let Some(quota) = quota {
            quota.charge(usize::try_from(counter.total().bytes - bytes_before).unwrap_or(usize::MAX));
        }
        if is_done {
            return Ok(counter.finish());
        }
        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            report(counter.total());
            reported_at = Instant::now();
        }
    }
}

/// `parts` are in ascending order.
fn list(
    engine: &Engine,
    grouping: &Grouping,
    parts: &[KeyRange],
    mut start: Bytes,
    at: Lsn,
) -> Result<Listing, ReadError> {
    let mut listing = Listing::default();
    for _ in 0..LISTING_PAGES_MAX {
        let passed = parts.partition_point(|part| part.end.as_ref().is_some_and(|end| *end <= start));
        let Some(part) = parts.get(passed) else { return Ok(listing) };
        let range = KeyRange { start: start.max(part.start.clone()), end: part.end.clone() };
        let page = engine.scan(&Scan { values: Values::Omit, ..Scan::new(range, LISTING_PAGE) }, at)?;

        let mut next = page.next.or_else(|| part.end.clone());
        for item in page.entries {
            let entries = listing.folders.len() + listing.keys.len();
            if entries == LISTING_ENTRIES_MAX || listing.name_bytes >= LISTING_NAME_BYTES_MAX {
                return Ok(Listing { next: Some(item.key), ..listing });
            }

            listing.name_bytes += item.key.len();
            if let Some(folder) = grouping.folder_of(&item.key).map(Bytes::copy_from_slice) {
                next = KeyRange::prefix(folder.clone()).end;
                listing.folders.push(folder);
                break;
            }
            listing.keys.push(item);
        }

        let Some(next) = next else { return Ok(listing) };
        start = next;
    }
    Ok(Listing { next: Some(start), ..listing })
}
