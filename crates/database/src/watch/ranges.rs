//! The keys of one watch.

use bytes::Bytes;
use understudy_store::KeyRange;

/// What a range needs in the index and in its watcher, besides its keys.
const RANGE_BYTES: usize = 256;

/// Ranges in ascending order that are not empty and do not touch each other.
pub(super) struct Ranges(Vec<KeyRange>);

impl Ranges {
    /// Copies the keys, so that a watch does not keep the buffer of its request.
    pub fn new(given: &[KeyRange]) -> Self {
        let mut sorted: Vec<&KeyRange> =
            given.iter().filter(|range| range.end.as_ref().is_none_or(|end| *end > range.start)).collect();
        sorted.sort_by(|a, b| a.start.cmp(&b.start));
        let mut merged: Vec<KeyRange> = Vec::with_capacity(sorted.len());
        for range in sorted {
            let end = range.end.as_deref().map(Bytes::copy_from_slice);
            match merged.last_mut().filter(|last| last.end.as_ref().is_none_or(|end| *end >= range.start)) {
                Some(last) => last.end = last.end.take().zip(end).map(|(a, b)| a.max(b)),
                None => merged.push(KeyRange { start: Bytes::copy_from_slice(&range.start), end }),
            }
        }
        Self(merged)
    }

    pub fn iter(&self) -> impl Iterator<Item = &KeyRange> {
        self.0.iter()
    }

    pub fn memory_bytes(&self) -> usize {
        self.iter().map(|range| RANGE_BYTES + range.start.len() + range.end.as_ref().map_or(0, Bytes::len)).sum()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    pub fn any_key() -> impl Strategy<Value = Bytes> {
        vec(prop_oneof![Just(0), Just(1), Just(7), Just(255)], 0..4).prop_map(Bytes::from)
    }

    pub fn any_range() -> impl Strategy<Value = KeyRange> {
        let single = any_key().prop_map(|key| KeyRange { end: Some([&key[..], &[0]].concat().into()), start: key });
        let end = proptest::option::weighted(0.9, any_key());
        prop_oneof![single, (any_key(), end).prop_map(|(start, end)| KeyRange { start, end })]
    }

    pub fn contains(range: &KeyRange, key: &Bytes) -> bool {
        range.start <= *key && range.end.as_ref().is_none_or(|end| key < end)
    }

    proptest! {
        #[test]
        fn a_given_key_lies_in_exactly_one_merged_range(given in vec(any_range(), 0..6), key in any_key()) {
            let count = Ranges::new(&given).iter().filter(|range| contains(range, &key)).count();
            prop_assert_eq!(count, usize::from(given.iter().any(|range| contains(range, &key))));
        }
    }
}
