//! Passes through the whole store while a full disk refuses writes (INV-WAY-OUT).
//!
//! The [survey](super::survey) and the [rounds](super::rounds) spare the disk: they leave thinly spread garbage for a week,
//! and a restart loses their samples. A pass needs no samples, and takes nearly all garbage. Passes repeat until one finds
//! nothing, and begin again when the horizon moves.

use std::sync::atomic::Ordering;
use std::time::Instant;

use rocksdb::DB;
use understudy_wal::GcHorizon;

use crate::rocks::cache::iterators::IteratorPool;
use crate::rocks::gc::parts::{Part, all_parts};
use crate::rocks::gc::survey::persist_horizon;
use crate::rocks::options;
use crate::rocks::shared::Shared;
use crate::rocks::tuning::{RECLAIM_GARBAGE_SHARE, RECLAIM_PAUSE_MAX, RECLAIM_PAUSE_MIN, RECLAIM_STEP_TIME};

#[derive(Debug, Default)]
pub(crate) struct Reclaimer {
    /// The running pass, or the last one.
    pass: Option<Pass>,
}

#[derive(Debug)]
struct Pass {
    /// The parts that are still to be examined, the next one last.
    parts: Vec<Part>,
    horizon: GcHorizon,
    /// The number of earlier passes with the same horizon.
    repeats: u32,
    /// RocksDB does not report whether a compaction has succeeded, so only the next pass shows that the garbage is gone.
    has_found_garbage: bool,
    began_at: Instant,
    worked_at: Instant,
}

impl Pass {
    fn needs_successor(&self, horizon: GcHorizon, now: Instant) -> bool {
        let has_moved = horizon != self.horizon;
        let factor = if has_moved { 1 } else { 2_u32.saturating_pow(self.repeats) };
        let pause =
            (self.worked_at - self.began_at).max(RECLAIM_PAUSE_MIN).saturating_mul(factor).min(RECLAIM_PAUSE_MAX);
        self.parts.is_empty() && (has_moved || self.has_found_garbage) && now >= self.worked_at + pause
    }
}

impl Reclaimer {
    pub(crate) fn step(&mut self, db: &DB, shared: &Shared, iterators: &IteratorPool) -> Result<(), rocksdb::Error> {
        let now = Instant::now();
        let is_due = |pass: &Pass| pass.needs_successor(shared.applied.get(), now);
        if shared.is_disk_full.load(Ordering::Relaxed) && self.pass.as_ref().is_none_or(is_due) {
            self.begin_pass(db, shared, now)?;
        }

        // A pass continues when writes resume, or the disk would soon be full again.
        let Some(pass) = &mut self.pass else { return Ok(()) };
        while let Some(mut part) = pass.parts.pop_if(|_| now.elapsed() < RECLAIM_STEP_TIME && !shared.stopping()) {
            let is_worth = part.examine(db, shared, RECLAIM_GARBAGE_SHARE, |_, _| {});
            pass.has_found_garbage |= is_worth != Ok(false);
            pass.worked_at = Instant::now();
            if is_worth? {
                // Unused iterators would keep the replaced files on the disk.
                iterators.release(Instant::now());
                part.rewrite(db, shared)?;
            }
        }
        Ok(())
    }

    fn begin_pass(&mut self, db: &DB, shared: &Shared, now: Instant) -> Result<(), rocksdb::Error> {
        persist_horizon(db, shared)?;
        if self.pass.as_ref().is_some_and(|last| last.has_found_garbage) {
            // After a compaction has run out of space, RocksDB refuses large ones until the input of the last admitted one
            // would fit, however little of it remains. This tiny compaction becomes the last one.
            Part::whole(options::META).rewrite(db, shared)?;
        }

        let horizon = shared.durable.get();
        let repeated = self.pass.as_ref().filter(|last| last.horizon == horizon);
        let repeats = repeated.map_or(0, |last| last.repeats.saturating_add(1));
        let parts = all_parts(db)?;
        self.pass = Some(Pass { parts, horizon, repeats, has_found_garbage: false, began_at: now, worked_at: now });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use understudy_types::Lsn;

    use super::*;

    #[test]
    fn garbage_that_stays_is_tried_less_often_until_the_horizon_moves() {
        let now = Instant::now();
        let horizon = GcHorizon::default();
        let pause_s = |has_found_garbage, repeats, present| {
            let pass = Pass { parts: Vec::new(), horizon, repeats, has_found_garbage, began_at: now, worked_at: now };
            (0..1_000).find(|seconds| pass.needs_successor(present, now + Duration::from_secs(*seconds)))
        };
        assert_eq!(pause_s(false, 0, horizon), None);
        assert_eq!([0, 3, 99].map(|repeats| pause_s(true, repeats, horizon)), [2, 16, 300].map(Some));
        assert_eq!(pause_s(false, 99, GcHorizon { versions_below: Lsn::new(1), ..horizon }), Some(2));
    }
}
