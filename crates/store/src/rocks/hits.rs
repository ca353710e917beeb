//! Decides whether a read should try the caches first.
//!
//! That attempt asks every unmerged file for the key, and after a miss another thread does so again. Where most reads miss, the
//! attempts cost more than the few hits save.

use std::sync::atomic::{AtomicU32, Ordering};

/// A hit makes up for this many misses, so reads go on trying while one in three hits.
const HIT_WORTH: u32 = 2;
/// The surplus of misses from which only samples try.
const SURPLUS_SAMPLED: u32 = 32;
const SURPLUS_MAX: u32 = 2 * SURPLUS_SAMPLED;
/// One in this many reads is a sample.
const READS_PER_SAMPLE: u32 = 16;

/// The counts are estimates: concurrent reads may overwrite each other's.
#[derive(Debug, Default)]
pub(super) struct Hits {
    surplus: AtomicU32,
    reads: AtomicU32,
}

impl Hits {
    pub(super) fn is_worth_trying(&self) -> bool {
        self.surplus.load(Ordering::Relaxed) < SURPLUS_SAMPLED
            || self.reads.fetch_add(1, Ordering::Relaxed).is_multiple_of(READS_PER_SAMPLE)
    }

    pub(super) fn count(&self, is_hit: bool) {
        let before = self.surplus.load(Ordering::Relaxed);
        let after = if is_hit { before.saturating_sub(HIT_WORTH) } else { SURPLUS_MAX.min(before + 1) };
        // While all reads hit, the processors need not pass this memory around.
        if after != before {
            self.surplus.store(after, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 1,600 reads try the caches, if one in `one_in` of those hits.
    fn tried(hits: &Hits, one_in: u32) -> u32 {
        let mut tried = 0;
        for _ in (0..1_600).filter(|_| hits.is_worth_trying()) {
            tried += 1;
            hits.count(tried % one_in == 0);
        }
        tried
    }

    #[test]
    fn few_reads_try_while_most_miss_and_all_when_the_caches_are_warm_again() {
        let hits = Hits::default();
        assert_eq!([1, 2, 3].map(|one_in| tried(&hits, one_in)), [1_600; 3]);
        assert!(tried(&hits, 10) < 160);
        assert_eq!(tried(&hits, 10), 100);
        assert!(tried(&hits, 1) > 1_300);
        assert_eq!(tried(&hits, 1), 1_600);
    }
}
