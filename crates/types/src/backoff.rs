//! The pauses between attempts.

use std::time::Duration;

/// Exponential backoff: by default each pause is twice the one before, up to a maximum. It has no jitter, so a
/// simulation repeats it.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    next: Duration,
    max: Duration,
    /// Each pause grows by itself divided by this.
    growth_divisor: u32,
}

impl Backoff {
    pub const fn from_millis(first: u64, max: u64) -> Self {
        Self { next: Duration::from_millis(first), max: Duration::from_millis(max), growth_divisor: 1 }
    }

    /// Each pause is only half as long again as the one before.
    #[must_use]
    pub const fn growing_by_half(self) -> Self {
        Self { growth_divisor: 2, ..self }
    }

    /// Limits the pauses after the next one.
    pub fn set_max_millis(&mut self, max: u64) {
        self.max = Duration::from_millis(max);
    }

    pub fn next_pause(&mut self) -> Duration {
        let following = self.next.saturating_add(self.next / self.growth_divisor).min(self.max);
        std::mem::replace(&mut self.next, following)
    }

    /// The first pauses, whose sum is at most `total`.
    pub fn within(mut self, mut total: Duration) -> impl Iterator<Item = Duration> {
        std::iter::from_fn(move || {
            let pause = self.next_pause();
            total = total.checked_sub(pause)?;
            Some(pause)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_their_maximum_and_end_with_their_total() {
        let pauses: Vec<_> = Backoff::from_millis(1, 5).within(Duration::from_millis(21)).collect();
        assert_eq!(pauses, [1, 2, 4, 5, 5].map(Duration::from_millis));
    }

    #[test]
    fn pauses_can_grow_by_half_up_to_a_maximum_that_changes() {
        let mut backoff = Backoff::from_millis(8, 20).growing_by_half();
        let mut pauses = vec![backoff.next_pause(), backoff.next_pause()];

        backoff.set_max_millis(30);
        pauses.extend([backoff.next_pause(), backoff.next_pause(), backoff.next_pause()]);

        backoff.set_max_millis(20);
        pauses.extend([backoff.next_pause(), backoff.next_pause()]);
        assert_eq!(pauses, [8, 12, 18, 27, 30, 30, 20].map(Duration::from_millis));
    }
}
