//! A snapshot that reads each part of the keys only once.
//!
//! A replay reads the store as it was before a commit. The store has the keys of that commit already, and a scan steps over each of
//! them. Without this memory, a transaction would pay for all its puts in each of its ranges.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use understudy_store::{
    Entries, KeyRange, Order, Scan, ScanEntry, ScanPage, Snapshot, Space, StoreError, Values, VersionedValue,
};
use understudy_types::Lsn;
use understudy_types::limits::{KEY_BYTES_MAX, TXN_RESULT_BYTES_MAX};

/// Follows every key, so that all ranges have an end.
const END: Bytes = Bytes::from_static(&[u8::MAX; KEY_BYTES_MAX + 1]);
/// With more entries than this, all is forgotten.
const KNOWN_BYTES_MAX: usize = TXN_RESULT_BYTES_MAX;

pub(super) struct Remembering<'a> {
    snapshot: &'a mut dyn Snapshot,
    /// Of users' keys. The index is the number of the [`Values`].
    known: [Known; 2],
}

#[derive(Default)]
struct Known {
    /// The parts that were read: their ends, by their starts. No two touch.
    parts: BTreeMap<Bytes, Bytes>,
    /// All entries in those parts.
    entries: BTreeMap<Bytes, ScanEntry>,
    bytes: usize,
}

impl<'a> Remembering<'a> {
    pub(super) fn new(snapshot: &'a mut dyn Snapshot) -> Self {
        Self { snapshot, known: Default::default() }
    }
}

impl Snapshot for Remembering<'_> {
    fn get(&mut self, space: Space, key: &[u8], values: Values) -> Result<Option<VersionedValue>, StoreError> {
        self.snapshot.get(space, key, values)
    }

    fn last_write(&mut self, key: &[u8]) -> Result<Lsn, StoreError> {
        self.snapshot.last_write(key)
    }

    fn scan(&mut self, scan: &Scan) -> Result<ScanPage, StoreError> {
        if scan.space != Space::User {
            return self.snapshot.scan(scan);
        }
        let known = &mut self.known[scan.values as usize];
        if known.bytes > KNOWN_BYTES_MAX {
            *known = Known::default();
        }

        let mut rest = scan.range.start.clone()..scan.range.end.clone().unwrap_or(END);
        let mut entries = Entries::default();
        let mut bytes = 0;
        let is_full = |count, bytes| count > 0 && (count >= scan.limit.entries_max || bytes >= scan.limit.bytes_max);
        while !rest.is_empty() {
            let (part, is_known) = known.first_part(&rest, scan.order);
            if !is_known {
                let page = self.snapshot.scan(&Scan { range: key_range(&part), ..scan.clone() })?;
                // A full page lacks only its next key, for which a deleted one will do.
                let next = page.next.clone().filter(|_| page.entries.is_empty() && is_full(entries.len(), bytes));
                known.add(part, scan.order, page);
                if next.is_some() {
                    return Ok(ScanPage { entries, next });
                }
                continue;
            }

            let mut found = known.entries.range(part.clone()).map(|(_, entry)| entry);
            while let Some(entry) = if scan.order == Order::Ascending { found.next() } else { found.next_back() } {
                if is_full(entries.len(), bytes) {
                    return Ok(ScanPage { entries, next: Some(entry.key.clone()) });
                }
                bytes += entry.key.len() + entry.value.len();
                entries.push(entry.borrowed());
            }
            match scan.order {
                Order::Ascending => rest.start = part.end,
                Order::Descending => rest.end = part.start,
            }
        }
        Ok(ScanPage { entries, next: None })
    }
}

fn key_range(part: &Range<Bytes>) -> KeyRange {
    KeyRange { start: part.start.clone(), end: (part.end != END).then(|| part.end.clone()) }
}

impl Known {
    /// The longest beginning of `rest`, in `order`, that is either all known or all unknown, and which of the two it is.
    fn first_part(&self, rest: &Range<Bytes>, order: Order) -> (Range<Bytes>, bool) {
        let Range { start, end } = rest;
        match order {
            Order::Ascending => match self.parts.range::<Bytes, _>(..=start).next_back() {
                Some((_, known_end)) if known_end > start => (start.clone()..known_end.min(end).clone(), true),
                Some(_) | None => {
                    let next = self.parts.range::<Bytes, _>(start..end).next();
                    (start.clone()..next.map_or(end, |(known_start, _)| known_start).clone(), false)
                }
            },
            Order::Descending => match self.parts.range::<Bytes, _>(..end).next_back() {
                Some((known_start, known_end)) if known_end >= end => {
                    (known_start.max(start).clone()..end.clone(), true)
                }
                Some((_, known_end)) => (known_end.max(start).clone()..end.clone(), false),
                None => (rest.clone(), false),
            },
        }
    }

    /// Adds the first `page` of a `part` that was unknown.
    fn add(&mut self, mut part: Range<Bytes>, order: Order, page: ScanPage) {
        match (page.next, order) {
            (Some(next), Order::Ascending) => part.end = next,
            (Some(next), Order::Descending) => part.start = [&next[..], &[0]].concat().into(),
            (None, _) => {}
        }
        for entry in page.entries {
            self.bytes += size_of::<ScanEntry>() + entry.key.len() + entry.value.len();
            self.entries.insert(entry.key.clone(), entry);
        }

        let end = self.parts.remove(&part.end).unwrap_or(part.end);
        match self.parts.range_mut::<Bytes, _>(..&part.start).next_back() {
            Some((_, earlier_end)) if *earlier_end == part.start => *earlier_end = end,
            Some(_) | None => drop(self.parts.insert(part.start, end)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use understudy_store::PageLimit;
    use understudy_types::Position;
    use understudy_wal::KeyMeta;

    use super::*;

    const HIDDEN_PER_PAGE: usize = 3;

    /// Has keys that a scan returns, and keys that it only steps over.
    struct Counting {
        is_visible: BTreeMap<Bytes, bool>,
        steps: usize,
    }

    impl Snapshot for Counting {
        fn get(&mut self, _: Space, _: &[u8], _: Values) -> Result<Option<VersionedValue>, StoreError> {
            unreachable!("the tests only scan")
        }

        fn last_write(&mut self, _: &[u8]) -> Result<Lsn, StoreError> {
            unreachable!("the tests only scan")
        }

        fn scan(&mut self, scan: &Scan) -> Result<ScanPage, StoreError> {
            let mut keys = self.is_visible.range::<[u8], _>(scan.range.bounds());
            let mut entries = Entries::default();
            let mut hidden = 0;
            while let Some((key, is_visible)) =
                if scan.order == Order::Ascending { keys.next() } else { keys.next_back() }
            {
                if entries.len() == scan.limit.entries_max || hidden == HIDDEN_PER_PAGE {
                    return Ok(ScanPage { entries, next: Some(key.clone()) });
                }
                self.steps += 1;
                hidden += usize::from(!is_visible);
                let found =
                    VersionedValue { value: key.clone(), version: Position::default(), meta: KeyMeta::default() };
                if *is_visible {
                    entries.push(ScanEntry::new(key.clone(), found).borrowed());
                }
            }
            Ok(ScanPage { entries, next: None })
        }
    }

    fn pages(snapshot: &mut dyn Snapshot, mut scan: Scan, count: usize) -> Vec<ScanEntry> {
        let mut entries = Vec::new();
        loop {
            let page = snapshot.scan(&scan).unwrap();
            assert!(page.entries.len() <= scan.limit.entries_max);
            entries.extend(page.entries);
            match page.next {
                Some(next) if entries.len() < count => scan.continue_at(next),
                Some(_) | None => return entries.into_iter().take(count).collect(),
            }
        }
    }

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(&[0, 1, 2, u8::MAX][..]), 1..4).prop_map(Bytes::from)
    }

    fn scan() -> impl Strategy<Value = Scan> {
        let order = prop::sample::select(&[Order::Ascending, Order::Descending][..]);
        (key(), prop::option::of(key()), order, 1..5_usize).prop_map(|(start, end, order, entries_max)| Scan {
            order,
            ..Scan::new(KeyRange { start, end }, PageLimit { entries_max, bytes_max: usize::MAX })
        })
    }

    proptest! {
        #[test]
        fn scans_find_the_same_entries_and_step_over_each_key_only_once(
            is_visible in prop::collection::btree_map(key(), prop::bool::weighted(0.3), 0..60),
            scans in prop::collection::vec((scan(), 1..20_usize), 1..30),
        ) {
            let mut plain = Counting { is_visible: is_visible.clone(), steps: 0 };
            let mut below = Counting { is_visible, steps: 0 };
            let mut remembering = Remembering::new(&mut below);
            for (scan, count) in scans {
                prop_assert_eq!(pages(&mut remembering, scan.clone(), count), pages(&mut plain, scan, count));
            }
            prop_assert!(below.steps <= below.is_visible.len());
        }
    }
}
