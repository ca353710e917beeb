//! Reads what is left of a damaged store, through a copy that links to its table files. All functions block on IO.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::{fs, io};

use bytes::Bytes;
use rocksdb::{DB, Options};
use understudy_types::Position;

use super::encoding::{StoredValue, Version, decode_value};
use super::{RocksConfig, RocksStore, damage, options};
use crate::ScanEntry;
use crate::api::{KeyRange, StoreError};
use crate::key;

const PAGE_BYTES_MAX: usize = 1 << 20;
/// The search for the end of a bad block tells keys apart by this many bytes more than the last readable key has.
const SEARCH_BYTES: usize = 256;

#[derive(Debug, Default)]
pub struct SalvagedPage {
    pub entries: Vec<ScanEntry>,
    /// The unreadable keys that follow the entries.
    pub skipped: Option<(KeyRange, StoreError)>,
    /// Where the next page begins; `None` at the end of the range.
    pub next: Option<Bytes>,
}

impl RocksStore {
    /// Copies the closed store in `from` to the new directory of `config`, and opens the copy without compactions. The
    /// system id of `config` counts only if the store has none.
    pub fn open_copy(from: &Path, config: &RocksConfig) -> Result<Self, StoreError> {
        link_files(from, &config.dir, true).map_err(|source| StoreError::Copy { path: from.to_owned(), source })?;
        Self::open_linked(config)
    }

    /// Like [`RocksStore::open_copy`], but ignores the manifest, and takes each table file that is intact. Keys may
    /// therefore be missing or outdated, and deleted ones may be back.
    pub fn open_intact_tables(from: &Path, config: &RocksConfig) -> Result<Self, StoreError> {
        link_files(from, &config.dir, false).map_err(|source| StoreError::Copy { path: from.to_owned(), source })?;
        let failed = |source| StoreError::Rocks { path: from.to_owned(), action: "collect its table files", source };
        DB::repair(&Options::default(), &config.dir).map_err(failed)?;
        Self::open_linked(config)
    }

    fn open_linked(config: &RocksConfig) -> Result<Self, StoreError> {
        damage::mark(&config.dir, "it is a copy for a salvage");
        let mut options = options::database(config);
        options.create_missing_column_families(true);

        match Self::open_with(config, options.clone()) {
            Err(StoreError::Foreign { found, .. }) => {
                Self::open_with(&RocksConfig { system_id: found, ..config.clone() }, options)
            }
            opened => opened,
        }
    }

    /// The newest values of the first keys of users in `range`. A key is skipped if a bad block may have its newest version.
    pub fn salvage(&self, range: &KeyRange) -> Result<SalvagedPage, StoreError> {
        let mut page = SalvagedPage::default();
        let mut rest = range.clone();
        let mut bytes = 0;
        let visited = self.visit_newest(range, |key, entry| {
            bytes += key.len() + entry.as_ref().map_or(0, |entry| entry.value.len());
            rest.start = [&key[..], &[0]].concat().into();
            page.entries.extend(entry);
            bytes < PAGE_BYTES_MAX
        });

        match visited {
            Ok(()) => page.next = (bytes >= PAGE_BYTES_MAX).then_some(rest.start),
            Err(error) if error.fault().is_none() => return Err(error),
            // The bad block may have only older versions of the last key.
            Err(_) if rest.start != range.start => page.next = Some(rest.start),
            Err(error) => {
                page.next = search_after(&range.start, |start| self.first_key(start, range).ok()).flatten();
                rest.end = page.next.clone().or(rest.end);
                page.skipped = Some((rest, error));
            }
        }
        Ok(page)
    }

    /// The first key from `start` to the end of `range`, which may be a deleted one.
    fn first_key(&self, start: &[u8], range: &KeyRange) -> Result<Option<Bytes>, StoreError> {
        let mut first = None;
        self.visit_newest(&KeyRange { start: Bytes::copy_from_slice(start), end: range.end.clone() }, |key, _| {
            first = Some(key);
            false
        })?;
        Ok(first)
    }

    /// Calls `visit` for each key until it returns false. A deleted key has no entry. Unlike a scan, this reads nothing ahead.
    fn visit_newest(
        &self,
        range: &KeyRange,
        mut visit: impl FnMut(Bytes, Option<ScanEntry>) -> bool,
    ) -> Result<(), StoreError> {
        if range.is_empty() {
            return Ok(());
        }
        let how = options::key_range(range.end.as_deref().map(key::encode_prefix));
        let mut versions = self.db.raw_iterator_cf_opt(&self.family(options::DATA), how);
        versions.seek(key::encode_prefix(&range.start));

        let mut last = Vec::new();
        while let Some((encoded, stored)) = versions.item() {
            let Version { prefix, lsn, .. } = Version::of(encoded, stored).ok_or_else(|| self.corrupt("a key"))?;
            if prefix != last {
                prefix.clone_into(&mut last);
                let key = Bytes::from(key::decode_prefix(prefix).ok_or_else(|| self.corrupt("a key"))?.into_owned());
                let entry = match decode_value(stored).ok_or_else(|| self.corrupt("a value"))? {
                    StoredValue::Deletion => None,
                    StoredValue::Put { timeline, meta, value } => Some(ScanEntry {
                        key: key.clone(),
                        value: Bytes::copy_from_slice(value),
                        version: Position::new(timeline, lsn),
                        meta: meta.written_at(lsn),
                    }),
                };
                if !visit(key, entry) {
                    break;
                }
            }
            versions.next();
        }
        versions.status().map_err(self.failed("read"))
    }
}

/// What `read` returns for the nearest key after `bad` at which it succeeds. RocksDB does not tell where a block ends, so
/// this takes keys as binary numbers: it doubles the step until a read succeeds, and then bisects.
fn search_after<T>(bad: &[u8], read: impl Fn(&[u8]) -> Option<T>) -> Option<T> {
    let mask = |bit: usize| 0x80_u8 >> (bit % 8);
    let mut key = [bad, &[u8::MAX; SEARCH_BYTES]].concat();
    let mut shared_bits = bad.len() * 8;
    let mut found = loop {
        if let Some(found) = read(&key) {
            break found;
        }
        shared_bits = (0..shared_bits).rfind(|bit| key[bit / 8] & mask(*bit) == 0)?;
        key[shared_bits / 8] |= mask(shared_bits);
    };

    for bit in shared_bits..key.len() * 8 {
        key[bit / 8] &= !mask(bit);
        match read(&key) {
            Some(nearer) => found = nearer,
            None => key[bit / 8] |= mask(bit),
        }
    }

    // Without its trailing zeros, the key is the same number, but sorts earlier.
    let length_min = key.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let shorter = (length_min..key.len()).map(|length| &key[..length]);
    shorter.filter(|key| *key > bad).find_map(read).or(Some(found))
}

/// RocksDB never writes to an existing table file, and deletes only the link. Symbolic links also work across disks.
fn link_files(from: &Path, to: &Path, with_manifest: bool) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from.canonicalize()?)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".sst") {
            symlink(entry.path(), to.join(name))?;
        } else if with_manifest && (name == "CURRENT" || name.starts_with("MANIFEST-")) {
            fs::copy(entry.path(), to.join(name))?;
        }
    }
    Ok(())
}
