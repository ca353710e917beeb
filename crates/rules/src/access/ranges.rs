//! Sets of keys, as ranges.

use std::fmt;

use serde::{Deserialize, Serialize};
use understudy_types::text::shown;

/// The keys from `start` up to, but without, `end`. `None` means all keys from `start` on.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Range {
    pub start: Vec<u8>,
    pub end: Option<Vec<u8>>,
}

/// Sorted ranges that are not empty, and neither overlap nor touch.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ranges(Vec<Range>);

impl Range {
    pub fn is_empty(&self) -> bool {
        !self.ends_after(&self.start)
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| key < end)
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.start.as_slice(), &self.end) {
            ([], None) => f.write_str("all keys"),
            (start, None) => write!(f, "the keys from {} on", quoted(start)),
            (start, Some(end)) => write!(f, "the keys from {} to before {}", quoted(start), quoted(end)),
        }
    }
}

/// The prefixes of which a range consists, if its bounds differ only in the last byte. The grants for `a1` and `a2` are one range.
pub(super) fn prefixes_between(start: &[u8], end: &[u8]) -> Vec<Vec<u8>> {
    match (start.split_last(), end.split_last()) {
        (Some((first, stem)), Some((after, other))) if stem == other => {
            (*first..*after).map(|last| [stem, &[last]].concat()).collect()
        }
        _ => Vec::new(),
    }
}

/// A key for a message: escaped, and truncated if it is long.
pub(super) fn quoted(key: &[u8]) -> String {
    format!("\"{}\"", shown(&key[..key.len().min(128)].escape_ascii().to_string()))
}

impl Ranges {
    pub fn as_slice(&self) -> &[Range] {
        &self.0
    }

    /// The range that contains `key`.
    pub(super) fn around(&self, key: &[u8]) -> Option<&Range> {
        let after = self.0.partition_point(|range| range.start.as_slice() <= key);
        self.0[..after].last().filter(|range| range.ends_after(key))
    }

    pub fn add(&mut self, added: &Range) {
        self.remove(added);
        let at = self.0.partition_point(|range| range.start < added.start);
        self.0.insert(at, added.clone());
        self.0.dedup_by(|later, earlier| {
            let touches = earlier.end.as_ref() == Some(&later.start);
            if touches {
                earlier.end = later.end.take();
            }
            touches
        });
    }

    pub fn remove(&mut self, removed: &Range) {
        let mut kept = Vec::with_capacity(self.0.len() + 1);
        for range in self.0.drain(..) {
            if !range.ends_after(&removed.start) || !removed.ends_after(&range.start) {
                kept.push(range);
                continue;
            }
            let before = Range { start: range.start, end: Some(removed.start.clone()) };
            let after = removed.end.clone().map(|start| Range { start, end: range.end });
            kept.extend([before].into_iter().chain(after).filter(|rest| !rest.is_empty()));
        }
        self.0 = kept;
    }
}

/// Whether the sets together contain every key from `start` to before `end`.
pub(super) fn cover<'a>(sets: impl Iterator<Item = &'a Ranges> + Clone, start: &'a [u8], end: Option<&[u8]>) -> bool {
    // No key is empty, so the least key is one zero byte.
    let mut uncovered = if start.is_empty() { &[0][..] } else { start };
    while end.is_none_or(|end| uncovered < end) {
        match sets.clone().find_map(|set| set.around(uncovered)) {
            None => return false,
            Some(Range { end: None, .. }) => return true,
            Some(Range { end: Some(next), .. }) => uncovered = next,
        }
    }
    true
}

/// The keys that none of the sets contains, in ascending order.
pub(super) fn gaps<'a>(sets: impl Iterator<Item = &'a Ranges>) -> Vec<Range> {
    let mut covered: Vec<&Range> = sets.flat_map(Ranges::as_slice).collect();
    covered.sort_unstable_by(|one, other| one.start.cmp(&other.start));

    let mut gaps = Vec::new();
    let mut start: &[u8] = &[];
    for range in covered {
        if start < range.start.as_slice() {
            gaps.push(Range { start: start.to_vec(), end: Some(range.start.clone()) });
        }
        let Some(end) = &range.end else { return gaps };
        start = start.max(end.as_slice());
    }
    gaps.push(Range { start: start.to_vec(), end: None });
    gaps
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Keys are single bytes from 1 to 11. An end of 12 stands for none.
    fn range((start, end): (u8, u8)) -> Range {
        Range { start: vec![start], end: (end < 12).then(|| vec![end]) }
    }

    fn bounds() -> impl Strategy<Value = (u8, u8)> {
        (1..12u8).prop_flat_map(|start| (Just(start), start + 1..=12))
    }

    proptest! {
        #[test]
        fn ranges_behave_like_sets_of_keys(
            steps in prop::collection::vec((0..2usize, any::<bool>(), bounds()), 0..12),
            asked in bounds(),
        ) {
            let (mut sets, mut keys) = ([Ranges::default(), Ranges::default()], [BTreeSet::new(), BTreeSet::new()]);
            for (which, adds, (start, end)) in steps {
                if adds {
                    sets[which].add(&range((start, end)));
                    keys[which].extend(start..end);
                } else {
                    sets[which].remove(&range((start, end)));
                    keys[which].retain(|key| !(start..end).contains(key));
                }
                for key in 1..12 {
                    prop_assert_eq!(sets[which].around(&[key]).is_some(), keys[which].contains(&key));
                }
                let is_apart = |pair: &[Range]| pair[0].end.as_ref().is_some_and(|end| *end < pair[1].start);
                prop_assert!(sets[which].0.windows(2).all(is_apart) && !sets[which].0.iter().any(Range::is_empty));
            }
            let missing = Ranges(gaps(sets.iter()));
            for key in 0..12 {
                prop_assert_eq!(missing.around(&[key]).is_none(), keys.iter().any(|keys| keys.contains(&key)));
            }
            let expected = (asked.0..asked.1).all(|key| keys.iter().any(|keys| keys.contains(&key)));
            let asked = range(asked);
            prop_assert_eq!(cover(sets.iter(), &asked.start, asked.end.as_deref()), expected);
        }
    }
}
