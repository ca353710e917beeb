//! Scans: pages of a range, read at one position, one after the other as the caller takes them.
//!
//! A caller that stops reading holds a few pages, and only for [`IDLE_MAX`]: then what is queued is dropped, the scan
//! ends with an error, and its slot is free for another one. A scan never ends as if it were complete. It survives the
//! promotion of the standby that it began on: what is visible stays visible. It ends when the node gives its data up,
//! to replace it or to stop: it releases the engine at once, however slowly its caller reads, and the error comes after
//! the pages that were queued. It ends in the same way when its caller loses the grant.
//!
//! Each page waits for its [memory](crate::memory), so a busy node slows a scan and does not end it.

pub(crate) mod conflict;

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};
use understudy_api::error::RpcError;
use understudy_engine::{Item, ItemPage};
use understudy_store::{KeyRange, Order, PageLimit, Scan, Space, Values};
use understudy_types::limits::SCANS_MAX;
use understudy_types::{Position, SessionToken};

use crate::StoreReads;
use crate::access::Reader;
use crate::memory::{Grant, Room};
use crate::quotas::paced_bytes;
use crate::reads::{ReadPoint, Reads};

/// Pages that wait for a caller that reads slowly.
const PAGES_QUEUED_MAX: usize = 2;
const PAGE_ENTRIES_MAX: usize = 1_000;
/// Keys and values of a page; one entry may go beyond.
const PAGE_BYTES_MAX: usize = 256 << 10;
/// A caller that takes no page for this long has lost its scan.
pub const IDLE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default)]
pub struct ScanRequest {
    pub range: KeyRange,
    /// `None` for all entries.
    pub entries_max: Option<u64>,
    pub order: Order,
    pub values: Values,
    /// Gets the memory of each page when the caller takes that page.
    pub room: Room,
}

/// All keys and values of the range, in ascending order.
impl From<KeyRange> for ScanRequest {
    fn from(range: KeyRange) -> Self {
        Self { range, ..Self::default() }
    }
}

/// A part of a scan. Only the first may be without entries: it tells at which position the range is empty.
#[derive(Debug, Clone)]
pub struct Page {
    pub entries: Vec<Item>,
    /// The same for all pages of a scan.
    pub position: Position,
    pub token: SessionToken,
}

/// The scans of one node.
#[derive(Clone)]
pub struct Scans {
    slots: Arc<Semaphore>,
    store_reads: StoreReads,
}

/// A page with the room that it takes.
type Queued = Result<(Page, Option<Grant>), RpcError>;

impl Scans {
    pub(crate) fn new(store_reads: StoreReads) -> Self {
        Self { slots: Arc::new(Semaphore::new(SCANS_MAX)), store_reads }
    }

    /// A scan that waits for a slot counts as a waiting read.
    pub async fn slot(&self, reads: &Reads, deadline: Instant) -> Result<OwnedSemaphorePermit, RpcError> {
        if let Ok(slot) = Arc::clone(&self.slots).try_acquire_owned() {
            return Ok(slot);
        }

        let _waiting = reads.begin_waiting("the scan")?;
        match timeout_at(deadline, Arc::clone(&self.slots).acquire_owned()).await {
            Ok(Ok(slot)) => Ok(slot),
            Ok(Err(_)) | Err(_) => Err(RpcError::too_many_reads("the scan", SCANS_MAX, "scans are under way")),
        }
    }

    /// Begins a scan at `point`. A caller that takes no page for `idle_max` loses it.
    pub(crate) fn start(
        &self,
        reader: Reader,
        point: ReadPoint,
        request: ScanRequest,
        slot: OwnedSemaphorePermit,
        idle_max: Duration,
    ) -> Pages {
        let (pages, queued) = mpsc::channel(PAGES_QUEUED_MAX);
        let queued = Arc::new(Mutex::new(queued));
        let output = Output { pages, queued: Arc::downgrade(&queued), idle_max };
        let scans = self.clone();
        let room = request.room.clone();
        tokio::spawn(async move {
            run_until_given_up(&scans, &reader, point, request, &output).await;
            drop(slot);
            output.finish().await;
        });
        Pages { queued, room }
    }
}

fn bytes_of(page: &ItemPage) -> usize {
    page.entries.iter().map(|entry| size_of::<Item>() + entry.key.len() + entry.value.len()).sum()
}

/// The pages of one scan.
pub struct Pages {
    queued: Arc<Mutex<mpsc::Receiver<Queued>>>,
    room: Room,
}

impl Stream for Pages {
    type Item = Result<Page, RpcError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = self.queued.lock().poll_recv(context);
        next.map_ok(|(page, grant)| {
            if let Some(grant) = grant {
                self.room.add(grant);
            }
            page
        })
    }
}

struct Output {
    pages: mpsc::Sender<Queued>,
    queued: Weak<Mutex<mpsc::Receiver<Queued>>>,
    idle_max: Duration,
}

impl Output {
    /// False when the scan is over: its caller is gone, or has not taken a page for too long.
    async fn send(&self, page: Queued) -> bool {
        match self.pages.send_timeout(page, self.idle_max).await {
            Ok(()) => true,
            Err(mpsc::error::SendTimeoutError::Closed(_)) => false,
            Err(mpsc::error::SendTimeoutError::Timeout(_)) => {
                self.expire();
                false
            }
        }
    }

    /// Waits until the caller has taken the last pages, which hold room until then.
    async fn finish(self) {
        let emptied = tokio::time::timeout(self.idle_max, self.pages.reserve_many(PAGES_QUEUED_MAX));
        if emptied.await.is_err() {
            self.expire();
        }
    }

    /// Drops what is queued: only the error is left for the caller to find.
    fn expire(&self) {
        let Some(queued) = self.queued.upgrade() else { return };
        let mut queued = queued.lock();
        while queued.try_recv().is_ok() {}
        if self.pages.try_send(Err(RpcError::scan_expired(self.idle_max))).is_err() {
            tracing::debug!("the caller of an idle scan is gone");
        }
    }
}

/// Runs the scan until it ends or the engine shuts down, or the caller loses the grant.
async fn run_until_given_up(scans: &Scans, reader: &Reader, point: ReadPoint, request: ScanRequest, output: &Output) {
    let mut shutdown_requested = point.engine.shutdown_requested();
    // Dropping the scan releases the engine, before the caller is waited for.
    let error = tokio::select! {
        biased;
        error = reader.until_denied(&request.range) => error,
        _ = shutdown_requested.wait_for(|shutdown_requested| *shutdown_requested) => {
            let why = "it stops, or replaces the data that is read; go on from the last key that came";
            RpcError::not_ready("the rest of the scan", why)
        }
        () = run(scans, reader, point, request.clone(), output) => return,
    };
    output.send(Err(error)).await;
}

/// Reads page after page until the range, the limit or the caller ends.
async fn run(
    scans: &Scans,
    reader: &Reader,
    point: ReadPoint,
    ScanRequest { range, entries_max, order, values, room }: ScanRequest,
    output: &Output,
) {
    let history = point.engine.hold_history(point.position.lsn);
    let mut left = entries_max.unwrap_or(u64::MAX);
    let ahead = room.another();
    let mut is_first = true;
    let mut scan = Scan { space: Space::User, range, order, values, limit: PageLimit { entries_max: 0, bytes_max: 0 } };
    while left > 0 {
        let quota = reader.pace().await;
        // Small pages keep the pauses short, which the client would take for a stalled node.
        scan.limit = PageLimit {
            entries_max: usize::try_from(left).unwrap_or(usize::MAX).min(PAGE_ENTRIES_MAX),
            bytes_max: paced_bytes(quota.as_ref(), PAGE_BYTES_MAX),
        };
        let read = || {
            let (engine, at, part) = (point.engine.clone(), point.position.lsn, scan.clone());
            scans.store_reads.run("the scan", point.position, move || engine.scan(&part, at))
        };
        let page = match ahead.read(read, bytes_of).await {
            Ok(page) => page,
            Err(error) => {
                let error = conflict::explain(error, "the scan", history.as_ref(), &reader.guard.view());
                drop(history);
                output.send(Err(error)).await;
                return;
            }
        };
        if let Some(quota) = quota {
            quota.charge(page.entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum());
        }
        left -= page.entries.len() as u64;
        let is_sent = is_first || !page.entries.is_empty();
        is_first = false;
        let next = page.next;
        if is_sent {
            let page = Page { entries: page.entries, position: point.position, token: point.token };
            if !output.send(Ok((page, ahead.take()))).await {
                return;
            }
        }
        match next {
            Some(key) => scan.continue_at(key),
            None => return,
        }
    }
}

#[cfg(test)]
mod tests;
