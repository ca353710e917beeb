//! Decides which lookups keep the blocks that they read in the block cache.
//!
//! If the table files fit into the cache, every lookup adds its blocks. Otherwise only some lookups do: adding a block takes time,
//! most blocks would be evicted before their next use, and the kernel's page cache also holds them. A block that is read
//! often still gets in soon, and those that are read once push fewer others out.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rocksdb::DB;
use rocksdb::properties::LIVE_SST_FILES_SIZE;

use super::options::DATA;
use super::samples::scramble;

const LOOKUPS_PER_ADMISSION: u64 = 8;

#[derive(Debug)]
pub(super) struct Admission {
    cache_bytes: u64,
    is_outgrown: AtomicBool,
    lookups: AtomicU64,
}

impl Admission {
    pub(super) fn new(cache_bytes: usize) -> Self {
        Self { cache_bytes: cache_bytes as u64, is_outgrown: AtomicBool::new(false), lookups: AtomicU64::new(0) }
    }

    /// Compares the size of the files with that of the cache.
    pub(super) fn measure(&self, db: &DB) -> Result<(), rocksdb::Error> {
        let family = db.cf_handle(DATA).expect("every column family is opened with the store");
        let file_bytes = db.property_int_value_cf(&family, LIVE_SST_FILES_SIZE)?.unwrap_or(0);
        self.is_outgrown.store(file_bytes > self.cache_bytes, Ordering::Relaxed);
        Ok(())
    }

    /// The choice looks random, so that no key of a repeated sequence is always left out.
    pub(super) fn admits_next(&self) -> bool {
        !self.is_outgrown.load(Ordering::Relaxed)
            || scramble(self.lookups.fetch_add(1, Ordering::Relaxed)).is_multiple_of(LOOKUPS_PER_ADMISSION)
    }
}
