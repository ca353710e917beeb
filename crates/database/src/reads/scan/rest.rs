//! What a scan has not read yet. Reading a page does not move it, so a page can be dropped and read again.

use understudy_api::error::RpcError;
use understudy_engine::{Hold, ItemPage};
use understudy_rules::writes::Flow;
use understudy_store::{Entries, PageLimit, Scan};

use super::{OPERATION, Page, ScanRequest, conflict};
use crate::access::Reader;
use crate::activity::{Stage, stage};
use crate::memory::MemoryReservation;
use crate::quotas::{Quota, paced_bytes};
use crate::reads::ReadPoint;
use crate::reads::threads::{StoreThread, StoreThreads, Turn};

/// `bytes_max` counts keys and values; one entry may go beyond it.
const PAGE: PageLimit = PageLimit { entries_max: 1_000, bytes_max: 256 << 10 };
/// A scan with a higher limit gets full pages from a thread. A node that forwards a scan takes only the first.
const CACHED_ENTRIES_MAX: u64 = 500;

pub(crate) struct Rest {
    pub(super) scan: Scan,
    /// 0 at the end of the range, too.
    pub(super) entries_left: u64,
    is_first: bool,
    sends_empty_pages: bool,
    pub(super) flow: Flow,
    pub(super) reservation: MemoryReservation,
    needs_full_pages: bool,
    /// The scan fails if its entries need a second page, as in a pipeline. So it needs full pages too.
    pub(super) is_one_message: bool,
    pub history: Option<Hold>,
    /// The largest page.
    pub page: PageLimit,
    /// The keys have counted for the caller's limits already. No page has its memory in `reservation` before the caller takes that page.
    pub is_second_pass: bool,
}

impl From<ScanRequest> for Rest {
    fn from(request: ScanRequest) -> Self {
        let ScanRequest { range, entries_max, order, values, sends_empty_pages, needs_full_pages, flow, reservation } =
            request;
        Self {
            scan: Scan { order, values, ..Scan::new(range, PAGE) },
            entries_left: entries_max.unwrap_or(u64::MAX),
            is_first: true,
            sends_empty_pages,
            flow,
            reservation,
            needs_full_pages,
            is_one_message: false,
            history: None,
            page: PAGE,
            is_second_pass: false,
        }
    }
}

impl Rest {
    pub(super) fn is_at_end(&self) -> bool {
        self.entries_left == 0
    }

    pub(super) fn hold_history(&mut self, point: &ReadPoint) {
        if self.history.is_none() {
            self.history = point.engine.hold_history(point.position.lsn);
        }
    }

    pub(super) async fn pace(&self, reader: &Reader) -> Option<Quota> {
        if self.is_second_pass { None } else { reader.pace().await }
    }

    /// An empty reservation for a page that others follow or precede.
    pub(super) fn memory_of_pages(&self) -> MemoryReservation {
        if self.is_one_message { self.reservation.for_only_page() } else { self.reservation.for_pages() }
    }

    pub(super) fn limit_next_page(&mut self, quota: Option<&Quota>) {
        let is_full = self.needs_full_pages || self.is_one_message;
        let bytes_max = if is_full { usize::MAX } else { self.reservation.page_bytes() };
        // An entry needs memory beside its key and value, which matters if these are short.
        let entries_max = self.page.entries_max.min(bytes_max / Entries::OVERHEAD_BYTES);
        // Small pages keep the pauses of a user with a limit short, which the client would take for a stalled node.
        self.scan.limit = PageLimit {
            entries_max: usize::try_from(self.entries_left).unwrap_or(usize::MAX).min(entries_max),
            bytes_max: paced_bytes(quota, self.page.bytes_max.min(bytes_max)),
        };
    }

    /// The next page, if the caches have it and the scan may be short. That takes less time than waking a thread.
    pub(super) fn read_cached(&self, point: &ReadPoint) -> Option<ItemPage> {
        let may_be_short = self.entries_left <= CACHED_ENTRIES_MAX || (self.is_first && self.entries_left == u64::MAX);
        if may_be_short && !self.scan.is_long() {
            point.engine.scan_cached(&self.scan, point.position.lsn)
        } else {
            None
        }
    }

    /// Waits for a thread, and reads the next page.
    pub(super) async fn read(
        &self,
        threads: &StoreThreads,
        reader: &Reader,
        point: &ReadPoint,
    ) -> Result<ItemPage, RpcError> {
        let _stage = stage(Stage::Read);
        let thread = threads.take(Turn::of_keys(self.flow, self.entries_left)).await;
        self.read_on(thread, reader, point).await
    }

    pub(super) async fn read_on(
        &self,
        thread: StoreThread,
        reader: &Reader,
        point: &ReadPoint,
    ) -> Result<ItemPage, RpcError> {
        let engine = point.engine.clone();
        let scan = self.scan.clone();
        let at = point.position.lsn;

        let page = thread.run(OPERATION, point.position, move || engine.scan(&scan, at)).await;
        page.map_err(|error| conflict::explain(error, OPERATION, self.history.as_ref(), &reader.guard.view()))
    }

    /// Moves beyond a page that was read, and charges it. Returns it if the caller is to get it.
    pub(super) fn pass(&mut self, page: ItemPage, point: &ReadPoint, quota: Option<&Quota>) -> Option<Page> {
        if let Some(quota) = quota {
            quota.charge(page.entries.data_bytes());
        }

        self.entries_left -= page.entries.len() as u64;
        match page.next {
            Some(key) => self.scan.continue_at(key),
            None => self.entries_left = 0,
        }

        let is_sent = std::mem::take(&mut self.is_first) || self.sends_empty_pages || !page.entries.is_empty();
        is_sent.then_some(Page { entries: page.entries, position: point.position, token: point.token })
    }
}

/// The memory that a page needs.
pub(super) fn bytes_of(page: &ItemPage) -> usize {
    page.entries.memory_bytes()
}
