//! The keys and values that every system gets.

use std::fmt;

use bytes::Bytes;
use understudy_workload::key_in;

/// etcd refuses requests above 1.5 MiB.
pub const VALUE_BYTES_MAX: usize = 1_000_000;
/// YCSB's constant for the popularity of keys.
const SKEW: f64 = 0.99;
/// A prime above any number of keys, so its multiples reach every key once.
const SHUFFLE_STEP: u128 = 11_400_714_819_323_198_549;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dataset {
    pub keys: u64,
    pub value_bytes: usize,
    /// How often each key is written again before the first measurement.
    pub overwrites: u32,
    /// The memory of each server, which decides whether the data is cached; `None` for the default.
    pub memory_mib: Option<u64>,
    /// The keys are loaded in a scattered order, which is slower.
    pub is_shuffled: bool,
    /// Understudy runs with `linearizable_reads = lease`.
    pub has_read_leases: bool,
    /// Rows can make the disk of the servers [cold](crate::cold_disk).
    pub has_cold_disk: bool,
}

impl Dataset {
    pub const fn new(keys: u64, value_bytes: usize) -> Self {
        Self {
            keys,
            value_bytes,
            overwrites: 0,
            memory_mib: None,
            is_shuffled: false,
            has_read_leases: false,
            has_cold_disk: false,
        }
    }

    /// The key at this place in the order of loading.
    pub fn loaded_key(self, index: u64) -> Bytes {
        key(if self.is_shuffled { (u128::from(index) * SHUFFLE_STEP % u128::from(self.keys)) as u64 } else { index })
    }

    pub fn random_key(self) -> Bytes {
        key(fastrand::u64(..self.keys))
    }

    /// Draws the number of a key by Zipf's law. The popular keys are spread over the whole range.
    pub fn popular_number(self) -> u64 {
        fastrand::Rng::with_seed(zipfian_rank(fastrand::f64(), self.keys)).u64(..self.keys)
    }
}

impl fmt::Display for Dataset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} keys with values of {} bytes, overwritten {} times",
            self.keys, self.value_bytes, self.overwrites
        )?;
        match self.memory_mib {
            Some(mib) => write!(f, ", {mib} MiB of memory"),
            None => Ok(()),
        }
    }
}

pub fn key(number: u64) -> Bytes {
    key_in("key", number)
}

/// Turns a uniform number from 0 to 1 into a rank from 1 to `ranks`, whose probability is proportional to `1 / rank^SKEW`. It
/// inverts the integral of that function, which is within a tenth of the sum for the first rank and closer for the others.
fn zipfian_rank(uniform: f64, ranks: u64) -> u64 {
    let integral = |rank: f64| rank.powf(1.0 - SKEW);
    let low = integral(0.5);
    let high = integral(ranks as f64 + 0.5);

    let rank = (low + (high - low) * uniform).powf(1.0 / (1.0 - SKEW));
    (rank.round() as u64).clamp(1, ranks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_in_the_order_of_their_numbers() {
        assert!([0, 9, 10, 20_000_000, u64::MAX].map(key).is_sorted());
    }

    #[test]
    fn a_shuffled_load_writes_every_key_once() {
        for keys in [100, 1_024, 5_000] {
            let dataset = Dataset { is_shuffled: true, ..Dataset::new(keys, 1) };
            let mut loaded: Vec<Bytes> = (0..keys).map(|index| dataset.loaded_key(index)).collect();
            assert!(!loaded.is_sorted());

            loaded.sort();
            assert!(loaded.into_iter().eq((0..keys).map(key)));
        }
    }

    #[test]
    fn ranks_are_as_frequent_as_zipfs_law_says() {
        let drawn: Vec<u64> = (0..10_000).map(|step| zipfian_rank(f64::from(step) / 1e4, 1_000)).collect();
        let weight = |to: u64| (1..=to).map(|rank| (rank as f64).powf(-SKEW)).sum::<f64>();

        for top in [1, 10, 100, 1_000] {
            let share = drawn.iter().filter(|rank| **rank <= top).count() as f64 / 1e4;
            let ratio = share / (weight(top) / weight(1_000));
            assert!((0.95..1.12).contains(&ratio), "the top {top}: {ratio}");
        }
    }
}
