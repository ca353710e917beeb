//! When the disk of a primary is so slow that another node should take over.

use crate::state::ClusterState;
use understudy_types::NodeId;

use super::assess::Assessment;
use super::observation::StreamState;
use super::progress::CHECK_INTERVAL_MS_MAX;

/// Even a rotating disk under load flushes sooner. Below this, a failover would cost more than it gains.
const SLOW_FLUSH_MS: u64 = 200;
const FASTER_FACTOR: u64 = 10;
/// How long WAL must have waited for slow flushes. Idle time does not count, because it measures nothing.
const TIMEOUT_MS: u64 = 20_000;

/// The streaming voters that are far faster than a primary whose flushes take `flush_ms`. A node that has lost the role
/// for its own slowness is not among them until it restarts, so the role does not move back and forth.
pub fn faster_standbys(state: &ClusterState, nodes: &Assessment, flush_ms: u64) -> impl Iterator<Item = NodeId> {
    let is_far_less = move |other_ms: u64| flush_ms >= SLOW_FLUSH_MS.max(other_ms.saturating_mul(FASTER_FACTOR));
    state.present_and_future_voters().filter_map(move |node| {
        let other = nodes.running(node)?;
        let disk = &other.report.health;
        let is_faster = disk.flush_ms.is_some_and(is_far_less) && disk.slow_disk.is_none();
        (is_faster && other.is_sound() && other.report.stream_state == StreamState::Streaming).then_some(node)
    })
}

#[derive(Debug, Clone, Copy, Default)]
pub struct SlowDiskWatch {
    checked_at_ms: u64,
    waited_ms: u64,
}

impl SlowDiskWatch {
    /// Returns whether a standby has been far faster for long. `is_flushing` means that WAL waits for a flush.
    pub fn check(&mut self, has_faster_standby: bool, is_flushing: bool, now_ms: u64) -> bool {
        let passed_ms = now_ms.saturating_sub(self.checked_at_ms).min(CHECK_INTERVAL_MS_MAX);
        self.checked_at_ms = now_ms;
        if !has_faster_standby {
            self.waited_ms = 0;
        } else if is_flushing {
            self.waited_ms += passed_ms;
        }
        self.waited_ms >= TIMEOUT_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_time_of_slow_flushes_counts() {
        let mut watch = SlowDiskWatch::default();
        let mut times = (0..).step_by(100);
        let mut run = |seconds: usize, has_faster, is_flushing| {
            times.by_ref().take(seconds * 10).any(|now_ms| watch.check(has_faster, is_flushing, now_ms))
        };

        assert!(!run(15, true, true));
        assert!(!run(600, true, false), "an idle primary has only old measurements");
        assert!(!run(1, false, true));
        assert!(!run(15, true, true));
        assert!(run(6, true, true));
    }
}
