//! Counts, and reads of a range whose answer is one message, and includes the number of all its keys, as in etcd's API.
//!
//! A range that is too large for the memory [becomes a scan](RangeRead::into_scan) at the same position.
//!
//! A client that pages through a range gets that number with every page, at a position for which the store may have no numbers any
//! more. The last counts are kept, so that each page only counts the keys between its start and that of an earlier one.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError};
use understudy_engine::{Engine, Hold, Item, ItemPage, Items, ReadError};
use understudy_member::trace;
use understudy_rules::access::{Caller, KeyUse};
use understudy_rules::writes::Flow;
use understudy_store::{KeyRange, Order, PageLimit, Scan, Values};
use understudy_types::limits::KEY_BYTES_MAX;
use understudy_types::{Lsn, Position, WatchExt};

use super::threads::Turn;
use crate::Database;
use crate::access::{Reader, RequestTarget, keys_of};
use crate::quotas::Quota;
use crate::reads::scan::{Pages, Rest, ScanRequest, conflict};
use crate::reads::{Consistency, ReadPoint};

const OPERATION: &str = "the read";
const PAGE: PageLimit = PageLimit { entries_max: 4_000, bytes_max: 1 << 20 };
/// The pages that are tried in the caller's task. A short range needs one for its keys, and one to count the rest.
const CACHED_PAGES_MAX: u64 = 2;
const COUNTS_MAX: usize = 64;
/// Fewer keys are counted again.
const COUNT_KEPT_MIN: u64 = 256;
/// A range with longer bounds is counted again. The bound after a key has one byte more than the key.
const BOUNDS_KEPT_BYTES_MAX: usize = 2 * (KEY_BYTES_MAX + 1);

/// A range at one position, of which the caller takes as many pages as it needs.
pub struct RangeRead<'a> {
    database: &'a Database,
    operation: &'static str,
    flow: Flow,
    engine: Engine,
    position: Position,
    quota: Option<Quota>,
    history: Option<Hold>,
    /// What is not read yet.
    rest: Option<Scan>,
    keys_read: u64,
    pages_read: u64,
}

impl Database {
    /// The LSN of `position` must be visible. Its timeline is that of a [`Point`](crate::revisions::Point), and may be later than
    /// the LSN.
    pub fn read_range(
        &self,
        caller: &Caller,
        flow: Flow,
        position: Position,
        keys: KeyRange,
        (order, values): (Order, Values),
    ) -> Result<RangeRead<'_>, RpcError> {
        let key_use = keys.as_single().map_or_else(|| keys_of(&keys), |key| KeyUse::Read(key));
        let quota = self.guard.admit_read(caller, OPERATION, key_use, RequestTarget::AnyNode)?;
        let (engine, rest) = (self.reads.engine(OPERATION)?, Some(Scan { order, values, ..Scan::new(keys, PAGE) }));
        Ok(RangeRead {
            database: self,
            operation: OPERATION,
            flow,
            engine,
            position,
            quota,
            history: None,
            rest,
            keys_read: 0,
            pages_read: 0,
        })
    }

    /// The number of keys in `range`, and the position at which they were counted. It takes the place of a scan.
    pub async fn count(
        &self,
        caller: &Caller,
        flow: Flow,
        range: KeyRange,
        consistency: &Consistency,
        deadline: Instant,
    ) -> Result<(u64, Position), RpcError> {
        let operation = "the count";
        let quota = self.guard.admit_read(caller, operation, keys_of(&range), consistency.answered_by())?;
        let _slot = self.scans.slot(&self.reads, deadline).await?;
        let ReadPoint { engine, position, .. } = self.reads.point(operation, consistency, deadline).await?;

        let history = engine.hold_history(position.lsn);
        let mut read = RangeRead {
            database: self,
            operation,
            flow,
            engine,
            position,
            quota,
            history,
            rest: None,
            keys_read: 0,
            pages_read: 0,
        };
        Ok((read.count_in(range).await?, position))
    }

    /// The limit for all ranges of an answer that is built in memory.
    pub fn range_bytes_max(&self) -> usize {
        self.range_bytes_max
    }

    pub fn check_range_bytes(&self, bytes: usize) -> Result<(), RpcError> {
        let max = self.range_bytes_max;
        if bytes > max {
            let problem = format!("the answer has more than {max} bytes");
            let advice = "read it in pages, or raise the setting memory";
            return Err(RpcError::advised(Reason::LimitExceeded, problem, advice).with("setting", "memory"));
        }
        Ok(())
    }

    /// Keeps `position` readable while a read waits.
    pub fn hold_history(&self, position: Position) -> Option<Hold> {
        self.view().engine.as_ref()?.hold_history(position.lsn)
    }
}

impl RangeRead<'_> {
    pub fn is_at_end(&self) -> bool {
        self.rest.is_none()
    }

    /// The next keys, at most `entries_max`; `None` at the end.
    pub async fn next_page(&mut self, entries_max: usize) -> Result<Option<Items>, RpcError> {
        let Some(mut scan) = self.rest.take() else { return Ok(None) };
        scan.limit.entries_max = entries_max.min(PAGE.entries_max);
        let ItemPage { entries, next } = self.read(&scan).await?;
        self.keys_read += entries.len() as u64;
        self.rest = next.map(|next| {
            scan.continue_at(next);
            scan
        });
        Ok(Some(entries))
    }

    /// The number of all keys in the range, read or not. No page can be read afterwards.
    pub async fn count(&mut self) -> Result<u64, RpcError> {
        let Some(Scan { range, .. }) = self.rest.take() else { return Ok(self.keys_read) };
        let counts = &self.database.counts;
        let count = match counts.take(self.position, &range) {
            Some((known, excess)) => known.saturating_sub(self.count_in(excess).await?),
            None => self.count_in(range.clone()).await?,
        };
        counts.keep(self.position, &range, count);
        Ok(self.keys_read + count)
    }

    /// Reads keys of the range from their start, as the caller takes them. The scan belongs to this read: it has its position and
    /// its hold of the history, and is no further request. If pages were read before, its bytes do not count again.
    pub async fn into_scan(self, caller: &Caller, request: ScanRequest, deadline: Instant) -> Result<Pages, RpcError> {
        let Self { database, engine, position, .. } = self;
        let history = self.history.or_else(|| engine.hold_history(position.lsn));
        let mut shutdown_requested = engine.shutdown_requested();
        let slot = tokio::select! {
            biased;
            slot = database.scans.slot(&database.reads, deadline) => {
                slot.inspect_err(|refusal| database.etcd_refusals().note(refusal))?
            }
            _ = shutdown_requested.wait_for(|is_requested| *is_requested) => return Err(given_up(self.operation)),
        };

        let mut rest = Rest::from(ScanRequest { range: copy_of(&request.range), flow: self.flow, ..request });
        rest.history = history;
        rest.page = PAGE;
        rest.is_second_pass = self.keys_read > 0;

        let reader = Reader { guard: database.guard.clone(), caller: caller.clone() };
        let point = ReadPoint { engine, position, token: database.reads.token(position) };
        Ok(database.scans.start(reader, point, rest, slot).await)
    }

    async fn count_in(&mut self, mut keys: KeyRange) -> Result<u64, RpcError> {
        let mut count = 0;
        loop {
            let page = self.read_page(Turn::batch(self.flow), &keys, Engine::count_cached, Engine::count).await?;
            self.note_page(page.read_bytes, page.next.is_some());
            count += page.keys;
            let Some(next) = page.next else { return Ok(count) };
            keys.start = next;
        }
    }

    async fn read(&mut self, scan: &Scan) -> Result<ItemPage, RpcError> {
        let (position, at, reads) = (self.position, self.position.lsn, &self.database.store_threads);
        let page = if let Some(key) = scan.range.as_single() {
            let found = match trace::step("store").in_scope(|| self.engine.get_cached(key, at)) {
                Some(found) => found,
                None => {
                    let (engine, key) = (self.engine.clone(), key.clone());
                    reads.run(Turn::short(self.flow), OPERATION, position, move || engine.get(&key, at)).await?
                }
            };
            // This may be the last page of a long range, and must equal that of a second pass.
            let found = found.map(|item| match scan.values {
                Values::Read => item,
                Values::Omit => Item { value: Bytes::new(), ..item },
            });
            ItemPage { entries: found.map(Items::from).unwrap_or_default(), next: None }
        } else {
            let turn = Turn::of_keys(self.flow, scan.limit.entries_max as u64);
            self.read_page(turn, scan, Engine::scan_cached, Engine::scan).await?
        };
        self.note_page(page.entries.data_bytes(), page.next.is_some());
        Ok(page)
    }

    fn note_page(&mut self, bytes: usize, has_more: bool) {
        if has_more && self.history.is_none() {
            self.history = self.engine.hold_history(self.position.lsn);
        }
        if let Some(quota) = &self.quota {
            quota.charge(bytes);
        }
    }

    async fn read_page<R: Clone + Send + 'static, P: Send + 'static>(
        &mut self,
        turn: Turn,
        request: &R,
        cached: fn(&Engine, &R, Lsn) -> Option<P>,
        blocking: fn(&Engine, &R, Lsn) -> Result<P, ReadError>,
    ) -> Result<P, RpcError> {
        if self.engine.shutdown_requested().get() {
            return Err(given_up(self.operation));
        }

        let at = self.position.lsn;
        self.pages_read += 1;
        if self.pages_read <= CACHED_PAGES_MAX
            && let Some(page) = trace::step("store").in_scope(|| cached(&self.engine, request, at))
        {
            return Ok(page);
        }

        let engine = self.engine.clone();
        let request = request.clone();
        let page = self
            .database
            .store_threads
            .run(turn, self.operation, self.position, move || blocking(&engine, &request, at))
            .await;
        page.map_err(|error| conflict::explain(error, self.operation, self.history.as_ref(), &self.database.view()))
    }
}

fn given_up(operation: &str) -> RpcError {
    RpcError::not_ready(operation, "it stops, or replaces the data that is read")
}

/// A bound may be a part of the buffer of a large request. Its bytes beyond those of the longest key and one more decide nothing.
fn copy_of(keys: &KeyRange) -> KeyRange {
    let copy = |bound: &Bytes| Bytes::copy_from_slice(&bound[..bound.len().min(KEY_BYTES_MAX + 1)]);
    KeyRange { start: copy(&keys.start), end: keys.end.as_ref().map(copy) }
}

struct Count {
    position: Position,
    keys: KeyRange,
    count: u64,
}

/// The newest is last.
#[derive(Default)]
pub(crate) struct Counts(Mutex<VecDeque<Count>>);

impl Counts {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Count>> {
        self.0.lock()
    }

    /// Removes the count of the smallest range that extends `keys` at one end. Returns it with that extension.
    fn take(&self, position: Position, keys: &KeyRange) -> Option<(u64, KeyRange)> {
        let mut counts = self.lock();
        let at_position = counts.iter().enumerate().filter(|(_, known)| known.position == position);
        let fitting = at_position.filter_map(|(index, known)| Some((known.count, index, excess(&known.keys, keys)?)));
        let (count, index, excess) = fitting.min_by_key(|(count, ..)| *count)?;
        counts.remove(index);
        Some((count, excess))
    }

    fn keep(&self, position: Position, keys: &KeyRange, count: u64) {
        let bounds_bytes = keys.start.len() + keys.end.as_ref().map_or(0, Bytes::len);
        if count < COUNT_KEPT_MIN || bounds_bytes > BOUNDS_KEPT_BYTES_MAX {
            return;
        }
        let keys = copy_of(keys);
        let mut counts = self.lock();
        if counts.len() == COUNTS_MAX {
            counts.pop_front();
        }
        counts.push_back(Count { position, keys, count });
    }
}

/// What `outer` has beyond `inner`, if it contains `inner` and shares a bound with it.
fn excess(outer: &KeyRange, inner: &KeyRange) -> Option<KeyRange> {
    if inner.is_empty() {
        return None;
    }
    if outer.end == inner.end && outer.start <= inner.start {
        return Some(KeyRange { start: outer.start.clone(), end: Some(inner.start.clone()) });
    }
    let end = inner.end.as_ref().filter(|end| outer.start == inner.start && outer.contains(end))?;
    Some(KeyRange { start: end.clone(), end: outer.end.clone() })
}

#[cfg(test)]
mod tests {
    use understudy_types::TimelineId;

    use super::*;
    use crate::reads::fixture::Node;

    fn keys(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange { start: start.into(), end: (!end.is_empty()).then(|| end.into()) }
    }

    #[tokio::test]
    async fn a_last_page_of_one_key_omits_its_value_too() {
        let node = Node::primary();
        node.put("a", "v").await;
        node.put("b", "v").await;
        let position = node.make_safe().await;
        let database = node.database();

        for order in [Order::Ascending, Order::Descending] {
            let mut read = database
                .read_range(&Caller::Server, Flow::Server, position, keys("a", "b\0"), (order, Values::Omit))
                .unwrap();
            let mut value_bytes = Vec::new();
            while let Some(page) = read.next_page(1).await.unwrap() {
                value_bytes.extend(page.iter().map(|(item, _)| item.value.len()));
            }
            assert_eq!(value_bytes, [0, 0], "{order:?}");
        }
    }

    #[test]
    fn a_page_counts_only_the_keys_since_the_nearest_earlier_page() {
        let (counts, at) = (Counts::default(), Position::new(TimelineId::FIRST, Lsn::new(8)));
        counts.keep(at, &keys("a", "z"), 9_000);
        counts.keep(at, &keys("f", "z"), 7_000);
        counts.keep(at, &keys("p", "z"), 3_000);
        assert_eq!(counts.take(Position::new(TimelineId::FIRST, Lsn::new(16)), &keys("k", "z")), None);
        for other in [keys("k", "y"), keys("k", ""), keys("zz", "z"), keys("a", "zz")] {
            assert_eq!(counts.take(at, &other), None);
        }
        assert_eq!(counts.take(at, &keys("k", "z")), Some((7_000, keys("f", "k"))));
        assert_eq!(counts.take(at, &keys("a", "m")), Some((9_000, keys("m", "z"))));
    }

    #[test]
    fn a_count_with_oversized_bounds_is_not_kept() {
        for (end_bytes, kept) in [(KEY_BYTES_MAX + 1, 1), (KEY_BYTES_MAX + 2, 0)] {
            let (counts, at) = (Counts::default(), Position::new(TimelineId::FIRST, Lsn::new(8)));
            let range =
                KeyRange { start: vec![b'a'; KEY_BYTES_MAX + 1].into(), end: Some(vec![b'z'; end_bytes].into()) };
            counts.keep(at, &range, 9_000);
            assert_eq!(counts.lock().len(), kept);
        }
    }
}
