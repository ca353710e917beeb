//! A commit in the making. It reads three layers, the first of which that knows a key decides: its own writes, the
//! pending commits, and a snapshot of the store. A reader outside the sequencer uses an overlay without pending commits.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use understudy_store::{
    Entries, EntryRef, KeyRange, Order, PageLimit, Scan, ScanEntry, ScanPage, Snapshot, Space, StoreError, Values,
    VersionedValue,
};
use understudy_types::limits::LimitError;
use understudy_types::{Lsn, Position};
use understudy_wal::{CommitRecord, Expiry, KeyMeta, Op};

use crate::tables;
use crate::write::pending::PendingCommits;
use crate::write::request::Refusal;

const PAGE: PageLimit = PageLimit { entries_max: 1_000, bytes_max: 1 << 20 };

/// Why an overlay was given up.
#[derive(Debug)]
pub(crate) enum OverlayError {
    Refused(Refusal),
    Store(StoreError),
    /// The timeline was closed, and a seal waits.
    Interrupted,
    /// A key is not in the store's caches, and the sequencer does not wait for the disk. Only an overlay on a
    /// [`CacheFirstSnapshot`] ends in this way.
    CacheMiss,
}

impl OverlayError {
    pub(crate) fn malformed(what: &'static str) -> Self {
        Self::Store(StoreError::Malformed { what })
    }

    /// For work on a plain snapshot that has no author and is never interrupted, so that only the store can fail.
    pub(crate) fn into_store_error(self) -> StoreError {
        match self {
            Self::Store(error) => error,
            other @ (Self::Refused(_) | Self::Interrupted | Self::CacheMiss) => {
                unreachable!("only the store can fail: {other:?}")
            }
        }
    }
}

impl From<StoreError> for OverlayError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<Refusal> for OverlayError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<LimitError> for OverlayError {
    fn from(error: LimitError) -> Self {
        Self::Refused(error.into())
    }
}

#[derive(Debug)]
struct Write {
    /// `None` for a deletion. The version is invalid.
    after: Option<VersionedValue>,
    /// `None` if the key did not exist before the overlay.
    before: Option<KeyMeta>,
    /// The record has the keys in the order of their first writes.
    order: usize,
}

/// Which keys [`TxnOverlay::visit`] reads.
pub(crate) struct Visit<'a> {
    pub space: Space,
    pub range: &'a KeyRange,
    pub order: Order,
    pub values: Values,
    /// How many keys the visitor will probably take.
    pub expected: usize,
}

impl<'a> Visit<'a> {
    pub(crate) fn system(range: &'a KeyRange, values: Values) -> Self {
        Self { space: Space::System, range, order: Order::Ascending, values, expected: usize::MAX }
    }
}

/// The reads of a [`Snapshot`], except that the lookup of a key may end with [`OverlayError::CacheMiss`] instead of
/// waiting for the disk.
pub(crate) trait CacheFirstSnapshot {
    fn get(&mut self, space: Space, key: &[u8], values: Values) -> Result<Option<VersionedValue>, OverlayError>;

    fn last_write(&mut self, key: &[u8]) -> Result<Lsn, OverlayError>;

    fn scan(&mut self, scan: &Scan) -> Result<ScanPage, StoreError>;
}

/// The lowest layer of an overlay.
enum StoreLayer<'a> {
    Plain(&'a mut dyn Snapshot),
    CacheFirst(&'a mut dyn CacheFirstSnapshot),
}

impl StoreLayer<'_> {
    fn get(&mut self, space: Space, key: &[u8], values: Values) -> Result<Option<VersionedValue>, OverlayError> {
        match self {
            Self::Plain(snapshot) => Ok(snapshot.get(space, key, values)?),
            Self::CacheFirst(snapshot) => snapshot.get(space, key, values),
        }
    }

    fn last_write(&mut self, key: &[u8]) -> Result<Lsn, OverlayError> {
        match self {
            Self::Plain(snapshot) => Ok(snapshot.last_write(key)?),
            Self::CacheFirst(snapshot) => snapshot.last_write(key),
        }
    }

    fn scan(&mut self, scan: &Scan) -> Result<ScanPage, StoreError> {
        match self {
            Self::Plain(snapshot) => snapshot.scan(scan),
            Self::CacheFirst(snapshot) => snapshot.scan(scan),
        }
    }
}

pub(crate) struct TxnOverlay<'a> {
    store: StoreLayer<'a>,
    pending: &'a PendingCommits,
    is_interrupted: &'a dyn Fn() -> bool,
    /// The index is the number of the [`Space`].
    writes: [BTreeMap<Bytes, Write>; 2],
    /// The size of all keys that were written.
    key_bytes: usize,
    /// The newest pending commit that a read has met. What the overlay has found is final when that commit is visible.
    pub basis: Lsn,
    /// How many more pages of the store the visits may read. A page has a bounded number of deleted keys.
    pub pages_left: usize,
}

/// One layer of a visit: the key, the entry or `None` for a deletion, and the pending commit that wrote it.
type Layer<'a> = std::iter::Peekable<Box<dyn Iterator<Item = (&'a Bytes, &'a Option<VersionedValue>, Lsn)> + 'a>>;

impl<'a> TxnOverlay<'a> {
    pub(crate) fn new(
        snapshot: &'a mut dyn Snapshot,
        pending: &'a PendingCommits,
        is_interrupted: &'a dyn Fn() -> bool,
    ) -> Self {
        Self::on(StoreLayer::Plain(snapshot), pending, is_interrupted)
    }

    /// An overlay whose reads of keys may end with [`OverlayError::CacheMiss`].
    pub(crate) fn cache_first(
        snapshot: &'a mut dyn CacheFirstSnapshot,
        pending: &'a PendingCommits,
        is_interrupted: &'a dyn Fn() -> bool,
    ) -> Self {
        Self::on(StoreLayer::CacheFirst(snapshot), pending, is_interrupted)
    }

    fn on(store: StoreLayer<'a>, pending: &'a PendingCommits, is_interrupted: &'a dyn Fn() -> bool) -> Self {
        let writes = Default::default();
        Self { store, pending, is_interrupted, writes, key_bytes: 0, basis: Lsn::INVALID, pages_left: usize::MAX }
    }

    /// With [`Values::Omit`], the value may or may not be empty.
    pub(crate) fn get(
        &mut self,
        space: Space,
        key: &[u8],
        values: Values,
    ) -> Result<Option<VersionedValue>, OverlayError> {
        if let Some(write) = self.writes[space as usize].get(key) {
            return Ok(write.after.clone());
        }
        if let Some(pending) = self.pending.keys(space).get(key) {
            self.basis = self.basis.max(pending.lsn);
            return Ok(pending.entry.clone());
        }
        self.store.get(space, key, values)
    }

    /// Whether a commit that is not visible yet writes `key`.
    pub(crate) fn is_pending(&self, space: Space, key: &[u8]) -> bool {
        self.pending.keys(space).contains_key(key)
    }

    /// See [`Snapshot::last_write`]. The overlay's own writes do not count.
    pub(crate) fn last_write(&mut self, key: &[u8]) -> Result<Lsn, OverlayError> {
        let Some(pending) = self.pending.keys(Space::User).get(key) else { return self.store.last_write(key) };
        self.basis = self.basis.max(pending.lsn);
        Ok(pending.lsn)
    }

    /// Passes the existing keys to `visitor` until it breaks. Returns the key at which to continue if the
    /// [pages](Self::pages_left) ran out before that.
    pub(crate) fn visit(
        &mut self,
        visit: &Visit<'_>,
        mut visitor: impl FnMut(ScanEntry) -> ControlFlow<()>,
    ) -> Result<Option<Bytes>, OverlayError> {
        let &Visit { space, range, order, values, expected } = visit;
        let entry = |key: &Bytes, found: VersionedValue| {
            let value = if values == Values::Read { found.value } else { Bytes::new() };
            ScanEntry::new(key.clone(), VersionedValue { value, ..found })
        };
        if let Some(key) = range.as_single() {
            if (self.is_interrupted)() {
                return Err(OverlayError::Interrupted);
            }
            let _finished = self.get(space, key, values)?.map(|found| visitor(entry(key, found)));
            return Ok(None);
        }
        let own = self.writes[space as usize].range::<[u8], _>(range.bounds());
        let pending = self.pending.keys(space).range::<[u8], _>(range.bounds());

        // Workers of a queue have deleted its first keys in pending commits. The first page reaches beyond those.
        let ahead = layer(order, pending.clone().map(|(key, pending)| (key, &pending.entry, pending.lsn)));
        let hidden = ahead.take(PAGE.entries_max).take_while(|(_, entry, _)| entry.is_none()).count();
        let expected = expected.saturating_add(hidden);

        let mut layers = [
            layer(order, own.map(|(key, write)| (key, &write.after, Lsn::INVALID))),
            layer(order, pending.map(|(key, pending)| (key, &pending.entry, pending.lsn))),
        ];
        let precedes = |one: &[u8], other: &[u8]| if order == Order::Ascending { one < other } else { one > other };
        let limit = PageLimit { entries_max: expected.min(PAGE.entries_max), ..PAGE };
        let mut scan = Scan { space, order, values, ..Scan::new(range.clone(), limit) };
        let (mut stored, mut unread) = (Entries::default(), None);
        let mut taken = 0;
        let mut needs_page = true;
        loop {
            if needs_page {
                if (self.is_interrupted)() {
                    return Err(OverlayError::Interrupted);
                }
                let Some(pages_left) = self.pages_left.checked_sub(1) else {
                    return Ok(Some(unread.unwrap_or(scan.range.start)));
                };
                self.pages_left = pages_left;
                unread.into_iter().for_each(|next| scan.continue_at(next));
                let page = self.store.scan(&scan)?;
                (stored, taken, unread, scan.limit) = (page.entries, 0, page.next, PAGE);
            }
            let front = stored.get(taken);
            let heads = layers.iter_mut().filter_map(|layer| layer.peek().map(|(key, ..)| *key));
            let overlaid = heads.reduce(|first, key| if precedes(key, first) { key } else { first });
            let is_next = |key: &&Bytes| match (front, &unread) {
                (Some(first), _) => !precedes(first.key, key),
                (None, Some(unread)) => precedes(key, unread),
                (None, None) => true,
            };
            needs_page = false;
            let found = if let Some(key) = overlaid.filter(is_next) {
                if front.is_some_and(|first| first.key == *key) {
                    taken += 1;
                }
                let [own, pending] = layers.each_mut().map(|layer| layer.next_if(|(head, ..)| *head == key));
                let (_, found, lsn) = own.or(pending).expect("the key is the head of a layer");
                self.basis = self.basis.max(lsn);
                found.clone().map(|found| entry(key, found))
            } else if front.is_none() && unread.is_none() {
                return Ok(None);
            } else {
                needs_page = front.is_none();
                taken += 1;
                // A result or a write may keep one entry of many.
                front.map(EntryRef::copied)
            };
            if found.is_some_and(|found| visitor(found).is_break()) {
                return Ok(None);
            }
        }
    }

    /// Writes a user's key. `previous` is what [`TxnOverlay::get`] returns for it now.
    pub(crate) fn put(&mut self, key: &Bytes, previous: Option<&VersionedValue>, value: Bytes, expiry: Expiry) {
        let meta = match previous {
            None => KeyMeta { expiry, ..KeyMeta::default() },
            // A commit counts as one write, however often it writes the key.
            Some(own) if !own.version.lsn.is_valid() => KeyMeta { expiry, ..own.meta },
            Some(VersionedValue { meta: KeyMeta { created, writes, .. }, .. }) => {
                KeyMeta { created: *created, writes: writes.saturating_add(1), expiry, ..KeyMeta::default() }
            }
        };
        self.set(key, previous.map(|previous| previous.meta), Some((value, meta)));
    }

    /// Writes a user's key with exactly this metadata, or deletes it. `previous` is the metadata that it has now.
    pub(crate) fn set(&mut self, key: &Bytes, previous: Option<KeyMeta>, after: Option<(Bytes, KeyMeta)>) {
        self.write(Space::User, key.clone(), previous, after);
    }

    /// `None` deletes the key.
    pub(crate) fn set_system(&mut self, key: Bytes, value: Option<Bytes>) {
        let meta = KeyMeta::default();
        self.write(Space::System, key, Some(meta), value.map(|value| (value, meta)));
    }

    fn write(&mut self, space: Space, key: Bytes, before: Option<KeyMeta>, after: Option<(Bytes, KeyMeta)>) {
        let writes = &mut self.writes[space as usize];
        let order = writes.len();
        self.key_bytes += key.len();
        let after = after.map(|(value, meta)| VersionedValue { value, version: Position::default(), meta });
        writes.entry(key).or_insert(Write { after: None, before, order }).after = after;
    }

    /// Passes each user's key that the overlay changes to `revise`, with its metadata before and after. `revise` may use the
    /// overlay for system keys.
    pub(crate) fn revise_writes(
        &mut self,
        mut revise: impl FnMut(&mut Self, &Bytes, Option<&KeyMeta>, Option<&mut KeyMeta>) -> Result<(), OverlayError>,
    ) -> Result<(), OverlayError> {
        let mut writes = std::mem::take(&mut self.writes[Space::User as usize]);
        let mut changed = writes.iter_mut().filter(|(_, write)| write.before.is_some() || write.after.is_some());
        let outcome = changed.try_for_each(|(key, write)| {
            revise(self, key, write.before.as_ref(), write.after.as_mut().map(|after| &mut after.meta))
        });
        self.writes[Space::User as usize] = writes;
        outcome
    }

    /// The number of keys that were written, and their size.
    pub(crate) fn written(&self) -> (usize, usize) {
        (self.writes.iter().map(BTreeMap::len).sum(), self.key_bytes)
    }

    /// Takes the writes. The record has each key once, no deletion of a key that did not exist, and the changes to the
    /// indexes of expiry.
    pub(crate) fn finish(&mut self) -> CommitRecord {
        let [user, system] = std::mem::take(&mut self.writes).map(|writes| {
            let mut writes: Vec<_> = writes.into_iter().collect();
            writes.sort_unstable_by_key(|(_, write)| write.order);
            writes.retain(|(_, write)| write.before.is_some() || write.after.is_some());
            writes
        });
        let op = |(key, write): (Bytes, Write)| match write.after {
            Some(VersionedValue { value, meta, .. }) => Op::Put { key, value, meta },
            None => Op::Delete { key },
        };
        let mut system: Vec<Op> = system.into_iter().map(op).collect();
        for (key, write) in &user {
            let [before, after] = [write.before, write.after.as_ref().map(|after| after.meta)]
                .map(|meta| meta.map_or(Expiry::Never, |meta| meta.expiry));
            if before != after {
                system.extend(tables::index_key(key, before).map(|key| Op::Delete { key }));
                system.extend(tables::index_key(key, after).map(|key| Op::put(key, Bytes::new())));
            }
        }
        CommitRecord { ops: user.into_iter().map(op).collect(), system, ..CommitRecord::default() }
    }

    /// The stored cluster clock in milliseconds, which is never ahead of the clock of the primary.
    pub(crate) fn clock_ms(&mut self) -> Result<u64, OverlayError> {
        let Some(stored) = self.get(Space::System, &tables::CLOCK_KEY, Values::Read)? else { return Ok(0) };
        stored.value[..].try_into().map(u64::from_le_bytes).map_err(|_| OverlayError::malformed("the cluster clock"))
    }

    /// Stores the cluster clock. Every commit that sets a deadline does so, or a failover would delay that deadline by
    /// the whole time since the clock was last stored.
    pub(crate) fn store_clock(&mut self, now_ms: u64) -> Result<(), OverlayError> {
        if self.clock_ms()? < now_ms {
            self.set_system(tables::CLOCK_KEY, Some(Bytes::copy_from_slice(&now_ms.to_le_bytes())));
        }
        Ok(())
    }
}

fn layer<'a>(
    order: Order,
    entries: impl DoubleEndedIterator<Item = (&'a Bytes, &'a Option<VersionedValue>, Lsn)> + 'a,
) -> Layer<'a> {
    let entries: Box<dyn Iterator<Item = _>> = match order {
        Order::Ascending => Box::new(entries),
        Order::Descending => Box::new(entries.rev()),
    };
    entries.peekable()
}
