//! The block cache: its size, and whether it keeps the blocks of new table files.
//!
//! A compaction replaces files, so it would turn cached data into uncached data, and a standby without readers would be cold when
//! it is promoted. Flushes and compactions therefore add the blocks that they write, and those of a removed file go at once.
//! They cannot push out the half of the cache that RocksDB reserves for blocks that were read again, and for filters.
//!
//! This cannot change while the store is open, because changing an option makes RocksDB forget a failed write of its manifest.

use std::sync::atomic::Ordering;

use rocksdb::{Cache, LruCacheOptions, Options};

use crate::rocks::RocksConfig;
use crate::rocks::options::{level_base_bytes, newest_bytes};
use crate::rocks::shared::Shared;
use crate::rocks::tuning::{CACHE_SHARD_BITS_MAX, CACHE_SHARD_BYTES_MIN, FREE_BLOCKS_SHARE};

/// RocksDB's Rust API has these options only as text. The search for the blocks of a removed file never gives up, because its
/// first blocks are also the first to be pushed out.
const KEEP_WRITTEN: &str =
    "uncache_aggressiveness=10000;block_based_table_factory={prepopulate_block_cache=kFlushAndCompaction;}";

pub(crate) struct BlockCache {
    pub cache: Cache,
    /// For the blocks, the filters of the keys and the request ids, the ordered cache, and the counts.
    shared_bytes: usize,
    bytes: usize,
    keeps_written: bool,
}

impl BlockCache {
    pub(crate) fn new(config: &RocksConfig) -> Self {
        let bytes = config.block_cache_bytes - newest_bytes(config);
        let mut options = LruCacheOptions::default();
        options.set_capacity(bytes);
        options
            .set_num_shard_bits((bytes / CACHE_SHARD_BYTES_MIN).max(1).ilog2().min(CACHE_SHARD_BITS_MAX).cast_signed());
        // A single compaction would replace all that a smaller cache holds.
        let keeps_written = bytes > level_base_bytes(config);
        Self { cache: Cache::new_lru_cache_opts(&options), shared_bytes: bytes, bytes, keeps_written }
    }

    /// Completes the options of the versions.
    pub(crate) fn configure(&self, mut options: Options) -> Options {
        if !self.keeps_written {
            return options;
        }
        options.get_options_from_string(KEEP_WRITTEN).expect("the linked RocksDB knows these options")
    }

    /// Makes room for the other caches, and tells scans whether any is left.
    pub(crate) fn adapt(&mut self, shared: &Shared) {
        let id_bytes = shared.id_filters().bytes();
        let key_bytes = shared.key_filters().bytes();
        let span_bytes = shared.ordered.lock().bytes();
        let count_bytes = shared.counted_ranges().bytes();

        let bytes = self.shared_bytes.saturating_sub(id_bytes + key_bytes + span_bytes + count_bytes);
        if std::mem::replace(&mut self.bytes, bytes) != bytes {
            self.cache.set_capacity(bytes);
        }
        shared.is_block_cache_full.store(self.cache.get_usage() > bytes - bytes / FREE_BLOCKS_SHARE, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::Arc;

    use rocksdb::properties::BLOCK_CACHE_CAPACITY;
    use rocksdb::{DB, FlushOptions, WriteBatch};
    use understudy_types::{Lsn, SystemId};

    use super::*;
    use crate::key;
    use crate::rocks::cache::key_filter;
    use crate::rocks::compaction::sizes::Sizes;
    use crate::rocks::gc::samples::scramble;
    use crate::rocks::gc::sweeper;
    use crate::rocks::options;
    use crate::rocks::options::DATA;

    /// A cache for about 750 values, each of which fills a block.
    struct Fixture {
        db: DB,
        blocks: BlockCache,
        shared: Arc<Shared>,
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
            let (blocks, shared) = (BlockCache::new(&config), Arc::<Shared>::default());
            shared.start_caches(&config, Lsn::INVALID);
            let families = options::column_families(&config, &Sizes::new(&config), &blocks, &shared);
            let db = DB::open_cf_descriptors(&options::database(&config), dir.path(), families).unwrap();
            Self { db, blocks, shared, _dir: dir }
        }

        fn write(&self, keys: Range<u64>) {
            let value: Vec<u8> = (0..).map(scramble).flat_map(u64::to_le_bytes).take(5_000).collect();
            let (mut batch, family) = (WriteBatch::default(), self.db.cf_handle(DATA).unwrap());
            keys.for_each(|number| batch.put_cf(&family, encoded(number), &value));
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
        sweeper::compact_all(&store.db, &store.shared);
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
    fn the_blocks_make_room_for_the_filters() {
        let mut store = Fixture::new(1 << 20);
        let capacity = |db: &DB| db.property_int_value_cf(&db.cf_handle(DATA).unwrap(), BLOCK_CACHE_CAPACITY).unwrap();
        let before = capacity(&store.db).unwrap();
        store.shared.key_filters().insert(key_filter::bits_of(b"key"));
        let filter_bytes = store.shared.key_filters().bytes() as u64;
        store.blocks.adapt(&store.shared);
        assert!(filter_bytes > 0);
        assert_eq!(capacity(&store.db), Some(before - filter_bytes));
    }
}
