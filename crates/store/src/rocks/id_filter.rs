//! Bloom filters in memory over all request ids that the horizon has not passed.
//!
//! The sequencer looks up the id of every commit, and nearly every id is new. RocksDB would check each sorted run for
//! it, at a cost that grows with the number of ids. These filters answer with a few reads of memory.
//!
//! Ids go into the newest filter until it is full, and a filter is dropped when the horizon has passed its last id. As
//! long as any id is missing from the filters, every lookup goes to RocksDB. That happens after a start, until the
//! sweeper has read the stored ids, and when the filters would exceed their memory.

use std::collections::VecDeque;

use understudy_types::{Lsn, RequestId};

use super::samples::scramble;

/// With 16 bits for each id, a full filter mistakes one new id in 200 for a known one.
const IDS_PER_WORD: usize = 4;
const BITS_SET_PER_ID: u32 = 5;
const FILTER_BYTES_MIN: usize = 256 << 10;
const FILTER_BYTES_MAX: usize = 32 << 20;

#[derive(Debug, Default)]
pub(super) struct IdFilters {
    /// The oldest first.
    filters: VecDeque<Filter>,
    bytes_max: usize,
    /// Ids up to here were stored before the start, and have not been read yet.
    unread_until: Option<Lsn>,
    /// Ids up to here may have been dropped for lack of memory.
    dropped_until: Option<Lsn>,
}

#[derive(Debug)]
struct Filter {
    words: Vec<u64>,
    ids: usize,
    /// The highest LSN of its ids.
    last: Lsn,
}

/// The bits of an id, which all lie in one word of each filter.
#[derive(Clone, Copy)]
struct Bits {
    hash: u64,
    mask: u64,
}

impl Bits {
    /// Clients may choose ids that are not random.
    fn of(id: &RequestId) -> Self {
        let id = u128::from_le_bytes(*id.as_bytes());
        let hash = scramble(scramble(id as u64) ^ (id >> 64) as u64);
        let more = scramble(hash);
        Self { hash, mask: (1..=BITS_SET_PER_ID).fold(0, |mask, bit| mask | 1 << (more.rotate_left(6 * bit) & 63)) }
    }

    fn index(self, filter: &Filter) -> usize {
        ((u128::from(self.hash) * filter.words.len() as u128) >> 64) as usize
    }
}

impl IdFilters {
    /// `applied` is the position of the store, which was just opened.
    pub(super) fn new(bytes_max: usize, applied: Lsn) -> Self {
        Self { bytes_max, unread_until: applied.is_valid().then_some(applied), ..Self::default() }
    }

    /// False only if no commit at or above `horizon` has used `id`.
    pub(super) fn may_contain(&self, id: &RequestId, horizon: Lsn) -> bool {
        let bits = Bits::of(id);
        self.unread_until.max(self.dropped_until).is_some_and(|missing| missing >= horizon)
            || self.filters.iter().any(|filter| filter.words[bits.index(filter)] & bits.mask == bits.mask)
    }

    pub(super) fn insert(&mut self, id: &RequestId, lsn: Lsn) {
        if self.filters.back().is_none_or(|filter| filter.ids >= filter.words.len() * IDS_PER_WORD) {
            self.add_filter();
        }
        let (bits, filter) = (Bits::of(id), self.filters.back_mut().expect("there is a filter with room"));
        let index = bits.index(filter);
        filter.words[index] |= bits.mask;
        filter.ids += 1;
        filter.last = filter.last.max(lsn);
    }

    /// Called when all ids from before the start have been inserted.
    pub(super) fn note_all_read(&mut self) {
        self.unread_until = None;
    }

    pub(super) fn expire(&mut self, horizon: Lsn) {
        self.filters.retain(|filter| filter.last >= horizon);
    }

    /// Filters grow, so that a store with few ids needs little memory, and one with many ids few filters.
    fn add_filter(&mut self) {
        let bytes = (2 * self.bytes()).clamp(FILTER_BYTES_MIN, FILTER_BYTES_MAX).min(self.bytes_max / 8);
        while !self.filters.is_empty() && self.bytes() + bytes > self.bytes_max {
            self.dropped_until = self.dropped_until.max(self.filters.pop_front().map(|filter| filter.last));
        }
        let words = vec![0; (bytes / size_of::<u64>()).max(1)];
        self.filters.push_back(Filter { words, ids: 0, last: Lsn::INVALID });
    }

    fn bytes(&self) -> usize {
        self.filters.iter().map(|filter| size_of_val(&filter.words[..])).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ids that are as far from random as possible.
    fn id(number: u64) -> RequestId {
        RequestId::new(u128::from(number).to_be_bytes())
    }

    fn filled(bytes_max: usize, ids: u64) -> IdFilters {
        let mut filters = IdFilters::new(bytes_max, Lsn::INVALID);
        (1..=ids).for_each(|number| filters.insert(&id(number), Lsn::new(number)));
        filters
    }

    /// How many of 10,000 new ids would be looked up in RocksDB.
    fn mistakes(filters: &IdFilters, horizon: u64) -> usize {
        (1 << 40..).take(10_000).filter(|number| filters.may_contain(&id(*number), Lsn::new(horizon))).count()
    }

    #[test]
    fn every_id_is_found_until_the_horizon_passes_it_and_few_others() {
        let mut filters = filled(64 << 10, 20_000);
        for horizon in [0, 4_096, 4_097, 20_000] {
            filters.expire(Lsn::new(horizon));
            assert!((horizon.max(1)..=20_000).all(|number| filters.may_contain(&id(number), Lsn::new(horizon))));
            assert!(mistakes(&filters, horizon) < 400, "{}", mistakes(&filters, horizon));
        }
        filters.expire(Lsn::new(20_001));
        assert_eq!(filters.bytes(), 0);
    }

    #[test]
    fn no_id_is_ruled_out_while_dropped_ones_are_still_valid() {
        let filters = filled(8 << 10, 20_000);
        assert!(filters.bytes() <= 8 << 10);
        let dropped_until = filters.dropped_until.unwrap().get();
        assert_eq!(mistakes(&filters, dropped_until), 10_000);
        assert!(mistakes(&filters, dropped_until + 1) < 1_000);
        assert!((dropped_until + 1..=20_000).all(|number| filters.may_contain(&id(number), Lsn::new(number))));
    }

    #[test]
    fn no_id_is_ruled_out_until_the_stored_ones_are_read_or_have_expired() {
        let mut filters = IdFilters::new(1 << 20, Lsn::new(70));
        assert_eq!([0, 70, 71].map(|horizon| mistakes(&filters, horizon)), [10_000, 10_000, 0]);
        filters.note_all_read();
        assert_eq!(mistakes(&filters, 0), 0);
    }
}
