//! The one way to read much: for long scans, verification, the sweeper and the checks of files.
//!
//! A long read uses read-ahead and adds nothing to any cache. An iterator keeps replaced memtables and files from being freed, so
//! it is renewed every second. Between two pages of a scan, the caller holds nothing: the iterator is [parked](ParkedReads) with
//! what it has read ahead, and dropped unless the next page follows soon.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{DB, DBRawIteratorWithThreadMode};
use understudy_types::{Lsn, Position};

use crate::api::{Scan, ScanPage, Space, StoreError, Values};
use crate::rocks::encoding::{StoredValue, Version, decode_value};
use crate::rocks::tuning::{
    LONG_READ_AHEAD_BYTES, LONG_READ_RENEWAL, LONG_READS_PARKED_MAX, PAGE_KEYS_MAX, SEQUENTIAL_SKIPS_MAX,
};
use crate::rocks::{RocksStore, options};
use crate::{Entries, EntryRef, key};

/// An encoded key and its stored value.
type Entry<'a> = (&'a [u8], &'a [u8]);

/// The entries of a column family in ascending order. They may include some that are written meanwhile.
pub(crate) struct LongRead<'a> {
    db: &'a DB,
    family: &'static str,
    end: Option<Vec<u8>>,
    iterator: DBRawIteratorWithThreadMode<'a, DB>,
    renew_at: Instant,
}

impl<'a> LongRead<'a> {
    pub(crate) fn new(db: &'a DB, family: &'static str, start: &[u8], end: Option<Vec<u8>>) -> Self {
        let mut how = options::key_range(end.clone());
        how.fill_cache(false);
        how.set_readahead_size(LONG_READ_AHEAD_BYTES);
        how.set_background_purge_on_iterator_cleanup(true);

        let handle = db.cf_handle(family).expect("every column family is opened with the store");
        let mut iterator = db.raw_iterator_cf_opt(&handle, how);
        iterator.seek(start);
        Self { db, family, end, iterator, renew_at: Instant::now() + LONG_READ_RENEWAL }
    }

    /// `None` at the end.
    pub(crate) fn entry(&self) -> Result<Option<Entry<'_>>, rocksdb::Error> {
        self.iterator.item().map_or_else(|| self.iterator.status().map(|()| None), |entry| Ok(Some(entry)))
    }

    pub(crate) fn advance(&mut self) {
        self.iterator.next();
        if Instant::now() >= self.renew_at
            && let Some(encoded) = self.iterator.key()
        {
            *self = Self::new(self.db, self.family, encoded, self.end.take());
        }
    }

    /// Moves forward to the first entry at or after `target`.
    fn skip_to(&mut self, target: &[u8]) {
        for _ in 0..SEQUENTIAL_SKIPS_MAX {
            self.advance();
            if self.iterator.key().is_none_or(|encoded| encoded >= target) {
                return;
            }
        }
        self.iterator.seek(target);
    }
}

self_cell::self_cell!(
    struct OwnedRead {
        owner: Arc<DB>,
        #[not_covariant]
        dependent: LongRead,
    }
);

/// What a parked read can continue. Its iterator may lack the commits after `at`.
#[derive(PartialEq, Eq)]
struct Continuation {
    start: Vec<u8>,
    end: Option<Vec<u8>>,
    at: Lsn,
}

/// The reads between two pages, the oldest first.
#[derive(Default)]
pub(crate) struct ParkedReads(Mutex<VecDeque<(Continuation, OwnedRead)>>);

impl ParkedReads {
    pub(crate) fn release(&self) {
        self.0.lock().clear();
    }

    fn take(&self, wanted: &Continuation) -> Option<OwnedRead> {
        let mut parked = self.0.lock();
        let index = parked.iter().position(|(continuation, _)| continuation == wanted)?;
        parked.remove(index).map(|(_, read)| read)
    }

    fn park(&self, continuation: Continuation, read: OwnedRead) {
        let mut parked = self.0.lock();
        if parked.len() == LONG_READS_PARKED_MAX {
            parked.pop_front();
        }
        parked.push_back((continuation, read));
    }
}

/// One page of an ascending scan.
pub(super) fn page(store: &RocksStore, scan: &Scan, at: Lsn) -> Result<ScanPage, StoreError> {
    if scan.range.is_empty() {
        return Ok(ScanPage::default());
    }
    let encode = |key: &Bytes| key::encode_prefix_in(scan.space, key);
    let end_of_space = || (scan.space == Space::System).then(|| key::encode_prefix(&[]));
    let end = scan.range.end.as_ref().map(encode).or_else(end_of_space);
    let rest = Continuation { start: encode(&scan.range.start), end, at };

    let parked = &store.iterators.long_reads;
    let mut read = parked.take(&rest).unwrap_or_else(|| {
        OwnedRead::new(Arc::clone(&store.db), |db| LongRead::new(db, options::DATA, &rest.start, rest.end.clone()))
    });
    let page = read.with_dependent_mut(|_, read| fill(store, read, scan, at))?;

    if let Some(next) = &page.next {
        parked.park(Continuation { start: encode(next), ..rest }, read);
    }
    Ok(page)
}

fn fill(store: &RocksStore, read: &mut LongRead<'_>, scan: &Scan, at: Lsn) -> Result<ScanPage, StoreError> {
    let mut entries = Entries::default();
    let mut target = Vec::new();
    let mut bytes = 0;
    let mut steps = 0;
    while let Some((encoded, stored)) = read.entry().map_err(store.failed("read"))? {
        let Version { prefix, lsn, .. } = Version::of(encoded, stored).ok_or_else(|| store.corrupt("a key"))?;
        let key = key::decode_prefix_in(scan.space, prefix).ok_or_else(|| store.corrupt("a key"))?;

        steps += 1;
        bytes += key.len() + stored.len();
        let is_full = entries.len() >= scan.limit.entries_max || bytes > scan.limit.bytes_max;
        if steps > PAGE_KEYS_MAX || (is_full && !entries.is_empty()) {
            return Ok(ScanPage { entries, next: Some(key.into_owned().into()) });
        }

        prefix.clone_into(&mut target);
        if lsn > at {
            target = key::with_version(target, at);
        } else {
            key::move_after(&mut target);
            let decoded = decode_value(stored).ok_or_else(|| store.corrupt("a value"))?;
            if let StoredValue::Put { timeline, meta, value } = decoded {
                let value = if scan.values == Values::Read { value } else { &[] };
                let version = Position::new(timeline, lsn);
                let entry = EntryRef { key: &key, value, version, meta: &meta.written_at(lsn) };
                entries.push_one_of(scan.limit.entries_max, entry);
            }
        }
        read.skip_to(&target);
    }
    Ok(ScanPage { entries, next: None })
}

#[cfg(test)]
mod tests {
    use rocksdb::properties::BLOCK_CACHE_USAGE;
    use understudy_testkit::random::noise;
    use understudy_types::{SystemId, TimelineId};
    use understudy_wal::{CommitRecord, DecodedRecord, Op, Record};

    use super::*;
    use crate::{KeyRange, PageLimit, RocksConfig, Store};

    const KEYS: u64 = 1_000;

    fn write_all_keys(store: &RocksStore, end: u64) {
        let ops = (0..KEYS).map(|number| Op::put(format!("{number:04}").into(), noise(number, 1_000).into()));
        let record = Record::Commit(CommitRecord::new(None, ops.collect()));
        let (start, end, timeline) = (Lsn::new(end - 1), Lsn::new(end), TimelineId::FIRST);
        store.apply(&[DecodedRecord { start, end, timeline, time_us: 0, record }]).unwrap();
        store.flush().unwrap();
    }

    fn filled(dir: &tempfile::TempDir) -> RocksStore {
        let mut store = RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap();
        write_all_keys(&store, 10);
        // The sweeper does not know this pool, so it releases nothing.
        store.iterators = Arc::new(crate::rocks::IteratorPool::new(&store.db));
        store
    }

    #[test]
    fn pages_share_one_iterator_until_it_is_released_and_fill_no_cache() {
        let dir = tempfile::tempdir().unwrap();
        let store = filled(&dir);
        let cached = || store.db.property_int_value_cf(&store.family(options::DATA), BLOCK_CACHE_USAGE).unwrap();
        let parked = || store.iterators.long_reads.0.lock().len();
        let before = cached();

        let mut scan = Scan::new(KeyRange::default(), PageLimit { entries_max: 100, bytes_max: usize::MAX });
        for _ in 0..5 {
            scan.continue_at(page(&store, &scan, Lsn::new(10)).unwrap().next.unwrap());
            assert_eq!(parked(), 1);
        }
        for _ in 0..2 * LONG_READS_PARKED_MAX {
            assert_eq!(page(&store, &scan, Lsn::new(10)).unwrap().entries.get(0).unwrap().key, b"0500");
        }
        assert_eq!(parked(), LONG_READS_PARKED_MAX);

        store.iterators.release(Instant::now());
        assert_eq!(parked(), 0);
        assert_eq!(cached(), before);
    }

    #[test]
    fn a_page_at_a_later_position_sees_later_commits() {
        let dir = tempfile::tempdir().unwrap();
        let store = filled(&dir);
        let mut scan = Scan::new(KeyRange::default(), PageLimit { entries_max: 1, bytes_max: 1 });
        scan.continue_at(page(&store, &scan, Lsn::new(10)).unwrap().next.unwrap());

        write_all_keys(&store, 20);
        for at in [20, 10].map(Lsn::new) {
            assert_eq!(page(&store, &scan, at).unwrap().entries.get(0).unwrap().version.lsn, at);
        }
    }

    #[test]
    fn a_renewed_iterator_continues_in_the_present_files() {
        let dir = tempfile::tempdir().unwrap();
        let store = filled(&dir);
        let mut read = LongRead::new(&store.db, options::DATA, &[], Some(key::encode_prefix(b"0003")));
        write_all_keys(&store, 20);

        let mut found = Vec::new();
        while let Some((encoded, _)) = read.entry().unwrap() {
            found.push(encoded.to_vec());
            read.renew_at = Instant::now();
            read.advance();
        }
        let expected = [(b"0000", 10), (b"0001", 10), (b"0002", 20), (b"0002", 10)];
        assert_eq!(found, expected.map(|(key, lsn)| key::encode(key, Lsn::new(lsn))));
    }
}
