//! A random sample of the entries that the horizon has not passed yet.
//!
//! Garbage arises when the horizon passes an entry: the older version of its key, a deletion itself, or a request id.
//! The sample therefore tells where garbage arises and how much, without a read of the whole store. It contains every
//! entry until it is full, and then every second one, every fourth one, and so on.

use understudy_types::Lsn;
use understudy_wal::GcHorizon;

use crate::key;
use crate::rocks::TAG_DELETION;
use crate::rocks::tuning::SAMPLE_POOL_BYTES_MAX;

/// The memory that a sample needs in addition to its key.
const SAMPLE_OVERHEAD_BYTES: usize = 64;

/// Each kind is sampled separately, so that many puts do not crowd out a few deletions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Put,
    Deletion,
    Request,
}

impl Kind {
    pub(crate) fn of_version(stored: &[u8]) -> Self {
        if stored.first() == Some(&TAG_DELETION) { Self::Deletion } else { Self::Put }
    }

    pub(crate) fn is_passed(self, lsn: Lsn, horizon: GcHorizon) -> bool {
        match self {
            Self::Put | Self::Deletion => lsn <= horizon.versions_below,
            Self::Request => lsn < horizon.requests_below,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Sample {
    /// The key with its version.
    pub encoded: Vec<u8>,
    /// The sample stands for `2^level` entries.
    level: u32,
    /// The highest level at which the entry is in the sample. Each level has half the chance of the one before.
    level_max: u32,
}

impl Sample {
    /// The number of entries that the sample stands for.
    pub(crate) fn weight(&self) -> u64 {
        1 << self.level
    }

    fn bytes(&self) -> usize {
        self.encoded.len() + SAMPLE_OVERHEAD_BYTES
    }
}

#[derive(Debug, Default)]
pub(crate) struct Samples([Pool; 3]);

#[derive(Debug, Default)]
struct Pool {
    samples: Vec<Sample>,
    bytes: usize,
    /// One in `2^level` new entries is taken.
    level: u32,
    offered: u64,
}

impl Samples {
    pub(crate) fn offer(&mut self, kind: Kind, encoded: &[u8]) {
        let pool = &mut self.0[kind as usize];
        pool.offered += 1;
        // No pattern of writes may be in step with the sample.
        let level_max = scramble(pool.offered).leading_zeros();
        if level_max < pool.level {
            return;
        }
        let sample = Sample { encoded: encoded.to_vec(), level: pool.level, level_max };
        pool.bytes += sample.bytes();
        pool.samples.push(sample);
        while pool.bytes > SAMPLE_POOL_BYTES_MAX {
            pool.level += 1;
            pool.samples.retain_mut(|sample| {
                sample.level = sample.level.max(pool.level);
                sample.level <= sample.level_max
            });
            pool.bytes = pool.samples.iter().map(Sample::bytes).sum();
        }
    }

    /// Removes and returns the samples that `horizon` has passed.
    pub(crate) fn take_passed(&mut self, kind: Kind, horizon: GcHorizon) -> Vec<Sample> {
        let pool = &mut self.0[kind as usize];
        let is_passed = |sample: &mut Sample| {
            key::split_version(&sample.encoded).is_none_or(|(_, lsn)| kind.is_passed(lsn, horizon))
        };
        let passed = pool.samples.extract_if(.., is_passed).collect();
        pool.bytes = pool.samples.iter().map(Sample::bytes).sum();
        if pool.bytes < SAMPLE_POOL_BYTES_MAX / 4 {
            pool.level = 0;
        }
        passed
    }
}

/// Maps numbers one to one to numbers whose upper bits look random.
pub(crate) fn scramble(number: u64) -> u64 {
    const ODD: u64 = 0x9E37_79B9_7F4A_7C15;
    let mixed = (number ^ (number >> 32)).wrapping_mul(ODD);
    (mixed ^ (mixed >> 32)).wrapping_mul(ODD)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn below(lsn: u64) -> GcHorizon {
        GcHorizon { versions_below: Lsn::new(lsn), requests_below: Lsn::new(lsn) }
    }

    #[test]
    fn a_bounded_sample_stands_for_all_entries() {
        let mut samples = Samples::default();
        for lsn in 1..=200_000 {
            samples.offer(Kind::Put, &key::encode(b"key", Lsn::new(lsn)));
        }
        samples.offer(Kind::Deletion, &key::encode(b"key", Lsn::new(7)));
        assert!(samples.0.iter().all(|pool| pool.bytes <= SAMPLE_POOL_BYTES_MAX));
        let mut count = |kind, lsn| samples.take_passed(kind, below(lsn)).iter().map(Sample::weight).sum::<u64>();
        assert_eq!([6, 7, 8].map(|lsn| count(Kind::Deletion, lsn)), [0, 1, 0]);
        for lsn in [100_000, 200_000] {
            let estimate = count(Kind::Put, lsn);
            assert!((90_000..110_000).contains(&estimate), "{estimate}");
        }
        samples.offer(Kind::Put, &key::encode(b"key", Lsn::new(200_001)));
        assert_eq!(samples.take_passed(Kind::Put, below(200_001)).len(), 1, "an empty sample takes every entry");
    }
}
