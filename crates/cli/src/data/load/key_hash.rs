//! Stands for a key in the sets that count duplicates and keep their order, so that each key is hashed only once.

use std::collections::HashSet;
use std::hash::{BuildHasher, BuildHasherDefault, Hasher, RandomState};
use std::sync::LazyLock;

/// A keyed 128-bit hash. With 2^22 keys, the probability of a collision is below 2^-84.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct KeyHash(u64, u64);

impl KeyHash {
    pub fn of(key: &[u8]) -> Self {
        static STATES: LazyLock<[RandomState; 2]> = LazyLock::new(Default::default);
        let [first, second] = &*STATES;
        Self(first.hash_one(key), second.hash_one(key))
    }
}

pub type KeySet = HashSet<KeyHash, BuildHasherDefault<IdentityHasher>>;

/// Uses a half of a [`KeyHash`] as it is.
#[derive(Default)]
pub struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("a key hash consists of numbers");
    }

    fn write_u64(&mut self, half: u64) {
        self.0 = half;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
