//! Reads a store that fits into the block cache back into it.
//!
//! The cache is empty after a start. And a large compaction needs room for its old and its new files at once, so it pushes other
//! files out. Reading those in order costs far less than one miss for each block, and no request waits for it.

use std::time::{Duration, Instant};

use rocksdb::DB;
use rocksdb::properties::{AGGREGATED_TABLE_PROPERTIES, NUM_RUNNING_COMPACTIONS};

use super::blocks::Fill;
use super::collect::Collection;
use super::options::DATA;
use super::parts::{Part, parts};
use super::rounds::{FIRST_ROUND_AFTER, PAUSE_FACTOR};

#[derive(Debug)]
pub(super) struct Warmer {
    /// The rest of the present pass.
    parts: Vec<Part>,
    /// The size of the files when the last pass began, or zero if it was incomplete or the cache has been full since.
    /// Reading the same files again would add nothing.
    file_bytes: u64,
    /// How long the last pass has read.
    worked: Duration,
    next_pass_at: Instant,
}

impl Warmer {
    pub(super) fn new(now: Instant) -> Self {
        Self { parts: Vec::new(), file_bytes: 0, worked: Duration::ZERO, next_pass_at: now + FIRST_ROUND_AFTER }
    }

    /// Reads at most one part.
    pub(super) fn step(
        &mut self,
        db: &DB,
        collection: &Collection,
        fill: Fill,
        now: Instant,
    ) -> Result<(), rocksdb::Error> {
        if !fill.has_room() {
            (self.parts, self.file_bytes) = (Vec::new(), 0);
            return Ok(());
        }
        // The sizes can hide a lack of blocks that are compressed in files. Such a lack is likely after the start or a full cache.
        let may_lack_blocks = self.file_bytes == 0 || fill.lacks_blocks();
        let is_due = may_lack_blocks && fill.file_bytes != self.file_bytes && now >= self.next_pass_at;
        // A compaction is about to replace files, and needs the processors more.
        if (self.parts.is_empty() && !is_due) || db.property_int_value(NUM_RUNNING_COMPACTIONS)? != Some(0) {
            return Ok(());
        }
        if self.parts.is_empty() {
            // Data that fits only compressed would push out what is read, and fill the cache, which calls for the next pass.
            if fill.lacks_blocks() || uncompressed_bytes(db)? <= fill.cache_bytes {
                self.parts = parts(db.path(), DATA, &db.live_files()?);
            }
            (self.file_bytes, self.worked) = (fill.file_bytes, Duration::ZERO);
        }
        let began = Instant::now();
        let read = self.parts.pop().map_or(Ok(()), |part| part.read_into_cache(db, collection));
        self.worked += began.elapsed();
        self.next_pass_at = now + self.worked * (PAUSE_FACTOR + 1);
        read.inspect_err(|_| self.file_bytes = 0)
    }
}

/// The keys and values in the files of the versions. RocksDB's Rust API has their sizes only as text.
fn uncompressed_bytes(db: &DB) -> Result<u64, rocksdb::Error> {
    let family = db.cf_handle(DATA).expect("every column family is opened with the store");
    let text = db.property_value_cf(&family, AGGREGATED_TABLE_PROPERTIES)?.unwrap_or_default();
    let size = |name: &str| text.split("; ").find_map(|pair| pair.strip_prefix(name)?.parse::<u64>().ok());
    Ok(size("raw key size=").zip(size("raw value size=")).map_or(u64::MAX, |(keys, values)| keys + values))
}
