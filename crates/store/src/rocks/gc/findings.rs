//! Amounts of garbage by the key at which they were found, in bounded memory.

use std::collections::BTreeMap;

use crate::rocks::gc::parts::Part;
use crate::rocks::tuning::FINDINGS_BYTES_MAX;

/// The memory that a finding needs in addition to its key.
const FINDING_OVERHEAD_BYTES: usize = 80;

#[derive(Debug, Default)]
pub(crate) struct Findings {
    amounts: BTreeMap<Vec<u8>, u64>,
    memory_bytes: usize,
}

impl Findings {
    pub(crate) fn add(&mut self, key: Vec<u8>, amount: u64) {
        self.insert(key, amount);
        while self.memory_bytes > FINDINGS_BYTES_MAX {
            // Neighbours are usually in the same part. The larger amount keeps its place.
            let mut all = std::mem::take(self).amounts.into_iter();
            while let Some((key, amount)) = all.next() {
                let (next_key, next_amount) = all.next().unwrap_or_default();
                self.insert(if next_amount > amount { next_key } else { key }, amount + next_amount);
            }
        }
    }

    pub(crate) fn add_all(&mut self, other: Self) {
        for (key, amount) in other.amounts {
            self.add(key, amount);
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.amounts.values().sum()
    }

    pub(crate) fn total_in(&self, part: &Part) -> u64 {
        self.within(part).map(|(_, amount)| amount).sum()
    }

    pub(crate) fn forget(&mut self, part: &Part) {
        let keys: Vec<Vec<u8>> = self.within(part).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.amounts.remove(&key);
            self.memory_bytes -= key.len() + FINDING_OVERHEAD_BYTES;
        }
    }

    fn within(&self, part: &Part) -> impl Iterator<Item = (&Vec<u8>, &u64)> {
        let from_start = self.amounts.range(part.start.clone()..);
        from_start.take_while(move |(key, _)| part.end.as_ref().is_none_or(|end| *key < end))
    }

    fn insert(&mut self, key: Vec<u8>, amount: u64) {
        if let Some(known) = self.amounts.get_mut(&key) {
            *known += amount;
        } else if amount > 0 {
            self.memory_bytes += key.len() + FINDING_OVERHEAD_BYTES;
            self.amounts.insert(key, amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_are_bounded_and_keep_their_sum() {
        let mut findings = Findings::default();
        (0..1_000_u32).for_each(|number| findings.add(number.to_be_bytes().repeat(4_096), 3));
        assert!(findings.amounts.len() * (16 << 10) <= FINDINGS_BYTES_MAX, "{}", findings.amounts.len());
        assert_eq!(findings.total(), 3_000);
    }
}
