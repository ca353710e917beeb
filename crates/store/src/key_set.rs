//! A set of keys, as ranges.

use bytes::Bytes;

use crate::api::KeyRange;

/// Ranges in ascending order that are not empty and do not touch each other.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeySet(Vec<KeyRange>);

impl KeySet {
    pub const EMPTY: Self = Self(Vec::new());

    /// Copies the keys, so that the set does not keep the buffer of a request.
    pub fn new<'a>(given: impl IntoIterator<Item = &'a KeyRange>) -> Self {
        let mut sorted: Vec<&KeyRange> = given.into_iter().filter(|range| !range.is_empty()).collect();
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

    pub fn iter(&self) -> std::slice::Iter<'_, KeyRange> {
        self.0.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The first range that contains `key` or follows it.
    pub fn first_from(&self, key: &[u8]) -> Option<&KeyRange> {
        self.0.get(self.0.partition_point(|range| range.end.as_ref().is_some_and(|end| **end <= *key)))
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.first_from(key).is_some_and(|range| range.contains(key))
    }

    /// The size of the bounds.
    pub fn key_bytes(&self) -> usize {
        self.iter().map(|range| range.start.len() + range.end.as_ref().map_or(0, Bytes::len)).sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn any_key() -> impl Strategy<Value = Bytes> {
        vec(prop_oneof![Just(0), Just(1), Just(255)], 0..4).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn a_given_key_lies_in_exactly_one_merged_range(
            given in vec((any_key(), proptest::option::weighted(0.9, any_key())), 0..6),
            key in any_key(),
        ) {
            let given: Vec<_> = given.into_iter().map(|(start, end)| KeyRange { start, end }).collect();
            let (set, is_given) = (KeySet::new(&given), given.iter().any(|range| range.contains(&key)));
            prop_assert_eq!(set.iter().filter(|range| range.contains(&key)).count(), usize::from(is_given));
            prop_assert_eq!(set.contains(&key), is_given);
        }
    }
}
