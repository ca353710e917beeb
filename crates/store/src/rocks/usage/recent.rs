//! A sample of the versions that may still be in memtables.
//!
//! The written bytes are divided into equal intervals, and the version at a random point of each interval is taken. The sample
//! therefore has nearly the right total, and contains every value that is larger than an interval.

use std::collections::VecDeque;
use std::sync::Arc;

use understudy_types::Lsn;

use crate::key;
use crate::rocks::encoding::Version;
use crate::rocks::gc::samples::scramble;
use crate::rocks::tuning::{WRITE_SAMPLE_KEY_BYTES, WRITE_SAMPLES_MAX};

#[derive(Debug, Clone)]
pub(super) struct WriteSample {
    pub encoded: Arc<[u8]>,
    /// The number of versions that the sample stands for, and their size.
    pub weight: f64,
    pub bytes: u64,
    lsn: Lsn,
}

#[derive(Debug)]
pub(crate) struct RecentWrites {
    /// The oldest first.
    samples: VecDeque<WriteSample>,
    slots: usize,
    interval_bytes: u64,
    written_bytes: u64,
    /// The value of `written_bytes` at which the next sample is taken.
    next_point: u64,
}

/// A long key takes the memory of several samples, and is taken less often in return.
fn slots_of(encoded_bytes: usize) -> usize {
    1 + encoded_bytes / WRITE_SAMPLE_KEY_BYTES
}

impl RecentWrites {
    pub(crate) fn new(write_buffer_bytes: usize) -> Self {
        let interval_bytes = (write_buffer_bytes / WRITE_SAMPLES_MAX).max(1) as u64;
        Self { samples: VecDeque::new(), slots: 0, interval_bytes, written_bytes: 0, next_point: interval_bytes / 2 }
    }

    pub(crate) fn offer<'a>(&mut self, versions: impl Iterator<Item = Version<'a>>) {
        for version in versions {
            let encoded_bytes = version.prefix.len() + key::VERSION_BYTES;
            let bytes = encoded_bytes + version.stored.len();
            let weight = self.weigh((bytes / slots_of(encoded_bytes)) as u64);
            if weight > 0.0 {
                let encoded = key::with_version(version.prefix.to_vec(), version.lsn).into();
                self.push(WriteSample { encoded, weight, bytes: (bytes as f64 * weight) as u64, lsn: version.lsn });
            }
        }
    }

    /// Zero if the version is not taken.
    fn weigh(&mut self, bytes: u64) -> f64 {
        if bytes >= self.interval_bytes {
            return 1.0;
        }

        self.written_bytes += bytes;
        let mut weight = 0.0;
        while self.next_point < self.written_bytes {
            weight += self.interval_bytes as f64 / bytes as f64;
            let interval = self.next_point / self.interval_bytes + 1;
            self.next_point = interval * self.interval_bytes + (scramble(interval) >> 32) % self.interval_bytes;
        }
        weight
    }

    fn push(&mut self, sample: WriteSample) {
        self.slots += slots_of(sample.encoded.len());
        self.samples.push_back(sample);
        while self.slots > WRITE_SAMPLES_MAX
            && let Some(oldest) = self.samples.pop_front()
        {
            self.slots -= slots_of(oldest.encoded.len());
        }
    }

    pub(super) fn after(&self, lsn: Lsn) -> Vec<WriteSample> {
        self.samples.iter().filter(|sample| sample.lsn > lsn).cloned().collect()
    }
}
