//! Scans: pages of a range, read at one position, one after the other as the caller takes them.
//!
//! The first page is read in the caller's task if it need not wait for memory or a quota, so a short scan has no task of its own.
//! A `pager` reads the other pages. A busy node or a slow caller slows a scan, and does not end it.
//!
//! A scan never ends as if it were complete. It survives the promotion of the standby that it began on: what is visible stays
//! visible. It ends with an error when its caller loses the grant, when it has been `idle` for too long, and when the node gives its
//! data up, to replace it or to stop. It then releases the engine at once, however slowly its caller reads.

pub(crate) mod conflict;
mod idle;
mod pager;
mod rest;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::{FutureExt, Stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use understudy_api::error::RpcError;
use understudy_engine::Items;
use understudy_member::trace;
use understudy_rules::access::Caller;
use understudy_rules::writes::Flow;
use understudy_store::{KeyRange, Order, Values};
use understudy_types::limits::SCANS_MAX;
use understudy_types::{Position, SessionToken, WatchExt};

use self::idle::IdleScans;
use self::pager::LaterPages;
pub(crate) use self::rest::Rest;
use self::rest::bytes_of;
use super::threads::StoreThreads;
use super::{Consistency, ReadPoint, Reads};
use crate::Database;
use crate::access::{Reader, keys_of};
use crate::memory::{MemoryReservation, SMALL_BYTES_MAX};

const OPERATION: &str = "the scan";

#[derive(Debug, Clone, Default)]
pub struct ScanRequest {
    pub range: KeyRange,
    /// `None` for all entries.
    pub entries_max: Option<u64>,
    pub order: Order,
    pub values: Values,
    /// Also sends the pages that had only deleted keys, so that the caller can tell progress from a stall.
    pub sends_empty_pages: bool,
    /// The caller takes only the first page, as a forwarding node does. So its size does not depend on the memory of this node.
    pub needs_full_pages: bool,
    /// The client for which the scan takes turns at the threads of the store.
    pub flow: Flow,
    /// Gets the memory of each page when the caller takes that page.
    pub reservation: MemoryReservation,
}

/// All keys and values of the range, in ascending order.
impl From<KeyRange> for ScanRequest {
    fn from(range: KeyRange) -> Self {
        Self { range, ..Self::default() }
    }
}

/// A part of a scan. Only the first may be without entries, unless [`ScanRequest::sends_empty_pages`] is set.
#[derive(Debug, Clone)]
pub struct Page {
    pub entries: Items,
    /// The same for all pages of a scan.
    pub position: Position,
    pub token: SessionToken,
}

impl Database {
    /// Pages are read while the caller takes them.
    pub async fn scan(
        &self,
        caller: &Caller,
        request: ScanRequest,
        consistency: &Consistency,
        deadline: Instant,
    ) -> Result<Pages, RpcError> {
        self.guard.admit_read(caller, OPERATION, keys_of(&request.range), consistency.answered_by())?;
        let slot = self.scans.slot(&self.reads, deadline).await?;
        if request.entries_max.is_none() && *consistency == (Consistency::Eventual { max_staleness_ms: None }) {
            self.view().check_export("a scan without a limit")?;
        }
        let point = self.reads.point(OPERATION, consistency, deadline).await?;

        let mut rest = Rest::from(request);
        rest.is_one_message = rest.reservation.is_for_one_message();
        let reader = Reader { guard: self.guard.clone(), caller: caller.clone() };
        Ok(self.scans.start(reader, point, rest, slot).await)
    }
}

/// The scans of one node.
#[derive(Clone)]
pub struct Scans {
    slots: Arc<Semaphore>,
    idle: Arc<IdleScans>,
    threads: StoreThreads,
}

impl Scans {
    pub(crate) fn new(threads: StoreThreads, idle_max: usize) -> Self {
        Self { slots: Arc::new(Semaphore::new(SCANS_MAX)), idle: Arc::new(IdleScans::new(idle_max)), threads }
    }

    /// A scan that waits for a slot counts as a waiting read.
    pub async fn slot(&self, reads: &Reads, deadline: Instant) -> Result<OwnedSemaphorePermit, RpcError> {
        if let Ok(slot) = Arc::clone(&self.slots).try_acquire_owned() {
            return Ok(slot);
        }

        let _waiting = reads.begin_waiting(OPERATION)?;
        match timeout_at(deadline, Arc::clone(&self.slots).acquire_owned()).await {
            Ok(Ok(slot)) => Ok(slot),
            Ok(Err(_)) | Err(_) => Err(RpcError::too_many_reads(OPERATION, SCANS_MAX, "scans are under way")),
        }
    }

    /// Begins a scan at `point`.
    pub(crate) async fn start(
        &self,
        reader: Reader,
        point: ReadPoint,
        mut rest: Rest,
        slot: OwnedSemaphorePermit,
    ) -> Pages {
        // The caller may have lost the grant while it waited for `point`.
        if let Some(error) = reader.until_denied(&rest.scan.range).now_or_never() {
            return Pages { first: Some(Err(error)), later: None };
        }

        let span = trace::step("store");
        let first = self.read_first(&reader, &point, &mut rest).await.transpose();
        if rest.is_at_end() || matches!(first, Some(Err(_))) {
            return Pages { first, later: None };
        }

        rest.hold_history(&point);
        Pages { first, later: Some(pager::spawn(self.clone(), reader, point, rest, slot, span)) }
    }

    /// `None` leaves the first page to the pager: it must wait for memory or for the caller's quota, or the node gives its data up.
    async fn read_first(&self, reader: &Reader, point: &ReadPoint, rest: &mut Rest) -> Result<Option<Page>, RpcError> {
        if rest.is_at_end() || rest.is_second_pass || point.engine.shutdown_requested().get() {
            return Ok(None);
        }
        let Some(quota) = rest.pace(reader).now_or_never() else { return Ok(None) };
        rest.limit_next_page(quota.as_ref());

        let page = match rest.read_cached(point) {
            Some(page) => page,
            None => {
                rest.hold_history(point);
                // The pager reports why the scan cannot go on.
                let mut shutdown_requested = point.engine.shutdown_requested();
                tokio::select! {
                    biased;
                    page = rest.read(&self.threads, reader, point) => page?,
                    _ = reader.until_denied(&rest.scan.range) => return Ok(None),
                    _ = shutdown_requested.wait_for(|is_requested| *is_requested) => return Ok(None),
                }
            }
        };

        // The only page of a scan is an answer like any other, unless it is large and the client may pause.
        let is_only_page = page.next.is_none() || page.entries.len() as u64 == rest.entries_left;
        let is_answer = is_only_page && (rest.is_one_message || bytes_of(&page) <= SMALL_BYTES_MAX);
        let memory = if is_answer { rest.reservation.clone() } else { rest.memory_of_pages() };
        if !memory.try_fit(bytes_of(&page)) {
            return Ok(None);
        }
        memory.take().into_iter().for_each(|grant| rest.reservation.set(grant));
        Ok(rest.pass(page, point, quota.as_ref()))
    }
}

/// The pages of one scan. The caller must take the memory of each page out of its reservation before it asks for the next.
pub struct Pages {
    /// Its memory is in the reservation already.
    first: Option<Result<Page, RpcError>>,
    /// `None` if `first` is the whole scan.
    later: Option<LaterPages>,
}

impl Stream for Pages {
    type Item = Result<Page, RpcError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }
        self.later.as_mut().map_or(Poll::Ready(None), |later| later.poll_next(context))
    }
}

#[cfg(test)]
mod tests;
