//! The core workloads A, B, C and E of the Yahoo! Cloud Serving Benchmark, with one value for each record.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, ensure};

use crate::connection::Connection;
use crate::dataset::{Dataset, key};
use crate::meter::{Lane, Measurement, Meter};
use crate::scratch::scramble;

/// YCSB's constant for the popularity of keys.
const SKEW: f64 = 0.99;
const SCAN_KEYS_MAX: u64 = 100;

#[derive(Debug, Clone, Copy)]
pub struct Workload {
    pub name: &'static str,
    write_percent: u64,
    /// Reads are scans of 1 to 100 keys, and writes add new keys.
    is_scanning: bool,
}

pub const WORKLOADS: [Workload; 4] = [
    Workload { name: "A: 50 % reads, 50 % updates", write_percent: 50, is_scanning: false },
    Workload { name: "B: 95 % reads, 5 % updates", write_percent: 5, is_scanning: false },
    Workload { name: "C: reads", write_percent: 0, is_scanning: false },
    Workload { name: "E: 95 % scans, 5 % inserts", write_percent: 5, is_scanning: true },
];

impl Workload {
    pub async fn measure(
        self,
        meter: Meter<'_>,
        connections: &Arc<[Connection]>,
        dataset: Dataset,
    ) -> Result<Measurement> {
        let next_new = Arc::new(AtomicU64::new(dataset.keys));
        let call = move |lane: Lane, call: u64| {
            let [kind, popularity, length] = [1, 2, 3].map(|index| scramble(scramble(call).wrapping_add(index)));
            let is_write = kind % 100 < self.write_percent;
            let key = key(if is_write && self.is_scanning {
                next_new.fetch_add(1, Ordering::Relaxed)
            } else {
                // The popular keys are spread over all keys.
                scramble(zipfian_rank(popularity, dataset.keys)) % dataset.keys
            });
            async move {
                if is_write {
                    lane.connection().put(key, dataset.value(call)).await
                } else if self.is_scanning {
                    let found = lane.connection().scan(key, (length % SCAN_KEYS_MAX + 1) as u16).await?;
                    ensure!(found > 0, "a written key is missing");
                    Ok(())
                } else {
                    lane.connection().get_existing(key).await
                }
            }
        };
        meter.on(connections, call).await
    }
}

/// Turns a uniform random number into a rank from 1 to `ranks`, whose probability is proportional to `1 / rank^SKEW`. It
/// inverts the integral of that function, which is within a tenth of the sum for the first rank and closer for the others.
fn zipfian_rank(random: u64, ranks: u64) -> u64 {
    let integral = |rank: f64| rank.powf(1.0 - SKEW);
    let (low, high) = (integral(0.5), integral(ranks as f64 + 0.5));
    let rank = (low + (high - low) * (random as f64 / u64::MAX as f64)).powf(1.0 / (1.0 - SKEW));
    (rank.round() as u64).clamp(1, ranks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_are_as_frequent_as_zipfs_law_says() {
        let (ranks, draws) = (1_000, 100_000);
        assert_eq!([zipfian_rank(0, ranks), zipfian_rank(u64::MAX, ranks)], [1, ranks]);
        let weight = |to: u64| (1..=to).map(|rank| (rank as f64).powf(-SKEW)).sum::<f64>();
        for top in [1, 10, 100] {
            let share = (0..draws).filter(|draw| zipfian_rank(scramble(*draw), ranks) <= top).count() as f64;
            let ratio = share / draws as f64 / (weight(top) / weight(ranks));
            assert!((0.95..1.12).contains(&ratio), "the top {top}: {ratio}");
        }
    }
}
