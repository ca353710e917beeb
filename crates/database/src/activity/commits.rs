//! Divides the wait of a commit among the disk, the standbys and the store.
//!
//! A commit sleeps once until it is visible, so it cannot time these stages itself. Instead, one task reads the positions of the WAL
//! at intervals while commits are under way. A commit lies below the end of the WAL in the first reading after its start, and the
//! later readings show when that end was flushed, safe and visible. This also works for a commit that is still waiting.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use understudy_member::view::NodeView;
use understudy_types::{Lsn, WatchExt};

use super::Stage;

const INTERVAL: Duration = Duration::from_millis(50);
/// At least 100 seconds.
const READINGS_MAX: usize = 2_048;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Positions {
    end: Lsn,
    flushed: Lsn,
    safe: Lsn,
    visible: Lsn,
}

impl Positions {
    /// `None` unless this node is the primary.
    fn of(view: &NodeView) -> Option<Self> {
        let engine = view.engine.as_ref().filter(|_| view.primary_of.is_some())?;
        Some(Self {
            end: engine.wal().end().lsn,
            flushed: engine.wal().flushed().get(),
            safe: engine.safe().get(),
            visible: engine.visible().get().lsn,
        })
    }

    fn stage_of(&self, lsn: Lsn) -> Option<Stage> {
        let stages = [(self.flushed, Stage::Flush), (self.safe, Stage::Standbys), (self.visible, Stage::Apply)];
        stages.into_iter().find(|(reached, _)| *reached < lsn).map(|(_, stage)| stage)
    }
}

#[derive(Default)]
pub(super) struct CommitLog {
    /// Whether a commit has begun since the last reading.
    is_wanted: AtomicBool,
    wanted: Notify,
    readings: Mutex<VecDeque<(Instant, Positions)>>,
}

impl CommitLog {
    /// Only the first commit in each interval writes to shared memory.
    pub fn wake(&self) {
        if !self.is_wanted.load(Ordering::Relaxed) {
            self.is_wanted.store(true, Ordering::Relaxed);
            self.wanted.notify_one();
        }
    }

    pub async fn follow(&self, view: watch::Receiver<Arc<NodeView>>) {
        let mut last: Option<Positions> = None;
        loop {
            if last.is_none_or(|last| last.visible >= last.end) {
                self.wanted.notified().await;
            }
            sleep(INTERVAL).await;

            let is_wanted = self.is_wanted.swap(false, Ordering::Relaxed);
            let present = Positions::of(&view.get());
            if let Some(positions) = present
                && (is_wanted || present != last)
            {
                self.add(Instant::now(), positions);
            }
            last = present;
        }
    }

    fn add(&self, at: Instant, positions: Positions) {
        let mut readings = self.readings.lock();
        if readings.len() == READINGS_MAX {
            readings.pop_front();
        }
        readings.push_back((at, positions));
    }

    /// The parts of a commit's wait that the readings explain. A stage may occur several times.
    pub fn divide(&self, began: Instant, ended: Instant) -> Vec<(Stage, Duration)> {
        let readings = self.readings.lock();
        let first = readings.partition_point(|(at, _)| *at < began);
        let mut during = readings.range(first..).take_while(|(at, _)| *at < ended).peekable();
        let Some(lsn) = during.peek().map(|(_, positions)| positions.end) else { return Vec::new() };

        let mut parts = Vec::new();
        while let Some((at, positions)) = during.next() {
            let Some(stage) = positions.stage_of(lsn) else { break };
            let until = during.peek().map_or(ended, |(next, _)| *next);
            parts.push((stage, until.duration_since(*at)));
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_divided_by_the_position_that_was_behind_the_commit() {
        let log = CommitLog::default();
        let start = Instant::now();
        let ms = Duration::from_millis;
        for (at_ms, lsns) in
            [(50, [20, 10, 10, 10]), (150, [30, 20, 10, 10]), (850, [40, 30, 20, 10]), (900, [50, 30, 20, 20])]
        {
            let [end, flushed, safe, visible] = lsns.map(Lsn::new);
            log.add(start + ms(at_ms), Positions { end, flushed, safe, visible });
        }

        let whole = [(Stage::Flush, ms(100)), (Stage::Standbys, ms(700)), (Stage::Apply, ms(50))];
        assert_eq!(log.divide(start, start + ms(2_000)), whole);
        assert_eq!(log.divide(start, start + ms(200)), [(Stage::Flush, ms(100)), (Stage::Standbys, ms(50))]);
        assert_eq!(log.divide(start, start + ms(40)), []);
    }
}
