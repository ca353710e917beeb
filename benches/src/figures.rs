//! Computes rates and percentiles of measured durations.
//!
//! Percentiles use the nearest-rank method: the result is always a measured value, never an interpolated one.

use std::time::Duration;

use serde::Serialize;

/// The summary of one measurement.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Figures {
    /// The number of successful calls.
    pub count: usize,
    /// Successful calls per second.
    pub per_second: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    /// The number of failed calls, which the other fields do not include.
    pub failed: u64,
}

impl Figures {
    /// Summarizes the durations of the calls that completed within `window`. Everything is zero if there are none.
    pub fn new(mut durations: Vec<Duration>, window: Duration, failed: u64) -> Figures {
        durations.sort_unstable();
        let at = |percent| percentile(&durations, percent).map_or(0.0, |duration| duration.as_secs_f64() * 1e6);
        let per_second = durations.len() as f64 / window.as_secs_f64();
        Figures { count: durations.len(), per_second, p50_us: at(50), p99_us: at(99), failed }
    }

    /// Summarizes work that has no single calls, and thus no percentiles.
    pub fn of_total(count: usize, took: Duration) -> Figures {
        Figures { count, per_second: count as f64 / took.as_secs_f64(), p50_us: 0.0, p99_us: 0.0, failed: 0 }
    }
}

/// Returns the smallest value that is greater than or equal to `percent` (1 to 100) percent of the sorted values;
/// `None` if there are no values.
pub fn percentile<T: Copy>(sorted: &[T], percent: usize) -> Option<T> {
    assert!((1..=100).contains(&percent), "{percent} is not between 1 and 100");
    let rank = (sorted.len() * percent).div_ceil(100);
    sorted.get(rank.checked_sub(1)?).copied()
}

/// `values` must not be empty.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let hundred: Vec<u32> = (1..=100).collect();
        assert_eq!(percentile(&hundred, 50), Some(50));
        assert_eq!(percentile(&hundred, 99), Some(99));
        assert_eq!(percentile(&hundred, 100), Some(100));
        assert_eq!(percentile(&hundred, 1), Some(1));
        assert_eq!(percentile(&[7, 8, 9], 50), Some(8));
        assert_eq!(percentile(&[7, 8], 50), Some(7));
        assert_eq!(percentile(&[7], 99), Some(7));
        assert_eq!(percentile::<u32>(&[], 50), None);
    }

    #[test]
    fn the_order_of_the_durations_does_not_matter() {
        let durations = [5, 1, 3, 2, 4].map(Duration::from_micros).to_vec();
        let figures = Figures::new(durations, Duration::from_millis(500), 2);
        assert_eq!(figures, Figures { count: 5, per_second: 10.0, p50_us: 3.0, p99_us: 5.0, failed: 2 });
        assert_eq!(Figures::new(Vec::new(), Duration::from_secs(1), 0).p50_us, 0.0);
    }
}
