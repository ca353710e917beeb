//! Reads of keys and ranges as of one LSN.

use bytes::Bytes;
use understudy_types::{Lsn, Position};

use crate::api::{CountedPage, KeyRange, Order, Scan, ScanPage, Snapshot, Space, StoreError, Values, VersionedValue};
use crate::key;
use crate::rocks::cache::iterators::{PooledIterator, RawIterator, ReadMode};
use crate::rocks::cache::key_filter;
use crate::rocks::cache::newest::NewestAt;
use crate::rocks::encoding::{StoredValue, Version, decode_value};
use crate::rocks::{RocksStore, counts, long_read, page};

pub(super) struct RocksSnapshot<'a> {
    store: &'a RocksStore,
    at: Lsn,
    mode: ReadMode,
    /// Whether it follows the [attempts](super::cache::attempts) of other reads.
    is_quick: bool,
    newest: Option<NewestAt<'a>>,
    /// Shared by the reads of single keys.
    lookup: Option<PooledIterator<'a>>,
}

impl<'a> RocksSnapshot<'a> {
    pub(super) fn new(store: &'a RocksStore, at: Lsn, mode: ReadMode) -> Self {
        Self { store, at, mode, is_quick: false, newest: store.newest.at(at), lookup: None }
    }

    pub(super) fn quick(store: &'a RocksStore, at: Lsn) -> Self {
        Self { is_quick: true, ..Self::new(store, at, ReadMode::CacheOnly) }
    }

    /// Asks the newest versions, the filters of the keys, and RocksDB, until one of them knows the answer.
    pub(super) fn look_up<T>(
        &mut self,
        prefix: Vec<u8>,
        mut read: impl FnMut(Version<'_>) -> Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        let Self { store, mode, newest, at, .. } = *self;
        let encoded = &key::with_version(prefix, at);
        let prefix = &encoded[..encoded.len() - key::VERSION_BYTES];
        let bits = key_filter::bits_of(prefix);
        if let Some(found) = newest.and_then(|it| it.get(bits, prefix, &mut read)) {
            return found.map(Some);
        }
        if !store.shared.key_filters().may_contain(bits) {
            return Ok(None);
        }

        let attempts = self.is_quick.then_some(&store.shared.lookup_attempts);
        if self.lookup.is_none() && attempts.is_some_and(|attempts| !attempts.is_worthwhile()) {
            return Err(StoreError::NotAttempted);
        }

        store.shared.l0_cost.count_lookup();
        let found = self.lookup.get_or_insert_with(|| store.iterators.take(mode)).seek(encoded, |iterator| {
            let Some(version) = version_at(store, iterator, prefix)? else { return Ok(None) };
            if let Some(newest) = newest {
                newest.offer(bits, version);
            }
            read(version).map(Some)
        });
        attempts.inspect(|attempts| attempts.note(found.is_ok()));
        found
    }
}

impl Snapshot for RocksSnapshot<'_> {
    fn get(&mut self, space: Space, key: &[u8], values: Values) -> Result<Option<VersionedValue>, StoreError> {
        let store = self.store;
        self.look_up(key::encode_prefix_in(space, key), |version| value_of(store, version, values)).map(Option::flatten)
    }

    fn count(&mut self, range: &KeyRange) -> Result<CountedPage, StoreError> {
        self.store.shared.counted_ranges().is_wanted = true;
        counts::count(self.store, range, self.at, self.mode)
    }

    fn last_write(&mut self, key: &[u8]) -> Result<Lsn, StoreError> {
        let Self { store, mode, at, .. } = *self;
        let encoded = key::encode(key, at);
        let prefix = &encoded[..encoded.len() - key::VERSION_BYTES];
        self.lookup.get_or_insert_with(|| store.iterators.take(mode)).seek(&encoded, |iterator| {
            Ok(version_at(store, iterator, prefix)?.map_or(Lsn::INVALID, |version| version.lsn))
        })
    }

    fn scan(&mut self, scan: &Scan) -> Result<ScanPage, StoreError> {
        page::read(self.store, scan, self.at, self.mode, self.is_quick.then_some(&self.store.shared.scan_attempts))
    }

    fn scan_uncached(&mut self, scan: &Scan) -> Result<ScanPage, StoreError> {
        // RocksDB reads ahead only in ascending order.
        if scan.order == Order::Ascending {
            let page = long_read::page(self.store, scan, self.at)?;
            // A long run of deleted keys is left to the cursor, which may jump over it.
            if !page.entries.is_empty() || page.next.is_none() {
                return Ok(page);
            }
        }
        page::read(self.store, scan, self.at, ReadMode::NoFillCache, None)
    }
}

/// The version at the iterator's position; `None` if it is not a version of `prefix`.
pub(super) fn version_at<'i>(
    store: &RocksStore,
    iterator: &'i RawIterator<'_>,
    prefix: &[u8],
) -> Result<Option<Version<'i>>, StoreError> {
    let Some((encoded, stored)) = iterator.item() else {
        iterator.status().map_err(store.failed("read"))?;
        return Ok(None);
    };
    let version = Version::of(encoded, stored).ok_or_else(|| store.corrupt("a key"))?;
    Ok((version.prefix == prefix).then_some(version))
}

/// `None` for a deletion.
fn value_of(store: &RocksStore, version: Version<'_>, values: Values) -> Result<Option<VersionedValue>, StoreError> {
    let Version { lsn, stored, .. } = version;
    Ok(match decode_value(stored).ok_or_else(|| store.corrupt("a value"))? {
        StoredValue::Deletion => None,
        StoredValue::Put { timeline, meta, value } => {
            let value = if values == Values::Read { Bytes::copy_from_slice(value) } else { Bytes::new() };
            Some(VersionedValue { value, version: Position::new(timeline, lsn), meta: meta.written_at(lsn) })
        }
    })
}
