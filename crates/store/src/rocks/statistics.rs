//! Reads RocksDB's properties and tickers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rocksdb::LiveFile;
use rocksdb::properties::{self, PropName};

use crate::rocks::RocksStore;
use crate::rocks::options::{DATA, REQUESTS};
use crate::{FamilyStats, LevelStats, StoreStats};

/// RocksDB's default `num_levels`.
const LEVELS: i32 = 7;

pub(super) fn read(store: &RocksStore) -> Option<StoreStats> {
    let files = store.db.live_files().ok()?;
    let families = vec![family(store, DATA, &files)?, family(store, REQUESTS, &files)?];

    // The numbers of the tickers differ between versions of RocksDB, but their names do not.
    let text = store.options.get_statistics()?;
    let ticker = |name: &str| {
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" COUNT : ")?.parse::<u64>().ok())
    };

    let is_delayed = property(store, DATA, properties::ACTUAL_DELAYED_WRITE_RATE)? > 0;
    let is_stopped = property(store, DATA, properties::IS_WRITE_STOPPED)? > 0;
    let stall_us = ticker("rocksdb.stall.micros")? + store.shared.write_stop_us.load(Ordering::Relaxed);
    let pacing = store.pacer.lock().paused_in_all();
    Some(StoreStats {
        families,
        running_compactions: property(store, DATA, properties::NUM_RUNNING_COMPACTIONS)?,
        flush_written_bytes: ticker("rocksdb.flush.write.bytes")?,
        compaction_written_bytes: ticker("rocksdb.compact.write.bytes")?,
        is_write_stalled: is_delayed || is_stopped,
        write_stall: Duration::from_micros(stall_us),
        pacing,
        block_cache_bytes: property(store, DATA, properties::BLOCK_CACHE_USAGE)?,
        block_cache_capacity_bytes: property(store, DATA, properties::BLOCK_CACHE_CAPACITY)?,
        block_cache_hits: ticker("rocksdb.block.cache.hit")?,
        block_cache_misses: ticker("rocksdb.block.cache.miss")?,
        garbage_bytes: store.shared.garbage_bytes.load(Ordering::Relaxed),
    })
}

fn family(store: &RocksStore, name: &'static str, files: &[LiveFile]) -> Option<FamilyStats> {
    let level = |level: i32| {
        let files = files.iter().filter(|file| file.level == level && file.column_family_name == name);
        LevelStats { files: files.clone().count() as u64, bytes: files.map(|file| file.size as u64).sum() }
    };
    Some(FamilyStats {
        name,
        levels: (0..LEVELS).map(level).collect(),
        memtable_bytes: property(store, name, properties::CUR_SIZE_ALL_MEM_TABLES)?,
        pending_compaction_bytes: property(store, name, properties::ESTIMATE_PENDING_COMPACTION_BYTES)?,
    })
}

fn property(store: &RocksStore, family: &'static str, name: &PropName) -> Option<u64> {
    store.db.property_int_value_cf(&store.family(family), name).ok()?
}
