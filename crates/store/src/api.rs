//! The interface between the engine and the store.
//!
//! One thread applies records (the engine's applier), and any thread may read. A read names its LSN and sees the
//! versions whose commit ends at or below it. As long as that LSN is not above the applied position, the answer never
//! changes, so reads need neither snapshots nor locks.

mod error;

use std::ops::Bound;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use understudy_types::{Lsn, Position, RequestId};
use understudy_wal::{CommitRecord, DecodedRecord, GcHorizon, KeyMeta, Op};

pub use self::error::StoreError;
pub(crate) use self::error::is_no_space;
use crate::usage::{Detail, Grouping, KeyUsage, UsageCounter};
use crate::{Entries, StoreStats};

/// The use of a request id by a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsedRequest {
    /// The version that the commit wrote.
    pub position: Position,
    /// The digest of the request; `None` if an earlier program version applied the commit.
    pub digest: Option<u64>,
    /// Whether the compares of the request held.
    pub succeeded: bool,
}

impl UsedRequest {
    pub fn by(commit: &CommitRecord, position: Position) -> Self {
        let outcome = commit.request_outcome();
        Self { position, digest: Some(outcome.digest), succeeded: outcome.succeeded }
    }
}

/// The keys of users and those of the engine's hidden tables are separate: no read sees both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Space {
    User,
    System,
}

impl Space {
    /// All operations of a commit, each with its space.
    pub fn ops_of(commit: &CommitRecord) -> impl Iterator<Item = (Space, &Op)> {
        commit.ops.iter().map(|op| (Self::User, op)).chain(commit.system.iter().map(|op| (Self::System, op)))
    }

    /// The time by which a store completes the stamps of a commit, or 0. Only users' keys have stamps, and only in a store
    /// that [has metadata](Store::has_metadata), because older binaries must be able to read any other.
    pub(crate) fn stamp_time_us(self, has_metadata: bool, commit_time_us: i64) -> i64 {
        if self == Self::User && has_metadata { commit_time_us } else { 0 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Values {
    #[default]
    Read,
    /// Values are returned empty, which saves copying them.
    Omit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Order {
    #[default]
    Ascending,
    Descending,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionedValue {
    pub value: Bytes,
    /// The end of the commit that wrote the value, with its timeline.
    pub version: Position,
    pub meta: KeyMeta,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyRange {
    /// Inclusive; empty for the first key of all.
    pub start: Bytes,
    /// Exclusive; `None` for no limit.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: Bytes) -> Self {
        let end = prefix.iter().rposition(|byte| *byte != u8::MAX).map(|last| {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            end.into()
        });
        Self { start: prefix, end }
    }

    /// The range that contains only `key`.
    pub fn single(key: Bytes) -> Self {
        Self { end: Some([&key[..], &[0]].concat().into()), start: key }
    }

    /// The key, if the range can contain no other. No key is empty, so the range before the key 0x00 has none.
    pub fn as_single(&self) -> Option<&Bytes> {
        let is_single = self.end.as_ref()?.strip_suffix(&[0])? == self.start;
        (is_single && !self.start.is_empty()).then_some(&self.start)
    }

    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    /// For `BTreeMap::range`. The bounds of an empty range are equal, because that function panics if they cross.
    pub fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let end = self.end.as_ref().map(|end| &end.max(&self.start)[..]);
        (Bound::Included(&self.start[..]), end.map_or(Bound::Unbounded, Bound::Excluded))
    }
}

const LONG_SCAN_PAGES_MIN: u64 = 8;
const LONG_SCAN_ENTRIES_MIN: usize = 256;

/// Asks for one page of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scan {
    pub space: Space,
    pub range: KeyRange,
    pub order: Order,
    pub values: Values,
    pub limit: PageLimit,
    /// Counted by [`Scan::continue_at`].
    pub pages_read: u64,
}

impl Scan {
    /// The keys and values of users, in ascending order.
    pub fn new(range: KeyRange, limit: PageLimit) -> Self {
        Self { space: Space::User, range, order: Order::Ascending, values: Values::Read, limit, pages_read: 0 }
    }

    /// Whether the scan has read much and asks for much more, so that [`Snapshot::scan_uncached`] suits it.
    pub fn is_long(&self) -> bool {
        self.pages_read >= LONG_SCAN_PAGES_MIN && self.limit.entries_max >= LONG_SCAN_ENTRIES_MIN
    }

    /// Narrows the range to what follows a page with this [`ScanPage::next`].
    pub fn continue_at(&mut self, next: Bytes) {
        self.pages_read += 1;
        match self.order {
            Order::Ascending => self.range.start = next,
            Order::Descending => self.range.end = KeyRange::single(next).end,
        }
    }
}

/// The maximum size of a scan page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageLimit {
    /// A page may have at least one entry, even if this is zero.
    pub entries_max: usize,
    /// The total size of keys and values. A single larger entry is still returned.
    pub bytes_max: usize,
}

/// A part of the result of a scan.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScanPage {
    /// In the order of the scan. May be empty although `next` is set, because a page also limits the number of deleted keys that
    /// it reads.
    pub entries: Entries,
    /// The first key of the next page; `None` at the end of the range.
    pub next: Option<Bytes>,
}

/// The number of keys at the beginning of a range.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CountedPage {
    pub keys: u64,
    /// The size of the keys that had to be read.
    pub read_bytes: usize,
    /// The start of the rest; `None` at the end of the range.
    pub next: Option<Bytes>,
}

impl CountedPage {
    pub(crate) fn scan(range: KeyRange) -> Scan {
        Scan { values: Values::Omit, ..Scan::new(range, PageLimit { entries_max: 4_000, bytes_max: 2 << 20 }) }
    }

    pub(crate) fn of(ScanPage { entries, next }: ScanPage) -> Self {
        Self { keys: entries.len() as u64, read_bytes: entries.data_bytes(), next }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointFile {
    /// Relative to the directory of the checkpoint.
    pub name: String,
    pub size_bytes: u64,
    /// Whether files of this name and size have the same content in all checkpoints of the same store, so that their
    /// checksum can be cached. This does not hold across different stores.
    pub immutable: bool,
}

/// Checks that `records` continue `applied` in LSN order.
pub(crate) fn check_order(applied: Position, records: &[DecodedRecord]) -> Result<(), StoreError> {
    let mut last = applied.lsn;
    for record in records {
        if record.end <= last {
            return Err(StoreError::OutOfOrder { lsn: record.end, applied });
        }
        last = record.end;
    }
    Ok(())
}

/// The horizon after a horizon record that ends at `end`.
pub(crate) fn raised_horizon(present: GcHorizon, to: GcHorizon, end: Lsn) -> GcHorizon {
    // A primary never sends a horizon above its own record. This limit keeps the current state readable even if one
    // did.
    let bounded = GcHorizon { versions_below: to.versions_below.min(end), requests_below: to.requests_below.min(end) };
    present.max(bounded)
}

/// The store as of one LSN. Several reads through one snapshot are cheaper than single ones. It keeps files and memory
/// of the store alive, so it should be dropped soon.
pub trait Snapshot {
    /// `None` if the key had no value.
    fn get(&mut self, space: Space, key: &[u8], values: Values) -> Result<Option<VersionedValue>, StoreError>;

    /// Counts users' keys from the start of `range` on, as far as the work of one page reaches.
    fn count(&mut self, range: &KeyRange) -> Result<CountedPage, StoreError> {
        self.scan(&CountedPage::scan(range.clone())).map(CountedPage::of)
    }

    /// The end of the last commit that wrote or deleted a user's key; invalid if there is none. A deletion at or below the
    /// horizon may be forgotten.
    fn last_write(&mut self, key: &[u8]) -> Result<Lsn, StoreError>;

    /// The first keys of the range that had a value. The limit and a fixed number of keys without a value bound the work.
    fn scan(&mut self, scan: &Scan) -> Result<ScanPage, StoreError>;

    /// Like [`Snapshot::scan`], but reads ahead and adds nothing to the caches. It is for work that reads many pages.
    fn scan_uncached(&mut self, scan: &Scan) -> Result<ScanPage, StoreError> {
        self.scan(scan)
    }
}

/// The data of one node, see the module documentation.
pub trait Store: Send + Sync + 'static {
    /// The position up to which the log is applied; the default position if nothing was. After a crash, only the part
    /// up to [`Store::durable_applied`] is left.
    fn applied(&self) -> Position;

    /// Commit time of the last applied record; `None` if nothing was applied, or only by an earlier program version.
    /// Never waits for the disk.
    fn last_time_us(&self) -> Result<Option<i64>, StoreError>;

    /// The applied position that is on disk.
    fn durable_applied(&self) -> Result<Position, StoreError>;

    /// Applies records in LSN order and moves the applied position to the end of the last one. This is atomic, also in
    /// a crash. A horizon record never moves the horizon back, or beyond its own end.
    ///
    /// After any error but [`StoreError::OutOfOrder`] and a full disk, the store must not be used any more.
    fn apply(&self, records: &[DecodedRecord]) -> Result<(), StoreError>;

    /// What [`Store::mark_damaged`] has recorded, also in an earlier process.
    fn damage(&self) -> Option<String> {
        None
    }

    /// From its next opening on, the store avoids background work that would fail on the damage.
    fn mark_damaged(&self, _what: &str) {}

    /// The bytes a second that a primary should admit, so that background work catches up; `None` if it keeps up. Never blocks.
    fn pace(&self) -> Option<u64> {
        None
    }

    /// How long the next [`Store::apply`] should wait, because the writes have far exceeded the [pace](Store::pace). Ignoring it
    /// does no harm to the data.
    fn pause(&self) -> Duration {
        Duration::ZERO
    }

    /// While the disk is too full for writes, the store removes garbage that is otherwise not worth the work. Never blocks.
    fn set_disk_full(&self, _is_full: bool) {}

    /// The size of the stored data with all its versions, for display. May wait for the disk.
    fn size_bytes(&self) -> Result<u64, StoreError> {
        Ok(0)
    }

    /// Adds some more keys of users, as of `at`, to the counter. Returns true after the last one.
    fn count_usage(&self, counter: &mut UsageCounter, at: Lsn) -> Result<bool, StoreError>;

    /// The usage of all that is applied. On disk, the work has a bound that does not depend on the number of keys.
    fn estimate_usage(&self, grouping: &Grouping, _detail: Detail) -> Result<KeyUsage, StoreError> {
        let mut counter = UsageCounter::new(grouping.clone());
        while !self.count_usage(&mut counter, Lsn::MAX)? {}
        Ok(counter.finish())
    }

    /// The exact number of users' keys, if it is known without a read.
    fn key_count(&self) -> Option<u64> {
        None
    }

    /// Like [`Store::key_count`], as of a recent LSN.
    fn key_count_at(&self, _at: Lsn) -> Option<u64> {
        None
    }

    /// `None` if the store has no statistics, or cannot read them. May wait for a lock of RocksDB.
    fn stats(&self) -> Option<StoreStats> {
        None
    }

    /// The current horizon. Reads at or above `versions_below` are complete. A read below it may miss versions, so a
    /// reader must check the horizon after the read.
    fn horizon(&self) -> GcHorizon;

    /// False only if no commit that ends after `after`, and at or before `until`, has deleted a user's key in `keys`. This also
    /// works below the horizon. `until` must be applied already. Never waits for the disk.
    fn may_have_deleted(&self, _keys: &KeyRange, _after: Lsn, _until: Lsn) -> bool {
        true
    }

    /// Whether a commit with metadata was applied, so that binaries before cluster version 8 cannot open the store.
    fn has_metadata(&self) -> bool;

    /// `at` must be applied already.
    fn snapshot(&self, at: Lsn) -> Box<dyn Snapshot + '_>;

    /// A snapshot that fails instead of reading the disk, and whose pages are short, so that async code can try it.
    /// `None` if this store cannot tell.
    fn cached_snapshot(&self, _at: Lsn) -> Option<Box<dyn Snapshot + '_>> {
        None
    }

    /// Like [`Store::cached_snapshot`], but it also fails instead of a search that will probably miss.
    fn quick_snapshot(&self, at: Lsn) -> Option<Box<dyn Snapshot + '_>> {
        self.cached_snapshot(at)
    }

    /// The value of a user's key as of `at`.
    fn get(&self, key: &[u8], at: Lsn) -> Result<Option<VersionedValue>, StoreError> {
        self.snapshot(at).get(Space::User, key, Values::Read)
    }

    /// The first keys of users in `range` as of `at`, in ascending order.
    fn scan(&self, range: &KeyRange, at: Lsn, limit: PageLimit) -> Result<ScanPage, StoreError> {
        self.snapshot(at).scan(&Scan::new(range.clone(), limit))
    }

    /// The last use of a request id; `None` if no applied commit used it, or if that commit ends below the horizon.
    fn request(&self, id: &RequestId) -> Result<Option<UsedRequest>, StoreError>;

    /// Makes everything applied durable and returns [`Store::durable_applied`].
    fn flush(&self) -> Result<Position, StoreError>;

    /// Creates a copy of the store in `dir`, which must not exist, while commits continue. Returns the applied
    /// position of the copy. The copy consists of hard links: it is created quickly, but its files occupy disk space
    /// until it is removed. After an error nothing is left in `dir`.
    fn checkpoint(&self, dir: &Path) -> Result<Position, StoreError>;
}
