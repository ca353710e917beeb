//! The keys and values that every compared system gets.
//!
//! Keys are numbered in their order, so that loading them is quick. The measurements pick them at random. Values do not
//! compress, and cost the load generator nothing, because they are slices of one block of noise.

use std::sync::LazyLock;

use bytes::Bytes;

use crate::scratch::scramble;

/// Every key is in the range from `START` to `END`.
pub const START: &str = "key/";
pub const END: &str = "key0";
pub const VALUE_BYTES_MAX: usize = 1_000_000;

const NOISE_BYTES: usize = 16 << 20;
static NOISE: LazyLock<Vec<u8>> =
    LazyLock::new(|| (1..).map(scramble).flat_map(u64::to_le_bytes).take(NOISE_BYTES + VALUE_BYTES_MAX).collect());

#[derive(Debug, Clone, Copy)]
pub struct Dataset {
    pub keys: u64,
    /// At most [`VALUE_BYTES_MAX`].
    pub value_bytes: usize,
}

impl Dataset {
    pub fn random_key(self, seed: u64) -> Bytes {
        key(scramble(!seed) % self.keys)
    }

    pub fn value(self, seed: u64) -> Bytes {
        let start = (scramble(seed) % NOISE_BYTES as u64) as usize;
        Bytes::from_static(&NOISE[start..start + self.value_bytes])
    }
}

pub fn key(number: u64) -> Bytes {
    format!("{START}{number:016}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_in_the_order_of_their_numbers_and_values_differ() {
        let keys = [START.into(), key(0), key(9), key(10), key(20_000_000), END.into()];
        assert!(keys.is_sorted());
        let dataset = Dataset { keys: 10, value_bytes: VALUE_BYTES_MAX };
        assert!((0..100).all(|seed| dataset.random_key(seed) < key(10)));
        assert!(dataset.value(1).len() == VALUE_BYTES_MAX && dataset.value(1) != dataset.value(2));
    }
}
