//! A Bloom filter in memory, whose answer takes one read of memory.

use crate::rocks::gc::samples::scramble;
use crate::rocks::tuning::{
    FILTER_BITS_SET_PER_ENTRY, FILTER_BYTES_MIN, FILTER_ENTRIES_PER_WORD, FILTER_FIRST_BYTES_MAX, FILTER_FIRST_SHARE,
};

#[derive(Debug)]
pub(crate) struct Bloom {
    words: Vec<u64>,
    entries: usize,
}

/// The bits of an entry, which all lie in one word of each filter.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bits {
    hash: u64,
    mask: u64,
}

impl Bits {
    pub(crate) fn of_hash(hash: u64) -> Self {
        let more = scramble(hash);
        Self {
            hash,
            mask: (1..=FILTER_BITS_SET_PER_ENTRY).fold(0, |mask, bit| mask | 1 << (more.rotate_left(6 * bit) & 63)),
        }
    }

    /// The place of the entry in a table of `len` places.
    pub(crate) fn index_among(self, len: usize) -> usize {
        ((u128::from(self.hash) * len as u128) >> 64) as usize
    }

    /// Differs for most entries with the same place.
    pub(crate) fn tag(self) -> u32 {
        self.hash as u32
    }
}

impl Bloom {
    /// The size of the filter that follows full ones of `bytes` in all, if all may have `bytes_max`. Filters grow, so that
    /// few entries need little memory. But a small full filter makes as many mistakes as a large one, so there should be
    /// few.
    pub(crate) fn bytes_after(bytes: usize, bytes_max: usize) -> usize {
        (2 * bytes).max((bytes_max / FILTER_FIRST_SHARE).clamp(FILTER_BYTES_MIN, FILTER_FIRST_BYTES_MAX))
    }

    /// Has at least one word.
    pub(crate) fn new(bytes: usize) -> Self {
        Self { words: vec![0; (bytes / size_of::<u64>()).max(1)], entries: 0 }
    }

    pub(crate) fn may_contain(&self, bits: Bits) -> bool {
        self.words[bits.index_among(self.words.len())] & bits.mask == bits.mask
    }

    pub(crate) fn insert(&mut self, bits: Bits) {
        let index = bits.index_among(self.words.len());
        self.words[index] |= bits.mask;
        self.entries += 1;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.entries >= self.words.len() * FILTER_ENTRIES_PER_WORD
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&self.words[..])
    }
}
