//! Decides whether a read is first attempted in RocksDB's block cache.
//!
//! A hit spares the read a thread. But a miss has searched all files in vain, and the thread searches them again. So while most
//! attempts miss, only a sample is made, which shows when they would hit again.

use std::sync::atomic::{AtomicU8, Ordering};

use crate::rocks::tuning::{MISS_LEAD_MAX, READS_PER_SAMPLE};

#[derive(Debug, Default)]
pub(crate) struct Attempts {
    /// By how many the misses are ahead of the hits.
    miss_lead: AtomicU8,
    sample: Sample,
}

impl Attempts {
    pub(crate) fn is_worthwhile(&self) -> bool {
        self.miss_lead.load(Ordering::Relaxed) <= MISS_LEAD_MAX / 2 || self.sample.takes_next()
    }

    /// A concurrent attempt may get lost, which does no harm.
    pub(crate) fn note(&self, is_hit: bool) {
        let before = self.miss_lead.load(Ordering::Relaxed);
        let lead = if is_hit { before.saturating_sub(1) } else { (before + 1).min(MISS_LEAD_MAX) };
        if lead != before {
            self.miss_lead.store(lead, Ordering::Relaxed);
        }
    }
}

/// Takes one in [`READS_PER_SAMPLE`] reads.
#[derive(Debug, Default)]
pub(crate) struct Sample(AtomicU8);

impl Sample {
    pub(crate) fn takes_next(&self) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed) % READS_PER_SAMPLE == READS_PER_SAMPLE - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 1,600 reads are attempted.
    fn attempted(attempts: &Attempts, hit_percent: u8) -> usize {
        let mut random = fastrand::Rng::with_seed(1);
        (0..1_600)
            .filter(|_| attempts.is_worthwhile())
            .inspect(|_| attempts.note(random.u8(..100) < hit_percent))
            .count()
    }

    #[test]
    fn attempts_end_while_most_miss_and_return_when_most_would_hit() {
        let attempts = Attempts::default();
        assert_eq!(attempted(&attempts, 70), 1_600);
        assert!(attempted(&attempts, 20) < 160);
        assert_eq!(attempted(&attempts, 0), 100);
        assert!(attempted(&attempts, 100) > 1_300);
        assert_eq!(attempted(&attempts, 70), 1_600);
    }
}
