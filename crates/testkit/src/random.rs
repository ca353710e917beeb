//! Random numbers that a seed determines.
//!
//! A seed repeats a run only with the same code and the same version of `fastrand`. A regression test therefore spells
//! out its steps instead of naming a seed.

use fastrand::Rng;

/// Unlike [`Rng`], this cannot be created without a seed.
#[derive(Debug)]
pub struct Random(Rng);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(Rng::with_seed(seed))
    }

    /// The seed of a generator that continues from here.
    pub fn state(&self) -> u64 {
        self.0.get_seed()
    }

    pub fn below(&mut self, end: usize) -> usize {
        self.0.usize(..end)
    }

    pub fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())].clone()
    }
}

/// Bytes that do not compress.
pub fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    Rng::with_seed(seed).fill(&mut bytes);
    bytes
}
