//! Decides whether a read is first attempted in RocksDB's block cache.
//!
//! A hit spares the read a thread. But a miss has searched all files in vain, and the thread searches them again. So while most
//! attempts miss, only a sample is made, which shows when they would hit again.

use std::sync::atomic::{AtomicU8, Ordering};

use crate::rocks::tuning::{MISS_LEAD_MAX, READS_PER_SAMPLE};

#[derive(Debug, Default)]
pub(crate) struct Attempts {
    /// By how many the misses are ahead of the hits.
    miss_lead: AtomicU8,
    sample: Sample,
}

impl Attempts {
    pub(crate) fn is_worthwhile(&self) -> bool {
        self.miss_lead.load(Ordering::Relaxed) <= MISS_LEAD_MAX / 2 || self.sample.takes_next()
    }

    /// A concurrent attempt may get lost, which does no harm.
    pub(crate) fn note(&self, is_hit: bool) {
        let before = self.miss_lead.load(Ordering::Relaxed);
        let lead = if is_hit { before.saturating_sub(1) } else { (before + 1).min(MISS_LEAD_MAX) };
        if lead != before {
            self.miss_lead.store(lead, Ordering::Relaxed);
        }
    }
}

/// Takes one in [`READS_PER_SAMPLE`] reads.
#[derive(Debug, Default)]
pub(crate) struct Sample(AtomicU8);

impl Sample {
    pub(crate) fn takes_next(&self) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed) % READS_PER_SAMPLE == READS_PER_SAMPLE - 1
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use understudy_testkit::random::noise;
    use understudy_testkit::wait::until_blocking;
    use understudy_types::{Lsn, SystemId, TimelineId};
    use understudy_wal::{CommitRecord, DecodedRecord, Op, Record};

    use super::*;
    use crate::{KeyRange, PageLimit, RocksConfig, RocksStore, Scan, Space, Store, StoreError, Values};

    const AT: Lsn = Lsn::new(9);

    fn key(number: u64) -> Bytes {
        format!("{number:04}").into()
    }

    /// 2,000 keys, of which only the last hundreds are in the block cache. Their values are too large for the other caches.
    fn beyond_the_cache(dir: &tempfile::TempDir) -> RocksStore {
        let config = RocksConfig { block_cache_bytes: 2 << 20, ..RocksConfig::new(dir.path(), SystemId::new(7)) };
        let store = RocksStore::open(&config).unwrap();
        let ops = (0..2_000).map(|number| Op::put(key(number), noise(number, 5_000).into()));
        let record = Record::Commit(CommitRecord::new(None, ops.collect()));
        let timeline = TimelineId::FIRST;
        store.apply(&[DecodedRecord { start: Lsn::new(8), end: AT, timeline, time_us: 0, record }]).unwrap();
        store.flush().unwrap();

        (1_000..2_000).for_each(|number| drop(store.get(&key(number), AT).unwrap()));
        until_blocking("the cache is full", || store.shared.is_block_cache_full.load(Ordering::Relaxed));
        store
    }

    fn scan_from(number: u64) -> Scan {
        Scan::new(KeyRange { start: key(number), end: None }, PageLimit { entries_max: 5, bytes_max: usize::MAX })
    }

    #[test]
    fn only_quick_reads_give_up_after_many_misses() {
        let dir = tempfile::tempdir().unwrap();
        let store = beyond_the_cache(&dir);
        let get = |number| store.quick_snapshot(AT).unwrap().get(Space::User, &key(number), Values::Read).map(drop);
        let scan = |number| store.quick_snapshot(AT).unwrap().scan(&scan_from(number)).map(drop);

        for read in [&get as &dyn Fn(u64) -> Result<(), StoreError>, &scan] {
            let left_out = (0..200).filter(|number| matches!(read(*number), Err(StoreError::NotAttempted)));
            assert!((160..190).contains(&left_out.count()));
            assert!(
                (0..20).all(|_| store.cached_snapshot(AT).unwrap().get(Space::User, &key(1_990), Values::Read).is_ok())
            );

            (0..400).for_each(|_| drop(read(1_990)));
            assert!((0..20).all(|_| read(1_990).is_ok()));
        }
    }

    #[test]
    fn a_scan_fills_a_full_cache_on_its_second_time() {
        let dir = tempfile::tempdir().unwrap();
        let store = beyond_the_cache(&dir);
        let long = Scan { limit: PageLimit { entries_max: 1_000, bytes_max: 20_000 }, ..scan_from(500) };

        for scan in [scan_from(100), long] {
            let is_cached = [(); 2].map(|()| {
                assert!(!store.snapshot(AT).scan(&scan).unwrap().entries.is_empty());
                store.cached_snapshot(AT).unwrap().scan(&scan).is_ok()
            });
            assert_eq!(is_cached, [false, true]);
        }
    }

    /// How many of 1,600 reads are attempted.
    fn attempted(attempts: &Attempts, hit_percent: u8) -> usize {
        let mut random = fastrand::Rng::with_seed(1);
        (0..1_600)
            .filter(|_| attempts.is_worthwhile())
            .inspect(|_| attempts.note(random.u8(..100) < hit_percent))
            .count()
    }

    #[test]
    fn attempts_end_while_most_miss_and_return_when_most_would_hit() {
        let attempts = Attempts::default();
        assert_eq!(attempted(&attempts, 70), 1_600);
        assert!(attempted(&attempts, 20) < 160);
        assert_eq!(attempted(&attempts, 0), 100);
        assert!(attempted(&attempts, 100) > 1_300);
        assert_eq!(attempted(&attempts, 70), 1_600);
    }
}
