//! A range of keys, with an entry for each of them that has a value.
//!
//! Like a leaf of a B-tree, a span has one buffer, and slots in the order of the keys. A write overwrites its entry if it fits, and
//! is appended otherwise. The buffer is packed when it is full or half empty, so a write copies a few entries on average.

use std::ops::Range;

use bytes::Bytes;
use understudy_types::Lsn;

use crate::key;
use crate::rocks::encoding::Version;
use crate::rocks::tuning::{ORDERED_ENTRY_BYTES_MAX, SORTED_DELETIONS_MIN};

/// The structures, and the headers of their allocations.
const SPAN_OVERHEAD_BYTES: usize = 400;

#[derive(Debug, Clone, Default)]
pub(crate) struct Span {
    pub range: Range<Bytes>,
    /// No key without an entry was deleted after this LSN, except at or below the horizon.
    pub since: Lsn,
    /// An estimate, which decides only whether the span is worth its cost.
    pub deleted_keys: usize,
    /// Each prefix, followed by its stored value.
    buffer: Vec<u8>,
    /// In the order of their keys.
    slots: Vec<Slot>,
    /// The bytes of the buffer to which a slot points.
    used_bytes: usize,
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    start: usize,
    prefix_bytes: usize,
    bytes: usize,
    lsn: Lsn,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry<'a>(Version<'a>);

impl<'a> Entry<'a> {
    /// `None` if the version is too large.
    pub(super) fn of(version: Version<'a>) -> Option<Self> {
        (version.prefix.len() + version.stored.len() <= ORDERED_ENTRY_BYTES_MAX).then_some(Self(version))
    }

    /// Every reader is below such an entry.
    pub(super) fn without_value(prefix: &'a [u8]) -> Self {
        Self(Version { prefix, lsn: Lsn::MAX, stored: &[] })
    }

    pub(crate) fn prefix(&self) -> &'a [u8] {
        self.0.prefix
    }

    /// `None` if RocksDB must be asked.
    pub(crate) fn version_at(&self, at: Lsn) -> Option<Version<'a>> {
        (self.0.lsn <= at).then_some(self.0)
    }
}

impl Span {
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Those that an iterator would step over.
    pub(crate) fn keys(&self) -> usize {
        self.len() + self.deleted_keys
    }

    /// An iterator is cheaper for a reader that would have to sort more later deletions than these.
    pub(crate) fn sorted_deletions_max(&self) -> usize {
        SORTED_DELETIONS_MIN + self.keys() / 2
    }

    pub(crate) fn entries_in(
        &self,
        range: &Range<Bytes>,
    ) -> impl DoubleEndedIterator<Item = Entry<'_>> + Clone + use<'_> {
        // Most parts reach an end of the span, and need no search for it.
        let first = if range.start <= self.range.start { 0 } else { self.index_of(&range.start) };
        let end = if range.end >= self.range.end { self.len() } else { self.index_of(&range.end) };
        self.slots[first..end].iter().map(|slot| self.entry(slot))
    }

    pub(super) fn bytes(&self) -> usize {
        let end_bytes = if self.range.end == key::END { 0 } else { self.range.end.len() };
        let entry_bytes = self.buffer.capacity() + self.slots.capacity() * size_of::<Slot>();
        self.range.start.len() + end_bytes + entry_bytes + SPAN_OVERHEAD_BYTES
    }

    pub(super) fn put(&mut self, Entry(Version { prefix, lsn, stored }): Entry<'_>) {
        let bytes = prefix.len() + stored.len();
        let found = self.search(prefix);
        if let Ok(index) = found
            && let old = self.slots[index]
            && bytes <= old.bytes
        {
            self.buffer[old.start + prefix.len()..old.start + bytes].copy_from_slice(stored);
            self.slots[index] = Slot { bytes, lsn, ..old };
            return self.free(old.bytes - bytes);
        }

        if self.buffer.capacity() - self.buffer.len() < bytes {
            self.pack(bytes + self.used_bytes / 2);
        }
        let slot = Slot { start: self.buffer.len(), prefix_bytes: prefix.len(), bytes, lsn };
        self.buffer.extend_from_slice(prefix);
        self.buffer.extend_from_slice(stored);
        self.used_bytes += bytes;
        match found {
            Ok(index) => self.used_bytes -= std::mem::replace(&mut self.slots[index], slot).bytes,
            Err(index) => self.slots.insert(index, slot),
        }
    }

    pub(super) fn delete(&mut self, prefix: &[u8], lsn: Lsn) {
        self.since = self.since.max(lsn);
        self.deleted_keys += 1;
        if let Ok(index) = self.search(prefix) {
            let removed = self.slots.remove(index);
            self.free(removed.bytes);
        }
    }

    pub(super) fn middle(&self) -> Bytes {
        Bytes::copy_from_slice(self.entry(&self.slots[self.len() / 2]).prefix())
    }

    /// Returns the part from `bound` on.
    pub(super) fn split_off(&mut self, bound: Bytes) -> Self {
        let mut slots = self.slots.split_off(self.index_of(&bound));
        let used_bytes = slots.iter().map(|slot| slot.bytes).sum();
        let mut buffer = Vec::with_capacity(used_bytes);
        move_entries(&mut slots, &self.buffer, &mut buffer);
        self.used_bytes -= used_bytes;
        self.deleted_keys /= 2;

        let end = std::mem::replace(&mut self.range.end, bound.clone());
        Self { range: bound..end, buffer, slots, used_bytes, ..*self }
    }

    pub(super) fn append(&mut self, mut next: Self) {
        assert_eq!(self.range.end, next.range.start, "only spans that touch can be joined");
        self.range.end = next.range.end;
        self.since = self.since.max(next.since);
        self.deleted_keys += next.deleted_keys;

        self.buffer.reserve_exact(next.used_bytes);
        move_entries(&mut next.slots, &next.buffer, &mut self.buffer);
        self.slots.extend(next.slots);
        self.used_bytes += next.used_bytes;
    }

    /// Gives up all spare room.
    pub(super) fn shrink(&mut self) {
        if self.buffer.capacity() > self.used_bytes {
            self.pack(0);
        }
        self.slots.shrink_to_fit();
    }

    fn free(&mut self, bytes: usize) {
        self.used_bytes -= bytes;
        if self.used_bytes < self.buffer.len() / 2 {
            self.shrink();
        }
    }

    fn pack(&mut self, room_bytes: usize) {
        let mut buffer = Vec::with_capacity(self.used_bytes + room_bytes);
        move_entries(&mut self.slots, &self.buffer, &mut buffer);
        self.buffer = buffer;
    }

    #[inline]
    fn entry(&self, slot: &Slot) -> Entry<'_> {
        let (prefix, stored) = self.buffer[slot.start..slot.start + slot.bytes].split_at(slot.prefix_bytes);
        Entry(Version { prefix, lsn: slot.lsn, stored })
    }

    fn index_of(&self, bound: &[u8]) -> usize {
        self.slots.partition_point(|slot| self.entry(slot).prefix() < bound)
    }

    fn search(&self, prefix: &[u8]) -> Result<usize, usize> {
        // A filler and a queue add each key after the last one.
        if self.slots.last().is_none_or(|last| self.entry(last).prefix() < prefix) {
            return Err(self.len());
        }
        self.slots.binary_search_by(|slot| self.entry(slot).prefix().cmp(prefix))
    }
}

fn move_entries(slots: &mut [Slot], from: &[u8], to: &mut Vec<u8>) {
    for slot in slots {
        let old_start = std::mem::replace(&mut slot.start, to.len());
        to.extend_from_slice(&from[old_start..old_start + slot.bytes]);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Each change is a put of so many bytes, or a deletion. The span is then split at that key, and joined again, or not.
        #[test]
        fn a_span_has_the_newest_entries_in_bounded_memory(
            changes in prop::collection::vec((1..20_u8, prop::option::of(0..300_usize), prop::bool::weighted(0.1)), 1..200),
        ) {
            let mut span = Span { range: Bytes::new()..Bytes::from_static(key::END), ..Span::default() };
            let mut model = BTreeMap::new();
            for (number, (key, bytes, splits)) in (1..).zip(changes) {
                let lsn = Lsn::new(number);
                if let Some(bytes) = bytes {
                    let stored = vec![number.to_le_bytes()[0]; bytes];
                    span.put(Entry(Version { prefix: &[key], lsn, stored: &stored }));
                    model.insert(key, (lsn, stored));
                } else {
                    span.delete(&[key], lsn);
                    model.remove(&key);
                }
                if splits {
                    let rest = span.split_off(vec![key].into());
                    span.shrink();
                    span.append(rest);
                }

                let found = span.entries_in(&span.range).map(|Entry(one)| (one.prefix[0], (one.lsn, one.stored.to_vec())));
                prop_assert_eq!(Vec::from_iter(found), Vec::from_iter(model.clone()));
                prop_assert_eq!(span.used_bytes, model.values().map(|(_, stored)| 1 + stored.len()).sum::<usize>());
                prop_assert!(span.buffer.capacity() <= 4 * span.used_bytes + 4);
            }
        }
    }
}
