//! Slows writes down gradually while compactions are behind.
//!
//! RocksDB's own slowdown begins at 16 MiB a second and hardly adapts during one long compaction. If compactions get less
//! than that done, for example on a busy machine, it soon stops all writes until the compaction ends. That can take minutes,
//! and looks like a stalled applier. Here the rate is halved with each further L0 file, so writes settle at the rate of
//! the compactions and always make progress.
//!
//! The store itself never waits. It names the [pace](crate::Store::pace), which the primary keeps before the WAL. A pause of the
//! applier delays every client, so it is the last defence, as in a replay or on a standby outside the sync list: the store asks for a
//! [pause](crate::Store::pause) only when the writes exceed twice the pace.

use std::time::{Duration, Instant};

use rocksdb::DB;
use rocksdb::properties::num_files_at_level;

use crate::rocks::options::{DATA, REQUESTS};
use crate::rocks::tuning::{
    L0_PACING_TRIGGER, PACING_BYTES_PER_CHECK, PACING_BYTES_PER_SECOND_FIRST, PACING_BYTES_PER_SECOND_MIN,
    PACING_LEAD_MAX, PACING_PAUSE_MAX, PACING_PAUSED_PER_WARNING, PACING_VALIDITY, PACING_WARNING_INTERVAL,
    SORTED_RUNS_PER_L0_FILE,
};

/// Only writes cause a check, so its result expires. Otherwise an outdated pace could hold back the very writes that would end it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    rate: u64,
    checked_at: Instant,
}

impl Pace {
    pub(crate) fn rate_at(self, now: Instant) -> Option<u64> {
        (now < self.checked_at + PACING_VALIDITY).then_some(self.rate)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Pacer {
    /// What was written since the last check.
    bytes: u64,
    pace: Option<Pace>,
    /// When the writes so far would end at the allowed rate, but not before the last check.
    due_at: Option<Instant>,
    /// The pauses since the last warning.
    paused: Duration,
    paused_in_all: Duration,
    warned_at: Option<Instant>,
}

impl Pacer {
    /// How long to wait before the next write.
    pub(crate) fn pause(&self, now: Instant) -> Duration {
        self.due_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now + PACING_LEAD_MAX))
    }

    pub(crate) fn paused_in_all(&self) -> Duration {
        self.paused_in_all
    }

    pub(crate) fn count_write(&mut self, db: &DB, bytes: usize, now: Instant) -> Result<Option<Pace>, rocksdb::Error> {
        self.bytes += bytes as u64;
        if self.bytes < PACING_BYTES_PER_CHECK {
            return Ok(self.pace);
        }
        let l0_files = l0_files(db)?;
        self.pace = pace_for(l0_files).map(|rate| Pace { rate, checked_at: now });
        let time = time_for(l0_files, std::mem::take(&mut self.bytes));
        self.charge(time, now);
        if let Some(paused) = self.take_warning(now) {
            tracing::warn!(
                l0_files,
                paused_ms = paused.as_millis(),
                "writes are slowed down, because compactions are behind; unless this is a bulk load, check the disk and the CPUs"
            );
        }
        Ok(self.pace)
    }

    /// The pauses to warn of, if a warning is due.
    fn take_warning(&mut self, now: Instant) -> Option<Duration> {
        let is_recent = self.warned_at.is_some_and(|at| now < at + PACING_WARNING_INTERVAL);
        if is_recent || self.paused < PACING_PAUSED_PER_WARNING || self.pause(now).is_zero() {
            return None;
        }
        self.warned_at = Some(now);
        Some(std::mem::take(&mut self.paused))
    }

    /// The writes since the last check should have taken `time`. The pause is what they have not taken of it.
    fn charge(&mut self, time: Duration, now: Instant) {
        let before = self.pause(now);
        self.due_at = Some((self.due_at.unwrap_or(now) + time).clamp(now, now + PACING_LEAD_MAX + PACING_PAUSE_MAX));

        let added = self.pause(now).saturating_sub(before);
        self.paused += added;
        self.paused_in_all += added;
    }
}

/// Of the column family that is further behind.
fn l0_files(db: &DB) -> Result<u64, rocksdb::Error> {
    let files = |name| {
        let family = db.cf_handle(name).expect("opened with the store");
        db.property_int_value_cf(&family, num_files_at_level(0)).map(Option::unwrap_or_default)
    };
    Ok(files(DATA)?.max(files(REQUESTS)? / u64::from(SORTED_RUNS_PER_L0_FILE)))
}

fn pace_for(l0_files: u64) -> Option<u64> {
    let halvings = l0_files.checked_sub(L0_PACING_TRIGGER)?;
    Some((PACING_BYTES_PER_SECOND_FIRST >> halvings.min(63)).max(PACING_BYTES_PER_SECOND_MIN))
}

/// How long `bytes` take at the rate that the applier is allowed: the pace for one file less.
fn time_for(l0_files: u64, bytes: u64) -> Duration {
    let rate = pace_for(l0_files.saturating_sub(1));
    rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate as f64))
}

#[cfg(test)]
mod tests {
    use rocksdb::WriteBatch;
    use understudy_types::{Lsn, SystemId};

    use super::*;
    use crate::{RocksConfig, RocksStore, Store, key};

    #[test]
    fn each_further_file_halves_the_rate_but_writes_never_stop() {
        let millis = [12, 13, 17, 19, 21, 1_000].map(|files| time_for(files, 1 << 20).as_millis());
        assert_eq!(millis, [0, 15, 250, 1_000, 4_000, 4_000]);
        assert_eq!([11, 12, 18, 1_000].map(pace_for), [None, Some(64 << 20), Some(1 << 20), Some(256 << 10)]);
    }

    #[test]
    fn the_time_between_writes_counts_but_cannot_be_saved_up() {
        let (mut pace, mut now) = (Pacer::default(), Instant::now());
        let mut write_after = |elapsed_ms, time_ms| {
            now += Duration::from_millis(elapsed_ms);
            pace.charge(Duration::from_millis(time_ms), now);
            pace.pause(now).as_millis()
        };
        assert_eq!(write_after(0, 2_100), 100);
        assert_eq!(write_after(100 + 30, 100), 70);
        assert_eq!(write_after(60_000, 100), 0);
        assert_eq!(write_after(0, 2_100), 100);
        assert_eq!(write_after(0, 100), 200, "a pause that was skipped is still owed");
        assert_eq!(write_after(0, 60_000), PACING_PAUSE_MAX.as_millis());
    }

    #[test]
    fn large_commits_that_keep_the_pace_cause_no_pause() {
        for files in 12..=20 {
            let mut pacer = Pacer::default();
            let mut now = Instant::now();
            for _ in 0..100 {
                now += Duration::from_secs_f64(f64::from(1 << 20) / pace_for(files).unwrap() as f64);
                pacer.charge(Duration::ZERO, now);
                pacer.charge(time_for(files, 1 << 20), now);
            }
            assert_eq!(pacer.paused_in_all(), Duration::ZERO, "{files} files");
        }
    }

    #[test]
    fn a_long_load_warns_rarely_and_not_after_its_end() {
        let mut pace = Pacer::default();
        let began = Instant::now();
        pace.charge(PACING_LEAD_MAX, began);
        let warns = |second: &u64| {
            let now = began + Duration::from_secs(*second);
            pace.charge(Duration::from_secs(u64::from(*second < 1_000)), now);
            pace.take_warning(now).is_some()
        };
        assert_eq!((0..2_000).filter(warns).collect::<Vec<_>>(), [9, 609]);
    }

    #[test]
    fn writes_are_paced_while_l0_files_pile_up() {
        assert_paced_until_merged(DATA, 16);
        assert_paced_until_merged(REQUESTS, 48);
    }

    fn assert_paced_until_merged(family: &'static str, files: u64) {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap();
        let (family, mut pace) = (store.family(family), Pacer::default());
        store.db.set_options_cf(&family, &[("disable_auto_compactions", "true")]).unwrap();
        for end in 1..=files {
            let mut batch = WriteBatch::default();
            batch.put_cf(&family, key::encode(b"key", Lsn::new(end)), b"value");
            store.db.write_without_wal(batch).unwrap();
            store.flush().unwrap();
        }
        let mut now = Instant::now();

        let mut idle = Pacer::default();
        let rates = [(1 << 20, now), (1, now + PACING_PAUSE_MAX), (1, now + PACING_VALIDITY)]
            .map(|(bytes, at)| idle.count_write(&store.db, bytes, at).unwrap().unwrap().rate_at(at));
        assert_eq!(rates, [Some(4 << 20), Some(4 << 20), None], "a pace expires unless a check renews it");

        let mut pause_after = |bytes| {
            pace.count_write(&store.db, bytes, now).unwrap();
            let pause = pace.pause(now);
            now += pause;
            pause
        };
        assert_eq!(pause_after(1 << 10), Duration::ZERO);
        assert_eq!(pause_after((18 << 20) - (1 << 10)), Duration::from_millis(250));
        store.compact();
        assert_eq!(pause_after(1 << 20), Duration::ZERO);
        assert_eq!(pace.paused_in_all(), Duration::from_millis(250));
    }
}
