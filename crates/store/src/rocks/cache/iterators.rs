//! Keeps the iterators that look up single keys, for the next reads.
//!
//! A new iterator opens every unmerged file, which costs several times as much as a lookup. But an iterator keeps its
//! memtables and files from being freed, so unused ones are dropped again and again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rocksdb::{DB, DBRawIteratorWithThreadMode, ErrorKind};

use crate::rocks::options;

/// How often the unused iterators are dropped.
const KEPT: Duration = Duration::from_millis(400);

pub(crate) type RawIterator<'a> = DBRawIteratorWithThreadMode<'a, DB>;

/// Where a lookup may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    Cache,
    Disk,
}

self_cell::self_cell!(
    struct OwnedIterator {
        owner: Arc<DB>,
        #[not_covariant]
        dependent: RawIterator,
    }
);

pub(crate) struct Lookups {
    db: Arc<DB>,
    unused: Mutex<Unused>,
}

/// There are never more than were in use at once.
struct Unused {
    since: Instant,
    by_reach: [Vec<OwnedIterator>; 2],
}

impl Unused {
    fn none(since: Instant) -> Self {
        Self { since, by_reach: Default::default() }
    }

    fn of(&mut self, reach: Reach) -> &mut Vec<OwnedIterator> {
        &mut self.by_reach[reach as usize]
    }
}

impl Lookups {
    pub(crate) fn new(db: &Arc<DB>) -> Self {
        let unused = Mutex::new(Unused::none(Instant::now()));
        Self { db: Arc::clone(db), unused }
    }

    /// An iterator over the versions that sees everything that was written until now.
    pub(crate) fn take(&self, reach: Reach) -> Lookup<'_> {
        let unused = self.lock().of(reach).pop();
        let refreshed = unused
            .and_then(|mut owned| owned.with_dependent_mut(|_, iterator| iterator.refresh()).is_ok().then_some(owned));
        let create = || {
            OwnedIterator::new(Arc::clone(&self.db), |db| {
                let family = db.cf_handle(options::DATA).expect("every column family is opened with the store");
                let options = match reach {
                    Reach::Cache => options::cached_key(),
                    Reach::Disk => options::single_key(),
                };
                db.raw_iterator_cf_opt(&family, options)
            })
        };
        Lookup { lookups: self, reach, iterator: Some(refreshed.unwrap_or_else(create)) }
    }

    /// Drops the unused iterators.
    pub(crate) fn release(&self, now: Instant) {
        let unused = std::mem::replace(&mut *self.lock(), Unused::none(now));
        drop(unused);
    }

    pub(crate) fn release_if_due(&self, now: Instant) {
        let since = self.lock().since;
        if now.saturating_duration_since(since) >= KEPT {
            self.release(now);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Unused> {
        self.unused.lock()
    }
}

/// An iterator that goes back to its [`Lookups`].
pub(crate) struct Lookup<'a> {
    lookups: &'a Lookups,
    reach: Reach,
    /// `None` only while it is dropped.
    iterator: Option<OwnedIterator>,
}

impl Lookup<'_> {
    /// Moves to the first version at or after `encoded`, and lets `read` look at it.
    pub(crate) fn seek<T>(&mut self, encoded: &[u8], read: impl FnOnce(&RawIterator<'_>) -> T) -> T {
        self.iterator.as_mut().expect("it is not dropped yet").with_dependent_mut(|_, iterator| {
            iterator.seek(encoded);
            read(iterator)
        })
    }
}

impl Drop for Lookup<'_> {
    fn drop(&mut self) {
        // An iterator that could not open a file would fail again, even if the next attempt to open it succeeded. One that has
        // missed the cache may report the next key of that file as a miss too, which only sends that read to a thread.
        let is_sound = |owned: &OwnedIterator| {
            let error = owned.with_dependent(|_, iterator| iterator.status().err());
            error.is_none_or(|error| error.kind() == ErrorKind::Incomplete)
        };
        if let Some(owned) = self.iterator.take().filter(is_sound) {
            self.lookups.lock().of(self.reach).push(owned);
        }
    }
}

#[cfg(test)]
mod tests {
    use rocksdb::{FlushOptions, WriteBatch};
    use understudy_types::{Lsn, SystemId};

    use super::*;
    use crate::rocks::cache::blocks::Blocks;
    use crate::rocks::compaction::sizes::Sizes;
    use crate::{RocksConfig, key};

    fn open(dir: &tempfile::TempDir) -> Arc<DB> {
        let config = RocksConfig::new(dir.path(), SystemId::new(7));
        let families = options::column_families(&config, &Sizes::new(&config), &Blocks::new(&config), &Arc::default());
        Arc::new(DB::open_cf_descriptors(&options::database(&config), dir.path(), families).unwrap())
    }

    fn version(lsn: u64) -> Vec<u8> {
        key::with_version(key::encode_prefix(b"k"), Lsn::new(lsn))
    }

    fn write(db: &DB, lsn: u64) {
        let mut batch = WriteBatch::default();
        batch.put_cf(&db.cf_handle(options::DATA).unwrap(), version(lsn), []);
        db.write_without_wal(batch).unwrap();
    }

    fn flush(db: &DB) {
        db.flush_cfs_opt(&[&db.cf_handle(options::DATA).unwrap()], &FlushOptions::default()).unwrap();
    }

    fn newest(lookups: &Lookups, reach: Reach) -> Option<Vec<u8>> {
        lookups.take(reach).seek(&version(u64::MAX), |iterator| iterator.key().map(<[u8]>::to_vec))
    }

    #[test]
    fn a_reused_iterator_sees_later_writes_and_files() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(&dir);
        let lookups = Lookups::new(&db);
        for lsn in 1..=6 {
            write(&db, lsn);
            if lsn % 3 == 0 {
                flush(&db);
            }
            for reach in [Reach::Disk, Reach::Cache] {
                assert_eq!(newest(&lookups, reach), Some(version(lsn)));
                assert_eq!(lookups.lock().of(reach).len(), 1);
            }
        }
    }

    #[test]
    fn unused_iterators_are_dropped_after_a_while() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(&dir);
        let (lookups, began) = (Lookups::new(&db), Instant::now());
        lookups.release(began);
        drop([Reach::Disk, Reach::Disk, Reach::Cache].map(|reach| lookups.take(reach)));
        let iterators = || Arc::strong_count(&db) - 2;
        lookups.release_if_due(began + KEPT / 2);
        assert_eq!(iterators(), 3);
        lookups.release_if_due(began + KEPT);
        assert_eq!(iterators(), 0);
    }
}
