//! A range of keys, with an entry for each of them that has a value.

use std::ops::Range;

use bytes::Bytes;
use understudy_types::Lsn;

use crate::key;
use crate::rocks::encoding::Version;
use crate::rocks::tuning::{ORDERED_ENTRY_BYTES_MAX, SORTED_DELETIONS_MIN};

/// The structures, the spare room of their collections, and the headers of their allocations.
const SPAN_OVERHEAD_BYTES: usize = 400;
const ENTRY_OVERHEAD_BYTES: usize = 144;

#[derive(Debug, Clone, Default)]
pub(crate) struct Span {
    pub range: Range<Bytes>,
    /// No key without an entry was deleted after this LSN, except at or below the horizon.
    pub since: Lsn,
    /// An estimate, which decides only whether the span is worth its cost.
    pub deleted_keys: usize,
    /// In the order of their keys.
    entries: Vec<Entry>,
    entry_bytes: usize,
}

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// The prefix, followed by the stored value. Pages share it.
    pub bytes: Bytes,
    prefix_len: usize,
    lsn: Lsn,
}

impl Entry {
    /// `None` if the version is too large.
    pub(super) fn of(Version { prefix, lsn, stored }: Version<'_>) -> Option<Self> {
        let fits = prefix.len() + stored.len() <= ORDERED_ENTRY_BYTES_MAX;
        fits.then(|| Self { bytes: [prefix, stored].concat().into(), prefix_len: prefix.len(), lsn })
    }

    /// Every reader is below such an entry.
    pub(super) fn without_value(prefix: &[u8]) -> Self {
        Self { bytes: Bytes::copy_from_slice(prefix), prefix_len: prefix.len(), lsn: Lsn::MAX }
    }

    pub(crate) fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix_len]
    }

    /// `None` if RocksDB must be asked.
    pub(crate) fn version_at(&self, at: Lsn) -> Option<Version<'_>> {
        let (prefix, stored) = self.bytes.split_at(self.prefix_len);
        (self.lsn <= at).then_some(Version { prefix, lsn: self.lsn, stored })
    }

    fn memory_bytes(&self) -> usize {
        self.bytes.len() + ENTRY_OVERHEAD_BYTES
    }
}

impl Span {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Those that an iterator would step over.
    pub(crate) fn keys(&self) -> usize {
        self.len() + self.deleted_keys
    }

    /// An iterator is cheaper for a reader that would have to sort more later deletions than these.
    pub(crate) fn sorted_deletions_max(&self) -> usize {
        SORTED_DELETIONS_MIN + self.keys() / 2
    }

    pub(crate) fn entries_in(&self, range: &Range<Bytes>) -> &[Entry] {
        &self.entries[self.index_of(&range.start)..self.index_of(&range.end)]
    }

    pub(super) fn bytes(&self) -> usize {
        let end_bytes = if self.range.end == key::END { 0 } else { self.range.end.len() };
        self.range.start.len() + end_bytes + self.entry_bytes + SPAN_OVERHEAD_BYTES
    }

    pub(super) fn put(&mut self, entry: Entry) {
        self.entry_bytes += entry.memory_bytes();
        match self.search(entry.prefix()) {
            Ok(index) => self.entry_bytes -= std::mem::replace(&mut self.entries[index], entry).memory_bytes(),
            Err(index) => self.entries.insert(index, entry),
        }
    }

    pub(super) fn delete(&mut self, prefix: &[u8], lsn: Lsn) {
        self.since = self.since.max(lsn);
        self.deleted_keys += 1;
        if let Ok(index) = self.search(prefix) {
            self.entry_bytes -= self.entries.remove(index).memory_bytes();
            self.entries.shrink_to(2 * self.len());
        }
    }

    pub(super) fn middle(&self) -> Bytes {
        Bytes::copy_from_slice(self.entries[self.len() / 2].prefix())
    }

    /// Returns the part from `bound` on.
    pub(super) fn split_off(&mut self, bound: Bytes) -> Self {
        let entries = self.entries.split_off(self.index_of(&bound));
        let entry_bytes = entries.iter().map(Entry::memory_bytes).sum();
        self.entries.shrink_to_fit();
        self.entry_bytes -= entry_bytes;
        self.deleted_keys /= 2;

        let end = std::mem::replace(&mut self.range.end, bound.clone());
        Self { range: bound..end, entries, entry_bytes, ..*self }
    }

    pub(super) fn append(&mut self, next: Self) {
        assert_eq!(self.range.end, next.range.start, "only spans that touch can be joined");
        self.range.end = next.range.end;
        self.since = self.since.max(next.since);
        self.deleted_keys += next.deleted_keys;
        self.entries.extend(next.entries);
        self.entry_bytes += next.entry_bytes;
    }

    fn index_of(&self, bound: &[u8]) -> usize {
        self.entries.partition_point(|entry| entry.prefix() < bound)
    }

    fn search(&self, prefix: &[u8]) -> Result<usize, usize> {
        self.entries.binary_search_by(|entry| entry.prefix().cmp(prefix))
    }
}
