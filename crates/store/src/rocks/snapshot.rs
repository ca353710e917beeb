//! Reads of keys and ranges as of one LSN.

use bytes::Bytes;
use understudy_types::{Lsn, Position};

use crate::api::{Order, Scan, ScanEntry, ScanPage, Snapshot, Space, StoreError, Values, VersionedValue};
use crate::key;
use crate::rocks::cache::iterators::{PooledIterator, RawIterator, ReadMode};
use crate::rocks::cache::key_filter;
use crate::rocks::cache::newest::NewestAt;
use crate::rocks::encoding::{Stored, Version, decode_value};
use crate::rocks::tuning::{PAGE_KEYS_MAX, SEQUENTIAL_SKIPS_MAX};
use crate::rocks::{RocksStore, options};

pub(super) struct RocksSnapshot<'a> {
    store: &'a RocksStore,
    at: Lsn,
    mode: ReadMode,
    newest: Option<NewestAt<'a>>,
    /// Shared by the reads of single keys.
    lookup: Option<PooledIterator<'a>>,
}

impl<'a> RocksSnapshot<'a> {
    pub(super) fn new(store: &'a RocksStore, at: Lsn, mode: ReadMode) -> Self {
        Self { store, at, mode, newest: store.newest.at(at), lookup: None }
    }

    /// Asks the newest versions, the filters of the keys, and RocksDB, until one of them knows the answer.
    fn look_up(&mut self, encoded: &[u8], values: Values) -> Result<Option<VersionedValue>, StoreError> {
        let Self { store, mode, newest, .. } = *self;
        let prefix = &encoded[..encoded.len() - key::VERSION_BYTES];
        let bits = key_filter::bits_of(prefix);
        if let Some(found) = newest.and_then(|it| it.get(bits, prefix, |version| value_of(store, version, values))) {
            return found;
        }
        if !store.shared.key_filters().may_contain(bits) {
            return Ok(None);
        }
        self.lookup.get_or_insert_with(|| store.iterators.take(mode)).seek(encoded, |iterator| {
            let Some(version) = version_at(store, iterator, prefix)? else { return Ok(None) };
            if let Some(newest) = newest {
                newest.offer(bits, version);
            }
            value_of(store, version, values)
        })
    }
}

impl Snapshot for RocksSnapshot<'_> {
    fn get(&mut self, space: Space, key: &[u8], values: Values) -> Result<Option<VersionedValue>, StoreError> {
        self.look_up(&key::with_version(key::encode_prefix_in(space, key), self.at), values)
    }

    fn scan(&mut self, scan: &Scan) -> Result<ScanPage, StoreError> {
        let (store, mut page) = (self.store, ScanPage::default());
        if scan.range.is_empty() {
            return Ok(page);
        }
        let start = key::encode_prefix_in(scan.space, &scan.range.start);
        let end = match (&scan.range.end, scan.space) {
            (Some(end), space) => Some(key::encode_prefix_in(space, end)),
            (None, Space::System) => Some(key::encode_prefix(&[])),
            (None, Space::User) => None,
        };
        let mut bounds = options::key_range(end);
        bounds.set_iterate_lower_bound(start);
        let mut iterator = store.db.raw_iterator_cf_opt(&store.family(options::DATA), bounds);
        match scan.order {
            Order::Ascending => iterator.seek_to_first(),
            Order::Descending => iterator.seek_to_last(),
        }
        let (mut bytes, mut keys_read) = (0, 0);
        // Each iteration begins at the newest version of a key, or in descending order at its oldest one.
        while let Some(encoded) = iterator.key() {
            let (prefix, first) = key::split_version(encoded).ok_or_else(|| store.corrupt("a key"))?;
            let prefix = prefix.to_vec();
            let decoded = prefix.strip_prefix(key::lead(scan.space)).and_then(key::decode_prefix);
            let key = Bytes::from(decoded.ok_or_else(|| store.corrupt("a key"))?);
            keys_read += 1;
            if keys_read > PAGE_KEYS_MAX {
                page.next = Some(key);
                return Ok(page);
            }
            if first > self.at || scan.order == Order::Descending {
                iterator.seek(key::with_version(prefix.clone(), self.at));
            }
            if let Some(version) = version_at(store, &iterator, &prefix)?
                && let Some(found) = value_of(store, version, scan.values)?
            {
                // An omitted value was read from the disk all the same.
                let omitted = if scan.values == Values::Omit { version.stored.len() } else { 0 };
                bytes += key.len() + found.value.len() + omitted;
                let full = page.entries.len() >= scan.limit.entries_max || bytes > scan.limit.bytes_max;
                if full && !page.entries.is_empty() {
                    page.next = Some(key);
                    return Ok(page);
                }
                page.entries.push(ScanEntry::new(key, found));
            }
            match scan.order {
                Order::Ascending => skip_key(&mut iterator, &prefix),
                // A prefix sorts before all versions of its key.
                Order::Descending => iterator.seek_for_prev(&prefix),
            }
        }
        iterator.status().map_err(store.failed("read"))?;
        Ok(page)
    }
}

/// The version at the iterator's position; `None` if it is not a version of `prefix`.
fn version_at<'i>(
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
        Stored::Deletion => None,
        Stored::Put { timeline, meta, value } => {
            let value = if values == Values::Read { Bytes::copy_from_slice(value) } else { Bytes::new() };
            Some(VersionedValue { value, version: Position::new(timeline, lsn), meta: meta.written_at(lsn) })
        }
    })
}

/// Moves from any version of `prefix` to the next key.
fn skip_key(iterator: &mut RawIterator<'_>, prefix: &[u8]) {
    for _ in 0..SEQUENTIAL_SKIPS_MAX {
        if !is_at(iterator, prefix) {
            return;
        }
        iterator.next();
    }
    if is_at(iterator, prefix) {
        iterator.seek(key::after_prefix(prefix));
    }
}

fn is_at(iterator: &RawIterator<'_>, prefix: &[u8]) -> bool {
    iterator.key().and_then(key::split_version).is_some_and(|(found, _)| found == prefix)
}
