//! Divides a key range into strata, by splitting the largest one again and again.
//!
//! A split is made at the first byte in which the first and the last key differ. It therefore never separates the versions of a key,
//! and cuts a folder only if the stratum contains nothing else. Large folders and values get strata of their own, however many small
//! names surround them.

use std::ops::Range;

use understudy_types::Lsn;

use super::reader::Reader;
use super::recent::WriteSample;
use crate::rocks::tuning::{USAGE_EDGE_BYTES, USAGE_SPLITS_BY_SIZE_SHARE};
use crate::rocks::{RocksStore, options};
use crate::usage::Grouping;
use crate::{Order, StoreError, key};

/// Tells the size of a range of encoded keys without reading it.
pub(super) struct Scale<'a> {
    store: &'a RocksStore,
    /// In the order of their keys.
    samples: Vec<WriteSample>,
}

impl<'a> Scale<'a> {
    pub(super) fn new(store: &'a RocksStore, flushed: Lsn) -> Self {
        let mut samples = store.recent_writes.lock().after(flushed);
        samples.sort_unstable_by(|one, other| one.encoded.cmp(&other.encoded));
        Self { store, samples }
    }

    pub(super) fn bytes(&self, range: &Range<Vec<u8>>) -> u64 {
        let range = &range.start[..]..&range.end[..];
        let [in_files] = self.file_bytes([range.clone()]);
        in_files + self.samples(range).iter().map(|sample| sample.bytes).sum::<u64>()
    }

    /// Compressed, and in whole blocks. All ranges are measured on the same files.
    /// Bounds should be stored keys: one between two blocks may count to either, and a block can be a whole large value.
    pub(super) fn file_bytes<const N: usize>(&self, ranges: [Range<&[u8]>; N]) -> [u64; N] {
        let ranges = ranges.map(|range| rocksdb::Range::new(range.start, range.end));
        let sizes = self.store.db.get_approximate_sizes_cf(&self.store.family(options::DATA), &ranges);
        sizes.try_into().expect("RocksDB returns a size for each range")
    }

    pub(super) fn samples(&self, range: Range<&[u8]>) -> &[WriteSample] {
        let index = |bound: &[u8]| self.samples.partition_point(|sample| *sample.encoded < *bound);
        self.samples.get(index(range.start)..index(range.end)).unwrap_or_default()
    }
}

pub(super) struct Stratum {
    pub range: Range<Vec<u8>>,
    /// Set if all keys belong to this part.
    pub part: Option<Vec<u8>>,
    /// See [`Reader::edge`].
    first: Option<Vec<u8>>,
    last: Option<Vec<u8>>,
    /// `None` if the stratum cannot be split.
    middle: Option<Vec<u8>>,
    bytes: u64,
}

/// Returns the strata in the order of their keys.
pub(super) fn divide(
    reader: &mut Reader<'_>,
    scale: &Scale<'_>,
    grouping: &Grouping,
    range: Range<Vec<u8>>,
    strata_max: usize,
) -> Result<Vec<Stratum>, StoreError> {
    let part_of = |edge: Option<&[u8]>| Some(grouping.part_of(&key::decode_prefix(edge?)?).to_vec());
    let stratum = |range: Range<Vec<u8>>, first: Option<Vec<u8>>, last: Option<Vec<u8>>, known: Option<Vec<u8>>| {
        let shared = part_of(first.as_deref()).filter(|part| Some(part) == part_of(last.as_deref()).as_ref());
        let middle = middle(&range, first.as_deref(), last.as_deref());
        Stratum { part: known.or(shared), middle, bytes: scale.bytes(&range), range, first, last }
    };

    let first = reader.edge(&range, Order::Ascending)?;
    let last = reader.edge(&range, Order::Descending)?;
    let range = first.clone().unwrap_or(range.start)..range.end;
    let mut strata = vec![stratum(range, first, last, None)];

    while strata.len() < strata_max && reader.landed_bytes < strata_max as u64 * USAGE_EDGE_BYTES {
        // Strata with several parts come first, so that small folders are named, too.
        let prefers_mixed = !strata.len().is_multiple_of(USAGE_SPLITS_BY_SIZE_SHARE);
        let candidates = strata.iter().enumerate().filter(|(_, stratum)| stratum.middle.is_some());
        let chosen = candidates.max_by_key(|(_, stratum)| (prefers_mixed && stratum.part.is_none(), stratum.bytes));
        let Some((index, _)) = chosen else { break };

        let Stratum { range, part, first, last, middle, .. } = strata.remove(index);
        let middle = middle.expect("a candidate has a middle");
        let upper_first = reader.edge(&(middle.clone()..range.end.clone()), Order::Ascending)?;
        let bound = upper_first.clone().unwrap_or(middle);
        let lower = range.start..bound.clone();
        let upper = bound..range.end;
        let lower_last = reader.edge(&lower, Order::Descending)?;
        strata.insert(index, stratum(upper, upper_first, last, part.clone()));
        strata.insert(index, stratum(lower, first, lower_last, part));
    }
    Ok(strata)
}

/// A bound above `first`, and not above `last`. The ends of the range stand in for keys that are unknown.
fn middle(range: &Range<Vec<u8>>, first: Option<&[u8]>, last: Option<&[u8]>) -> Option<Vec<u8>> {
    let (end_byte, end_head) = range.end.split_last()?;
    let below_end = [end_head, &[end_byte.saturating_sub(1), u8::MAX]].concat();
    let first = first.unwrap_or(&range.start);
    let last = last.unwrap_or(&below_end);

    let low = |at: usize| first.get(at).copied().unwrap_or(0);
    let at = (0..last.len()).find(|at| low(*at) != last[*at])?;
    let distance = last[at].checked_sub(low(at))?;
    Some([&last[..at], &[low(at) + distance.div_ceil(2)]].concat())
}
