//! The entries of a page, with all keys and values in one buffer.

use bytes::Bytes;
use understudy_types::Position;
use understudy_wal::KeyMeta;

use crate::api::VersionedValue;

/// A page begins with room for this many entries like its first one, within these bytes. Most pages need no more.
const FIRST_ENTRIES_MAX: usize = 128;
const FIRST_BYTES_MAX: usize = 112 << 10;

/// An entry that outlives its page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanEntry {
    pub key: Bytes,
    pub value: Bytes,
    /// The end of the commit that wrote the value, with its timeline.
    pub version: Position,
    pub meta: KeyMeta,
}

impl ScanEntry {
    pub fn new(key: Bytes, VersionedValue { value, version, meta }: VersionedValue) -> Self {
        Self { key, value, version, meta }
    }

    pub fn borrowed(&self) -> EntryRef<'_> {
        EntryRef { key: &self.key, value: &self.value, version: self.version, meta: &self.meta }
    }
}

/// An entry that its page lends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryRef<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub version: Position,
    pub meta: &'a KeyMeta,
}

impl EntryRef<'_> {
    /// The copy does not keep the page in memory.
    pub fn copied(self) -> ScanEntry {
        let key = Bytes::copy_from_slice(self.key);
        ScanEntry { key, value: Bytes::copy_from_slice(self.value), version: self.version, meta: *self.meta }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Entries {
    /// Each key, followed by its value.
    buffer: Vec<u8>,
    slots: Vec<Slot>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Slot {
    start: usize,
    key_end: usize,
    end: usize,
    version: Position,
    meta: KeyMeta,
}

impl Entries {
    /// The memory of an entry beside its key and value.
    pub const OVERHEAD_BYTES: usize = size_of::<Slot>();

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Of all keys and values.
    pub fn data_bytes(&self) -> usize {
        self.buffer.len()
    }

    pub fn memory_bytes(&self) -> usize {
        self.data_bytes() + self.len() * Self::OVERHEAD_BYTES
    }

    pub fn get(&self, index: usize) -> Option<EntryRef<'_>> {
        self.slots.get(index).map(|slot| self.lend(slot))
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = EntryRef<'_>> {
        self.slots.iter().map(|slot| self.lend(slot))
    }

    #[inline]
    pub fn push(&mut self, EntryRef { key, value, version, meta }: EntryRef<'_>) {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(key);
        self.buffer.extend_from_slice(value);
        self.slots.push(Slot { start, key_end: start + key.len(), end: self.buffer.len(), version, meta: *meta });
    }

    /// Like [`Entries::push`], for a page that may get `entries_max` entries.
    #[inline]
    pub(crate) fn push_one_of(&mut self, entries_max: usize, entry: EntryRef<'_>) {
        if self.is_empty() {
            let entries = entries_max.clamp(1, FIRST_ENTRIES_MAX);
            let bytes = entry.key.len() + entry.value.len();
            self.slots.reserve_exact(entries);
            self.buffer.reserve_exact(((bytes + bytes / 16) * entries).min(FIRST_BYTES_MAX).max(bytes));
        }
        self.push(entry);
    }

    #[inline]
    fn lend<'a>(&'a self, slot: &'a Slot) -> EntryRef<'a> {
        let key = &self.buffer[slot.start..slot.key_end];
        EntryRef { key, value: &self.buffer[slot.key_end..slot.end], version: slot.version, meta: &slot.meta }
    }
}

/// The entries share the buffer, so a caller that keeps only some of them should take [copies](EntryRef::copied).
impl IntoIterator for Entries {
    type Item = ScanEntry;
    type IntoIter = SharedEntries;

    fn into_iter(mut self) -> SharedEntries {
        self.buffer.shrink_to_fit();
        SharedEntries { buffer: self.buffer.into(), slots: self.slots.into_iter() }
    }
}

pub struct SharedEntries {
    buffer: Bytes,
    slots: std::vec::IntoIter<Slot>,
}

impl Iterator for SharedEntries {
    type Item = ScanEntry;

    fn next(&mut self) -> Option<ScanEntry> {
        let Slot { start, key_end, end, version, meta } = self.slots.next()?;
        let key = self.buffer.slice(start..key_end);
        Some(ScanEntry { key, value: self.buffer.slice(key_end..end), version, meta })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.slots.size_hint()
    }
}
