//! Decides which lookups keep the blocks that they read in the block cache.
//!
//! If the table files fit into the cache, every lookup adds its blocks. Otherwise only some lookups do: adding a block takes time,
//! most blocks would be evicted before their next use, and the kernel's page cache also holds them. A block that is read
//! often still gets in soon, and those that are read once push fewer others out.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::samples::scramble;

const LOOKUPS_PER_ADMISSION: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Admission {
    is_outgrown: AtomicBool,
    lookups: AtomicU64,
}

impl Admission {
    /// Sets whether the files are larger than the cache.
    pub(super) fn set_outgrown(&self, is_outgrown: bool) {
        self.is_outgrown.store(is_outgrown, Ordering::Relaxed);
    }

    /// The choice looks random, so that no key of a repeated sequence is always left out.
    pub(super) fn admits_next(&self) -> bool {
        !self.is_outgrown.load(Ordering::Relaxed)
            || scramble(self.lookups.fetch_add(1, Ordering::Relaxed)).is_multiple_of(LOOKUPS_PER_ADMISSION)
    }
}
