//! Finds and remembers damage in the files of a store (INV-ONE-FAULT).
//!
//! A store with a bad block still answers most reads, but RocksDB refuses all writes once a compaction has met that block.
//! A store that is marked as damaged therefore opens without compactions. The mark is a file in the store's directory, so
//! it goes wherever the store goes. All functions block on IO.

use std::fs;
use std::path::Path;

use rocksdb::{ColumnFamilyDescriptor, DB};

use super::options::{self, DATA, META, REQUESTS};
use crate::api::StoreError;

const MARK: &str = "DAMAGED";

/// What was found damaged in the store in `dir`.
pub fn marked_damage(dir: &Path) -> Option<String> {
    let text = fs::read(dir.join(MARK)).ok()?;
    Some(String::from_utf8_lossy(&text).replace(char::is_control, ""))
}

/// The mark is not synced: without it, the damage is found again.
pub(super) fn mark(dir: &Path, what: &str) {
    if let Err(error) = fs::write(dir.join(MARK), what) {
        tracing::warn!(%error, "cannot mark the store as damaged");
    }
}

/// Without its file `CURRENT`, RocksDB would take such a store for a new one, and delete the table files.
pub(super) fn has_tables(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().extension().is_some_and(|extension| extension == "sst"))
}

/// Reads all entries of the closed store or checkpoint in `dir`, which verifies their checksums. Changes nothing. Ends
/// early, without an error, when `is_cancelled`.
pub fn check_files(dir: &Path, is_cancelled: impl Fn() -> bool) -> Result<(), StoreError> {
    let failed = |source| StoreError::Rocks { path: dir.to_owned(), action: "read all its files", source };
    let names = [DATA, REQUESTS, META];
    let families = names.map(|name| ColumnFamilyDescriptor::new(name, options::second_reader()));
    let db = DB::open_cf_descriptors_read_only(&options::second_reader(), dir, families, false).map_err(failed)?;

    for name in names {
        let mut uncached = rocksdb::ReadOptions::default();
        uncached.fill_cache(false);
        let mut entries = db.raw_iterator_cf_opt(&db.cf_handle(name).expect("opened above"), uncached);
        entries.seek_to_first();
        while entries.valid() && !is_cancelled() {
            entries.next();
        }
        entries.status().map_err(failed)?;
    }
    Ok(())
}
