//! The block cache: its size, and whether it keeps the blocks of new table files.
//!
//! A compaction replaces files, so it would turn cached data into uncached data, and a standby without readers would be cold when
//! it is promoted. Flushes and compactions therefore add the blocks that they write, and those of a removed file go at once.
//! They cannot push out the half of the cache that RocksDB reserves for blocks that were read again, and for filters.
//!
//! This cannot change while the store is open, because changing an option makes RocksDB forget a failed write of its manifest.

use rocksdb::properties::LIVE_SST_FILES_SIZE;
use rocksdb::{Cache, DB, LruCacheOptions, Options};

use super::RocksConfig;
use super::collect::Collection;
use super::options::{DATA, merge_bytes, newest_bytes};

/// A block that is larger than its shard is never cached. A block with the largest value has 4 MiB.
const SHARD_BYTES_MIN: usize = 24 << 20;
const SHARD_BITS_MAX: u32 = 6;
/// RocksDB's Rust API has these options only as text. The search for the blocks of a removed file never gives up, because its
/// first blocks are also the first to be pushed out.
const KEEP_WRITTEN: &str =
    "uncache_aggressiveness=10000;block_based_table_factory={prepopulate_block_cache=kFlushAndCompaction;}";

pub(super) struct Blocks {
    pub cache: Cache,
    /// For the blocks, and for the filters of the keys and the request ids.
    shared_bytes: usize,
    bytes: usize,
    keeps_written: bool,
}

impl Blocks {
    pub(super) fn new(config: &RocksConfig) -> Self {
        let bytes = config.block_cache_bytes - newest_bytes(config);
        let mut options = LruCacheOptions::default();
        options.set_capacity(bytes);
        options.set_num_shard_bits((bytes / SHARD_BYTES_MIN).max(1).ilog2().min(SHARD_BITS_MAX).cast_signed());
        // A single compaction would replace all that a smaller cache holds.
        let keeps_written = bytes > merge_bytes(config);
        Self { cache: Cache::new_lru_cache_opts(&options), shared_bytes: bytes, bytes, keeps_written }
    }

    /// Completes the options of the versions.
    pub(super) fn configure(&self, mut options: Options) -> Options {
        if !self.keeps_written {
            return options;
        }
        options.get_options_from_string(KEEP_WRITTEN).expect("the linked RocksDB knows these options")
    }

    /// Makes room for the filters, and measures the cache.
    pub(super) fn adapt(&mut self, db: &DB, collection: &Collection) -> Result<Fill, rocksdb::Error> {
        let id_bytes = collection.id_filters().bytes();
        let bytes = self.shared_bytes.saturating_sub(id_bytes + collection.key_filters().bytes());
        if std::mem::replace(&mut self.bytes, bytes) != bytes {
            self.cache.set_capacity(bytes);
        }
        let family = db.cf_handle(DATA).expect("every column family is opened with the store");
        let file_bytes = db.property_int_value_cf(&family, LIVE_SST_FILES_SIZE)?.unwrap_or(0);
        Ok(Fill { cache_bytes: bytes as u64, used_bytes: self.cache.get_usage() as u64, file_bytes })
    }
}

/// The sizes of the cache and of the table files. Blocks are compressed only in files, so the cache may lack more than this shows.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fill {
    pub cache_bytes: u64,
    used_bytes: u64,
    pub file_bytes: u64,
}

impl Fill {
    pub(super) fn is_outgrown(self) -> bool {
        self.file_bytes > self.cache_bytes
    }

    /// Whether the files fit, and a twentieth of the cache is free.
    pub(super) fn has_room(self) -> bool {
        !self.is_outgrown() && self.used_bytes < self.cache_bytes - self.cache_bytes / 20
    }

    pub(super) fn lacks_blocks(self) -> bool {
        self.used_bytes < self.file_bytes
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use rocksdb::properties::BLOCK_CACHE_CAPACITY;
    use rocksdb::{FlushOptions, WriteBatch};
    use understudy_types::{Lsn, SystemId};

    use super::super::samples::scramble;
    use super::super::sizes::Sizes;
    use super::super::warmer::Warmer;
    use super::super::{key_filter, options, sweeper};
    use super::*;
    use crate::key;

    /// A cache for about 750 values, each of which fills a block.
    struct Fixture {
        db: DB,
        blocks: Blocks,
        collection: Arc<Collection>,
        _dir: tempfile::TempDir,
    }

    fn encoded(number: u64) -> Vec<u8> {
        key::encode(&number.to_be_bytes(), Lsn::new(1))
    }

    impl Fixture {
        fn new(write_buffer_bytes: usize) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let config = RocksConfig {
                block_cache_bytes: 4 << 20,
                write_buffer_bytes,
                ..RocksConfig::new(dir.path(), SystemId::new(7))
            };
            let (blocks, collection) = (Blocks::new(&config), Arc::<Collection>::default());
            collection.start_filters(&config, Lsn::INVALID);
            let families = options::column_families(&config, &Sizes::new(&config), &blocks, &collection);
            let db = DB::open_cf_descriptors(&options::database(&config), dir.path(), families).unwrap();
            Self { db, blocks, collection, _dir: dir }
        }

        fn write(&self, keys: Range<u64>) {
            let value: Vec<u8> = (0..).map(scramble).flat_map(u64::to_le_bytes).take(5_000).collect();
            self.write_value(keys, &value);
        }

        fn write_value(&self, keys: Range<u64>, value: &[u8]) {
            let (mut batch, family) = (WriteBatch::default(), self.db.cf_handle(DATA).unwrap());
            keys.for_each(|number| batch.put_cf(&family, encoded(number), value));
            self.db.write_without_wal(batch).unwrap();
            self.db.flush_cfs_opt(&[&family], &FlushOptions::default()).unwrap();
        }

        fn read(&self, keys: Range<u64>) {
            for number in keys {
                self.db.get_cf(&self.db.cf_handle(DATA).unwrap(), encoded(number)).unwrap();
            }
        }

        fn cached(&self, keys: Range<u64>) -> usize {
            let family = self.db.cf_handle(DATA).unwrap();
            let get = |number| self.db.get_cf_opt(&family, encoded(number), &options::cached_key());
            keys.filter(|number| matches!(get(*number), Ok(Some(_)))).count()
        }
    }

    #[test]
    fn written_blocks_stay_cached_through_a_compaction_and_only_once() {
        let store = Fixture::new(1 << 20);
        store.write(0..100);
        let once = store.blocks.cache.get_usage();
        assert_eq!(store.cached(0..100), 100);
        store.write(0..100);
        sweeper::compact_all(&store.db, &store.collection);
        store.db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
        assert_eq!(store.cached(0..100), 100);
        assert!(store.blocks.cache.get_usage() < once * 3 / 2);
    }

    #[test]
    fn written_blocks_do_not_push_out_those_that_are_read() {
        let store = Fixture::new(1 << 20);
        store.write(0..100);
        assert_eq!(store.cached(0..50), 50);
        store.write(100..2_000);
        // Where the filter of the new file errs, a lookup of a lower key needs its first block.
        store.read(100..101);
        assert_eq!((store.cached(0..50), store.cached(50..100)), (50, 0));
    }

    #[test]
    fn a_cache_that_is_smaller_than_a_merge_keeps_no_written_blocks() {
        let store = Fixture::new(4 << 20);
        store.write(0..100);
        assert_eq!(store.cached(0..100), 0);
    }

    #[test]
    fn the_warmer_waits_a_minute_and_reads_only_a_store_that_fits() {
        for (keys, seconds, cached) in [(300, 59, 0), (300, 60, 300), (1_000, 60, 0)] {
            let (mut store, began) = (Fixture::new(64 << 20), Instant::now());
            store.write(0..keys);
            let fill = store.blocks.adapt(&store.db, &store.collection).unwrap();
            Warmer::new(began).step(&store.db, &store.collection, fill, began + Duration::from_secs(seconds)).unwrap();
            assert_eq!(store.cached(0..keys), cached, "{keys} keys after {seconds} s");
        }
    }

    #[test]
    fn the_warmer_reads_again_only_after_the_files_have_changed() {
        let (mut store, began) = (Fixture::new(64 << 20), Instant::now());
        let mut warmer = Warmer::new(began);
        for (hours, keys, cached) in [(1, 0..100, 100), (2, 0..0, 0), (3, 100..101, 100)] {
            store.write(keys);
            store.blocks.cache.set_capacity(0);
            store.blocks.cache.set_capacity(store.blocks.bytes);
            let fill = store.blocks.adapt(&store.db, &store.collection).unwrap();
            warmer.step(&store.db, &store.collection, fill, began + Duration::from_secs(hours * 3_600)).unwrap();
            assert_eq!(store.cached(0..100), cached, "after {hours} hours");
        }
    }

    #[test]
    fn compression_hides_no_missing_blocks_after_the_start_or_a_full_cache() {
        let (mut store, began) = (Fixture::new(64 << 20), Instant::now());
        let mut warmer = Warmer::new(began);
        store.write_value(0..300, &[0; 5_000]);
        for now in [1, 2].map(|hours| began + Duration::from_secs(hours * 3_600)) {
            store.read(0..100);
            let fill = store.blocks.adapt(&store.db, &store.collection).unwrap();
            assert!(!fill.lacks_blocks() && store.cached(0..300) < 300, "{fill:?}");
            warmer.step(&store.db, &store.collection, fill, now).unwrap();
            assert_eq!(store.cached(0..300), 300);

            warmer.step(&store.db, &store.collection, Fill { used_bytes: fill.cache_bytes, ..fill }, now).unwrap();
            store.blocks.cache.set_capacity(0);
            store.blocks.cache.set_capacity(store.blocks.bytes);
        }
    }

    #[test]
    fn a_store_that_fits_only_compressed_does_not_push_out_what_is_read() {
        let (mut store, began) = (Fixture::new(64 << 20), Instant::now());
        store.write_value(0..2_000, &[0; 5_000]);
        store.read(0..100);
        let fill = store.blocks.adapt(&store.db, &store.collection).unwrap();
        assert!(fill.has_room(), "{fill:?}");
        Warmer::new(began).step(&store.db, &store.collection, fill, began + Duration::from_secs(60)).unwrap();
        assert_eq!((store.cached(0..100), store.cached(100..2_000)), (100, 0));
    }

    #[test]
    fn the_blocks_make_room_for_the_filters() {
        let mut store = Fixture::new(1 << 20);
        let capacity = |db: &DB| db.property_int_value_cf(&db.cf_handle(DATA).unwrap(), BLOCK_CACHE_CAPACITY).unwrap();
        let before = capacity(&store.db).unwrap();
        store.collection.key_filters().insert(key_filter::bits_of(b"key"));
        let filter_bytes = store.collection.key_filters().bytes() as u64;
        store.blocks.adapt(&store.db, &store.collection).unwrap();
        assert!(filter_bytes > 0);
        assert_eq!(capacity(&store.db), Some(before - filter_bytes));
    }
}
