//! The number of synced batches of the Raft log, in a file outside its database (INV-ONE-FAULT).
//!
//! RocksDB takes a damaged or shortened end of its log for an unfinished write, and drops it. So each synced batch contains
//! its number, and this file gets that number before the write is answered. A database with a lower number has lost
//! something. The length of the Raft log could not show this, because Raft also shortens it.
//!
//! A shortened manifest loses a table file, and keeps the log after it. So the number is a key, which the next batch
//! deletes: a database with two such keys has a gap.
//!
//! The file has the number and its CRC32C, little-endian. If it is damaged or missing, the database is believed.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// In the directory of the database, so that both are always moved or removed together, also by earlier releases.
const FILE_NAME: &str = "batches";

pub(crate) struct BatchCount {
    file: File,
    pub count: u64,
}

impl BatchCount {
    /// `count` is the number in the database in `dir`.
    pub fn create(dir: &Path, count: u64) -> io::Result<Self> {
        // A write into a bad block would fail, so a damaged file is not used again.
        if read(dir).is_none() && dir.join(FILE_NAME).exists() {
            fs::remove_file(dir.join(FILE_NAME))?;
        }
        let file = File::options().create(true).truncate(false).write(true).open(dir.join(FILE_NAME))?;
        let mut created = Self { file, count };
        created.store(count)?;
        File::open(dir)?.sync_all()?;
        Ok(created)
    }

    pub fn store(&mut self, count: u64) -> io::Result<()> {
        self.count = count;
        self.file.write_all_at(&encode(count), 0)?;
        self.file.sync_data()
    }
}

pub(crate) fn read(dir: &Path) -> Option<u64> {
    let bytes = fs::read(dir.join(FILE_NAME)).ok()?;
    let count = u64::from_le_bytes(*bytes.first_chunk()?);
    bytes.starts_with(&encode(count)).then_some(count)
}

fn encode(count: u64) -> Vec<u8> {
    let number = count.to_le_bytes();
    [&number[..], &crc32c::crc32c(&number).to_le_bytes()].concat()
}
