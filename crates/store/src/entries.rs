//! The entries of a page, with their keys and values in a few buffers. A buffer never grows, because that would copy it.

use std::ops::Range;

use bytes::Bytes;
use understudy_types::Position;
use understudy_wal::KeyMeta;

use crate::api::VersionedValue;

/// A buffer has room for this many entries like its first one, within these bytes. Most pages need only one.
const BUFFER_ENTRIES_MAX: usize = 128;
const BUFFER_BYTES_MAX: usize = 112 << 10;

/// From this size on, a value has a buffer of its own, which an answer passes on instead of copying it.
pub const LARGE_VALUE_BYTES_MIN: usize = 32 << 10;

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

#[derive(Debug, Clone, Default)]
pub struct Entries {
    full: Vec<Bytes>,
    /// Its index is the length of `full`.
    open: Vec<u8>,
    slots: Vec<Slot>,
    data_bytes: usize,
}

#[derive(Debug, Clone)]
struct Slot {
    key: Place,
    value: Place,
    version: Position,
    meta: KeyMeta,
}

#[derive(Debug, Clone, Copy)]
struct Place {
    buffer: u32,
    start: u32,
    end: u32,
}

impl Place {
    fn new(buffer: usize, range: Range<usize>) -> Self {
        let narrow = |number| u32::try_from(number).expect("a page and its entries are limited");
        Self { buffer: narrow(buffer), start: narrow(range.start), end: narrow(range.end) }
    }

    fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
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
        self.data_bytes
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

    pub fn push(&mut self, entry: EntryRef<'_>) {
        self.push_one_of(2 * self.len(), entry);
    }

    /// Like [`Entries::push`], for a page that may get `entries_max` entries.
    #[inline]
    pub(crate) fn push_one_of(&mut self, entries_max: usize, EntryRef { key, value, version, meta }: EntryRef<'_>) {
        let bytes = key.len() + value.len();
        if value.len() >= LARGE_VALUE_BYTES_MIN {
            self.begin_buffer(bytes);
        } else if bytes > self.open.capacity() - self.open.len() {
            let entries = entries_max.saturating_sub(self.len()).clamp(1, BUFFER_ENTRIES_MAX);
            self.slots.reserve(entries);
            self.begin_buffer(((bytes + bytes / 16) * entries).min(BUFFER_BYTES_MAX).max(bytes));
        }

        let slot = Slot { key: self.append(key), value: self.append(value), version, meta: *meta };
        self.slots.push(slot);
        self.data_bytes += bytes;
    }

    fn begin_buffer(&mut self, capacity: usize) {
        let closed = std::mem::replace(&mut self.open, Vec::with_capacity(capacity));
        if !self.is_empty() {
            self.full.push(closed.into_boxed_slice().into());
        }
    }

    #[inline]
    fn append(&mut self, bytes: &[u8]) -> Place {
        let start = self.open.len();
        self.open.extend_from_slice(bytes);
        Place::new(self.full.len(), start..self.open.len())
    }

    #[inline]
    fn lend<'a>(&'a self, slot: &'a Slot) -> EntryRef<'a> {
        let at = |place: Place| &self.full.get(place.buffer as usize).map_or(&self.open[..], |it| it)[place.range()];
        EntryRef { key: at(slot.key), value: at(slot.value), version: slot.version, meta: &slot.meta }
    }
}

impl PartialEq for Entries {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Entries {}

impl From<ScanEntry> for Entries {
    fn from(ScanEntry { key, value, version, meta }: ScanEntry) -> Self {
        let slot = Slot { key: Place::new(0, 0..key.len()), value: Place::new(1, 0..value.len()), version, meta };
        Self { data_bytes: key.len() + value.len(), full: vec![key, value], open: Vec::new(), slots: vec![slot] }
    }
}

/// The entries share the buffers, so a caller that keeps only some of them should take [copies](EntryRef::copied).
impl IntoIterator for Entries {
    type Item = ScanEntry;
    type IntoIter = SharedEntries;

    fn into_iter(self) -> SharedEntries {
        SharedEntries { full: self.full, last: self.open.into_boxed_slice().into(), slots: self.slots.into_iter() }
    }
}

pub struct SharedEntries {
    full: Vec<Bytes>,
    last: Bytes,
    slots: std::vec::IntoIter<Slot>,
}

impl Iterator for SharedEntries {
    type Item = ScanEntry;

    #[inline]
    fn next(&mut self) -> Option<ScanEntry> {
        let Slot { key, value, version, meta } = self.slots.next()?;
        let at = |place: Place| self.full.get(place.buffer as usize).unwrap_or(&self.last).slice(place.range());
        Some(ScanEntry { key: at(key), value: at(value), version, meta })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.slots.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(number: usize, value_bytes: usize) -> ScanEntry {
        let (key, value) = (number.to_string().into(), vec![number as u8; value_bytes].into());
        ScanEntry { key, value, version: Position::default(), meta: KeyMeta::default() }
    }

    #[test]
    fn entries_of_any_sizes_come_back_and_large_ones_are_not_moved() {
        for sizes in [&[0][..], &[1_000], &[LARGE_VALUE_BYTES_MIN], &[3, LARGE_VALUE_BYTES_MIN, 0, 20_000]] {
            let pushed = Vec::from_iter((0..300).map(|number| entry(number, sizes[number % sizes.len()])));
            let mut entries = Entries::default();
            let mut addresses = Vec::new();
            for (index, entry) in pushed.iter().enumerate() {
                entries.push_one_of(1_000, entry.borrowed());
                addresses.push(entries.get(index).unwrap().key.as_ptr());
            }

            assert!(entries.iter().eq(pushed.iter().map(ScanEntry::borrowed)));
            assert_eq!(entries.data_bytes(), pushed.iter().map(|it| it.key.len() + it.value.len()).sum::<usize>());
            let shared = Vec::from_iter(entries);
            assert_eq!(shared, pushed);
            for (entry, address) in shared.iter().zip(addresses) {
                assert!(entry.value.len() < LARGE_VALUE_BYTES_MIN || entry.key.as_ptr() == address);
            }
        }
    }

    #[test]
    fn a_page_of_one_entry_takes_its_value_over() {
        let only = entry(7, 100);
        let mut entries = Entries::from(only.clone());
        assert_eq!(entries.get(0).unwrap().value.as_ptr(), only.value.as_ptr());

        entries.push(entry(8, 10).borrowed());
        assert_eq!(Vec::from_iter(entries), [only, entry(8, 10)]);
    }
}
