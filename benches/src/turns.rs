//! Rates that are compared take turns in short measurements, because the speed of a machine changes.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Serialize;

use crate::figures::{Figures, median};

/// Two rates; medians of all turns.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Comparison {
    pub reference_per_second: f64,
    pub per_second: f64,
    /// The median of the ratios of each turn.
    pub ratio: f64,
    pub ratio_min: f64,
    pub ratio_max: f64,
}

/// How long and how often the sides of a comparison are measured.
#[derive(Debug, Clone, Copy)]
pub struct Turns {
    pub count: usize,
    pub window: Duration,
}

impl Turns {
    /// Returns the figures of each side by turn. Each turn begins with another side.
    pub async fn take<const SIDES: usize>(
        self,
        measure: impl AsyncFn(usize) -> Result<Figures>,
    ) -> Result<[Vec<Figures>; SIDES]> {
        let mut sides = [const { Vec::new() }; SIDES];
        for side in (0..self.count).flat_map(|turn| (0..SIDES).map(move |place| (turn + place) % SIDES)) {
            let figures = measure(side).await?;
            ensure!(figures.failed == 0, "{} calls failed", figures.failed);
            sides[side].push(figures);
        }
        Ok(sides)
    }
}

impl Comparison {
    pub fn new(reference: &[Figures], measured: &[Figures]) -> Self {
        let ratios = || measured.iter().zip(reference).map(|(one, reference)| one.per_second / reference.per_second);
        Self {
            reference_per_second: median_rate(reference),
            per_second: median_rate(measured),
            ratio: median(ratios().collect()),
            ratio_min: ratios().fold(f64::INFINITY, f64::min),
            ratio_max: ratios().fold(0.0, f64::max),
        }
    }
}

pub fn median_rate(turns: &[Figures]) -> f64 {
    median(turns.iter().map(|turn| turn.per_second).collect())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn the_sides_take_turns_and_are_compared_within_each_turn() {
        let rates = RefCell::new(vec![(0, 100.0), (1, 90.0), (1, 10.0), (0, 20.0), (0, 50.0), (1, 40.0)].into_iter());
        let measure = async |side| {
            let (expected, per_second) = rates.borrow_mut().next().expect("six measurements");
            assert_eq!(side, expected);
            Ok(Figures { count: 1, per_second, p50_us: 0.0, p99_us: 0.0, failed: 0 })
        };
        let [first, second] = Turns { count: 3, window: Duration::ZERO }.take(measure).await.expect("measured");
        let Comparison { reference_per_second, per_second, ratio, ratio_min, ratio_max } =
            Comparison::new(&first, &second);
        assert_eq!([reference_per_second, per_second, ratio, ratio_min, ratio_max], [50.0, 40.0, 0.8, 0.5, 0.9]);
    }
}
