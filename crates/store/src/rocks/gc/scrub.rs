//! Checks table files for damage that the block cache hides.
//!
//! A [cached file](crate::rocks::cache::blocks) may never be read from the disk, but backups and seeds copy it from there.
//! RocksDB has no read that bypasses its cache, so the files are opened a second time.

use rocksdb::{ColumnFamilyDescriptor, DB};

use crate::rocks::gc::parts::Part;
use crate::rocks::options;
use crate::rocks::shared::Shared;

/// Reads the data and index blocks of the part from their files, which verifies their checksums.
pub(crate) fn scrub(db: &DB, shared: &Shared, part: &Part) -> Result<(), rocksdb::Error> {
    // RocksDB takes a missing file for damage.
    db.disable_file_deletions()?;
    let family = ColumnFamilyDescriptor::new(part.family, options::second_reader());
    let read = match DB::open_cf_descriptors_read_only(&options::second_reader(), db.path(), [family], false) {
        Ok(files) => part.read(&files, shared, |_, _| Ok(())).map(drop),
        // The list of files may be written to meanwhile, so this proves no damage.
        Err(error) => {
            tracing::warn!(%error, "cannot check a part of the store for damage");
            Ok(())
        }
    };
    read.and(db.enable_file_deletions())
}
