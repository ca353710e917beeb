//! The keys and values that every system gets.
//!
//! Keys are numbered in their order, so that loading them is quick. Values do not compress, and cost the clients nothing,
//! because they are slices of one block of noise.

use std::fmt;
use std::sync::LazyLock;

use bytes::Bytes;

pub const VALUE_BYTES_MAX: usize = 1_000_000;
/// YCSB's constant for the popularity of keys.
const SKEW: f64 = 0.99;

static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut noise = vec![0; 16 * VALUE_BYTES_MAX];
    fastrand::Rng::new().fill(&mut noise);
    noise
});

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dataset {
    pub keys: u64,
    pub value_bytes: usize,
    /// How often each key is written again before the first measurement.
    pub overwrites: u32,
    /// The memory of each server, which decides whether the data is cached; `None` for the default.
    pub memory_mib: Option<u64>,
}

impl Dataset {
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

pub fn key_in(prefix: &str, number: u64) -> Bytes {
    format!("{prefix}/{number:020}").into()
}

pub fn value(bytes: usize) -> Bytes {
    let start = fastrand::usize(..NOISE.len() - bytes);
    Bytes::from_static(&NOISE[start..start + bytes])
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
