//! Sums up keys and bytes by the parts of their names, in memory that does not grow with the number of names.

use std::ops::AddAssign;

use bytes::Bytes;

const LARGEST_VALUES_MAX: usize = 10;

/// How the keys with a prefix are divided into parts. A part is a folder, or a key that lies in none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grouping {
    pub prefix: Bytes,
    pub separator: u8,
    /// The levels of folders below the prefix that the name of a part includes.
    pub depth: usize,
    /// Smaller parts are not named.
    pub parts_max: usize,
}

impl Grouping {
    pub fn new(prefix: Bytes) -> Self {
        Self { prefix, separator: b'/', depth: 1, parts_max: 20 }
    }

    /// Ends with the separator. One that directly follows the prefix ends no folder, so that `/registry/pods` lies in `/registry/`.
    pub fn folder_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let mut separators = (self.prefix.len() + 1..key.len()).filter(|at| key[*at] == self.separator);
        separators.nth(self.depth.saturating_sub(1)).map(|at| &key[..=at])
    }

    /// The keys of one part are adjacent.
    pub(crate) fn part_of<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        self.folder_of(key).unwrap_or(key)
    }
}

/// How much work an estimate is worth.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    Total,
    Parts,
}

/// Bytes are those of keys and values, before compression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Amount {
    pub keys: u64,
    pub bytes: u64,
    /// Older versions and deletions that are still stored, also below the horizon.
    pub history_bytes: u64,
    pub is_estimate: bool,
}

impl Amount {
    pub(crate) fn of_version(bytes: usize, is_live: bool) -> Self {
        if is_live {
            Self { keys: 1, bytes: bytes as u64, ..Self::default() }
        } else {
            Self { history_bytes: bytes as u64, ..Self::default() }
        }
    }

    pub fn stored_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.history_bytes)
    }

    pub(crate) fn scaled(self, factor: f64) -> Self {
        let scale = |number: u64| (number as f64 * factor).round() as u64;
        Self {
            keys: scale(self.keys),
            bytes: scale(self.bytes),
            history_bytes: scale(self.history_bytes),
            is_estimate: true,
        }
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.history_bytes = self.history_bytes.saturating_add(other.history_bytes);
        self.is_estimate = self.is_estimate || other.is_estimate;
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyUsage {
    pub total: Amount,
    /// By their stored bytes, the largest first.
    pub parts: Vec<(Bytes, Amount)>,
    /// What is in none of `parts`.
    pub other: Amount,
    /// Keys with the sizes of their values, the largest first. An estimate has only those that it has read.
    pub largest_values: Vec<(Bytes, u64)>,
}

/// Builds a [`KeyUsage`]. All that belongs to one part must be added in a row.
#[derive(Debug)]
pub struct UsageCounter {
    grouping: Grouping,
    usage: KeyUsage,
    part_name: Vec<u8>,
    part: Amount,
    /// Where an exact count continues.
    pub(crate) resume: Option<Bookmark>,
}

/// A place among the stored versions.
#[derive(Debug, Default)]
pub(crate) struct Bookmark {
    /// The encoded key of the first version that was not read.
    pub next: Vec<u8>,
    /// The encoded prefix of the last key whose current version was read.
    pub settled: Vec<u8>,
}

impl UsageCounter {
    pub fn new(grouping: Grouping) -> Self {
        Self { grouping, usage: KeyUsage::default(), part_name: Vec::new(), part: Amount::default(), resume: None }
    }

    pub fn grouping(&self) -> &Grouping {
        &self.grouping
    }

    /// What was added so far.
    pub fn total(&self) -> Amount {
        self.usage.total
    }

    pub fn finish(mut self) -> KeyUsage {
        self.close_part();
        self.usage
    }

    pub(crate) fn add_version(&mut self, key: &[u8], value_bytes: usize, is_live: bool) {
        let part = self.grouping.part_of(key);
        self.add(Some(part), Amount::of_version(key.len() + value_bytes, is_live));
        if is_live {
            self.note_value(key, value_bytes as u64);
        }
    }

    /// `part` is `None` for an amount that may belong to several parts.
    pub(crate) fn add(&mut self, part: Option<&[u8]>, amount: Amount) {
        self.usage.total += amount;
        let Some(name) = part else {
            self.usage.other += amount;
            return;
        };

        if name != self.part_name {
            self.close_part();
            name.clone_into(&mut self.part_name);
        }
        self.part += amount;
    }

    pub(crate) fn note_value(&mut self, key: &[u8], bytes: u64) {
        let largest = &mut self.usage.largest_values;
        let rank = largest.partition_point(|(_, other)| *other >= bytes);
        if rank < LARGEST_VALUES_MAX {
            largest.insert(rank, (Bytes::copy_from_slice(key), bytes));
            largest.truncate(LARGEST_VALUES_MAX);
        }
    }

    fn close_part(&mut self) {
        let amount = std::mem::take(&mut self.part);
        let KeyUsage { parts, other, .. } = &mut self.usage;
        let rank = parts.partition_point(|(_, other)| other.stored_bytes() >= amount.stored_bytes());
        if rank >= self.grouping.parts_max || amount.stored_bytes() == 0 {
            *other += amount;
            return;
        }

        parts.insert(rank, (Bytes::copy_from_slice(&self.part_name), amount));
        if parts.len() > self.grouping.parts_max
            && let Some((_, smallest)) = parts.pop()
        {
            *other += smallest;
        }
    }
}
