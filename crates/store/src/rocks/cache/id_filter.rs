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

use crate::rocks::cache::bloom::{Bits, Bloom};
use crate::rocks::gc::samples::scramble;
use crate::rocks::tuning::ID_FILTER_BYTES_MAX;

#[derive(Debug, Default)]
pub(crate) struct IdFilters {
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
    ids: Bloom,
    /// The highest LSN of its ids.
    last: Lsn,
}

/// Clients may choose ids that are not random.
fn bits_of(id: &RequestId) -> Bits {
    let id = u128::from_le_bytes(*id.as_bytes());
    Bits::of_hash(scramble(scramble(id as u64) ^ (id >> 64) as u64))
}

impl IdFilters {
    /// `applied` is the position of the store, which was just opened.
    pub(crate) fn new(bytes_max: usize, applied: Lsn) -> Self {
        Self { bytes_max, unread_until: applied.is_valid().then_some(applied), ..Self::default() }
    }

    /// False only if no commit at or above `horizon` has used `id`.
    pub(crate) fn may_contain(&self, id: &RequestId, horizon: Lsn) -> bool {
        let bits = bits_of(id);
        self.unread_until.max(self.dropped_until).is_some_and(|missing| missing >= horizon)
            || self.filters.iter().any(|filter| filter.ids.may_contain(bits))
    }

    pub(crate) fn insert(&mut self, id: &RequestId, lsn: Lsn) {
        if self.filters.back().is_none_or(|filter| filter.ids.is_full()) {
            self.add_filter();
        }
        let filter = self.filters.back_mut().expect("there is a filter with room");
        filter.ids.insert(bits_of(id));
        filter.last = filter.last.max(lsn);
    }

    /// Called when all ids from before the start have been inserted.
    pub(crate) fn note_all_read(&mut self) {
        self.unread_until = None;
    }

    pub(crate) fn expire(&mut self, horizon: Lsn) {
        self.filters.retain(|filter| filter.last >= horizon);
    }

    fn add_filter(&mut self) {
        let bytes = Bloom::bytes_after(self.bytes(), self.bytes_max).min(ID_FILTER_BYTES_MAX).min(self.bytes_max / 8);
        while !self.filters.is_empty() && self.bytes() + bytes > self.bytes_max {
            self.dropped_until = self.dropped_until.max(self.filters.pop_front().map(|filter| filter.last));
        }
        self.filters.push_back(Filter { ids: Bloom::new(bytes), last: Lsn::INVALID });
    }

    pub(crate) fn bytes(&self) -> usize {
        self.filters.iter().map(|filter| filter.ids.bytes()).sum()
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
