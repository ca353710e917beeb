//! Rounds through the whole store, which find the garbage that the samples have missed.
//!
//! The first round begins soon after the store was opened, because the samples of the previous process are lost. It also
//! samples what is not garbage yet. After that, a round begins each day if the horizon has moved. Reading takes at most a
//! tenth of the time.
//!
//! A round also fills the [filters of the keys](crate::rocks::cache::key_filter), if they are missing. It begins early when
//! they have run out of memory, because many of their keys may be gone.

use std::time::Instant;

use rocksdb::DB;
use understudy_types::Lsn;
use understudy_wal::GcHorizon;

use crate::key;
use crate::rocks::cache::key_filter;
use crate::rocks::gc::parts::{Part, all_parts};
use crate::rocks::gc::scrub::scrub;
use crate::rocks::options;
use crate::rocks::shared::Shared;
use crate::rocks::tuning::{
    EARLY_ROUND_INTERVAL, FIRST_ROUND_AFTER, GARBAGE_SHARE, ROUND_INTERVAL, SWEEPER_PAUSE_FACTOR,
};

/// The state of the present round.
#[derive(Debug)]
pub(crate) struct Rounds {
    /// The parts that are still to be examined, the next one last.
    parts: Vec<Part>,
    /// The horizon at the beginning of the round; `None` before the first one.
    horizon: Option<GcHorizon>,
    /// The applier of this process has not sampled the entries up to here; invalid after the first round.
    unsampled_until: Lsn,
    /// When the next part may be examined.
    resume_at: Instant,
    next_round_at: Instant,
    /// No round begins early before this time.
    early_round_at: Instant,
}

impl Rounds {
    /// `applied` is the position of the store when it was opened.
    pub(crate) fn new(applied: Lsn, now: Instant) -> Self {
        let next_round_at = now + if applied.is_valid() { FIRST_ROUND_AFTER } else { ROUND_INTERVAL };
        Self {
            parts: Vec::new(),
            horizon: None,
            unsampled_until: applied,
            resume_at: now,
            next_round_at,
            early_round_at: now,
        }
    }

    /// Begins a round if one is due, and examines one part if the pause after the last one is over.
    pub(crate) fn step(&mut self, db: &DB, shared: &Shared, now: Instant) -> Result<(), rocksdb::Error> {
        let horizon = Some(shared.durable.get());
        let is_due = (now >= self.next_round_at && horizon != self.horizon)
            || (now >= self.early_round_at && shared.key_filters().is_outgrown());
        if self.parts.is_empty() && is_due {
            self.parts = all_parts(db)?;
            (self.horizon, self.next_round_at) = (horizon, now + ROUND_INTERVAL);
            shared.key_filters().begin_round();
        }
        let Some(mut part) = self.parts.pop_if(|_| now >= self.resume_at) else { return Ok(()) };
        let began = Instant::now();
        let mut examined = self.examine(&mut part, db, shared);
        // In the first round after a start, what is cached was just read or written.
        if part.family == options::DATA && !self.unsampled_until.is_valid() {
            examined = examined.and_then(|is_worth| scrub(db, shared, &part).map(|()| is_worth));
        }
        self.resume_at = now + began.elapsed() * (SWEEPER_PAUSE_FACTOR + 1);
        if self.parts.is_empty() {
            (self.unsampled_until, self.early_round_at) = (Lsn::INVALID, now + EARLY_ROUND_INTERVAL);
        }
        if !self.has_keys_left() {
            shared.key_filters().end_round();
        }
        let done = examined.and_then(|is_worth| if is_worth { part.rewrite(db, shared).map(drop) } else { Ok(()) });
        // The next round examines the part again, even if the horizon stays.
        done.inspect_err(|_| self.horizon = None)
    }

    /// The request ids come last.
    fn has_keys_left(&self) -> bool {
        self.parts.last().is_some_and(|next| next.family == options::DATA)
    }

    /// Also does what the applier does with new entries: samples those that the durable horizon has not passed yet, and
    /// inserts the keys into filters that are filling.
    fn examine(&self, part: &mut Part, db: &DB, shared: &Shared) -> Result<bool, rocksdb::Error> {
        let (horizon, is_filling) = (shared.durable.get(), shared.key_filters().is_filling());
        let examined = part.examine(db, shared, GARBAGE_SHARE, |kind, encoded| {
            let Some((prefix, lsn)) = key::split_version(encoded) else { return };
            if lsn <= self.unsampled_until && !kind.is_passed(lsn, horizon) {
                shared.samples().offer(kind, encoded);
            }
            if is_filling {
                let bits = key_filter::bits_of(prefix);
                shared.key_filters().insert(bits);
            }
        });
        if examined.is_err() || shared.stopping() {
            shared.key_filters().note_gap();
        }
        examined
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::os::unix::fs::FileExt;
    use std::time::Duration;

    use bytes::Bytes;
    use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
    use understudy_testkit::random::noise;
    use understudy_types::{SystemId, TimelineId};
    use understudy_wal::{CommitRecord, DecodedRecord, Op, Record};

    use super::*;
    use crate::api::{Space, Store, Values};
    use crate::rocks::cache::key_filter::KeyFilters;
    use crate::rocks::gc::samples::Kind;
    use crate::rocks::{RocksConfig, RocksStore};

    fn open(dir: &tempfile::TempDir) -> RocksStore {
        RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap()
    }

    fn puts(keys: &[String], value: &Bytes) -> Record {
        let ops = keys.iter().map(|key| Op::put(key.clone().into(), value.clone()));
        Record::Commit(CommitRecord::new(None, ops.collect()))
    }

    /// Whether the lookup of an absent key reaches RocksDB.
    fn asks_rocksdb(store: &RocksStore, key: &str) -> bool {
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counters = PerfContext::default();
        counters.reset();
        assert_eq!(store.get(key.as_bytes(), store.applied().lsn).unwrap(), None);
        counters.metric(PerfMetric::SeekOnMemtableCount) > 0
    }

    fn apply(store: &RocksStore, end: u64, record: Record) {
        let (start, end, timeline) = (Lsn::new(end - 1), Lsn::new(end), TimelineId::FIRST);
        store.apply(&[DecodedRecord { start, end, timeline, time_us: 0, record }]).unwrap();
    }

    fn table_files(store: &RocksStore) -> BTreeSet<String> {
        let files = store.db.live_files().unwrap();
        files.into_iter().filter(|file| file.column_family_name == options::DATA).map(|file| file.name).collect()
    }

    /// Examines the whole store without pauses.
    fn run_round(store: &RocksStore) {
        let mut now = Instant::now();
        let mut rounds = Rounds::new(store.applied().lsn, now);
        while rounds.horizon.is_none() || !rounds.parts.is_empty() {
            now += ROUND_INTERVAL;
            rounds.step(&store.db, &store.shared, now).unwrap();
        }
    }

    #[test]
    fn the_first_round_samples_what_was_deleted_before_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let ops = vec![Op::Delete { key: Bytes::from_static(b"a") }];
        apply(&open(&dir), 100, Record::Commit(CommitRecord::new(None, ops)));
        let store = open(&dir);
        run_round(&store);
        let horizon = GcHorizon { versions_below: Lsn::new(100), requests_below: Lsn::INVALID };
        assert_eq!(store.shared.samples().take_passed(Kind::Deletion, horizon).len(), 1);
    }

    #[test]
    fn after_a_restart_a_round_fills_the_filters_and_misses_no_key_that_is_written_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir);
        // Each file of the deepest level is one part.
        let options = [("target_file_size_base", "300000")];
        store.db.set_options_cf(&store.family(options::DATA), &options).unwrap();
        let mut keys: Vec<String> = (0..20).map(|number| format!("m{number}")).collect();
        for end in [8, 9] {
            apply(&store, end, puts(&keys, &Bytes::from(noise(end, 100_000))));
            store.flush().unwrap();
        }
        store.compact();
        let (ops, system) = (vec![Op::Delete { key: "m0".into() }], vec![Op::put("hidden".into(), Bytes::new())]);
        apply(&store, 10, Record::Commit(CommitRecord { ops, system, ..CommitRecord::default() }));
        assert!(!asks_rocksdb(&store, "new"), "a new store needs no round");
        drop(store);

        let (store, mut now, mut end) = (open(&dir), Instant::now(), 10);
        let mut rounds = Rounds::new(store.applied().lsn, now);
        while rounds.horizon.is_none() || rounds.has_keys_left() {
            assert!(asks_rocksdb(&store, "new"));
            end += 1;
            // One key in the first part, and one in the last.
            keys.extend([format!("a{end}"), format!("z{end}")]);
            apply(&store, end, puts(&keys[keys.len() - 2..], &Bytes::new()));
            now += ROUND_INTERVAL;
            rounds.step(&store.db, &store.shared, now).unwrap();
        }
        assert!(end > 13, "too few parts");
        assert!(!asks_rocksdb(&store, "new"));
        assert!(keys[1..].iter().all(|key| store.get(key.as_bytes(), Lsn::new(end)).unwrap().is_some()));
        assert!(store.get(b"m0", Lsn::new(9)).unwrap().is_some(), "a deleted key has a history");
        assert!(store.snapshot(Lsn::new(end)).get(Space::System, b"hidden", Values::Read).unwrap().is_some());
    }

    #[test]
    fn a_round_that_cannot_read_every_key_rules_none_out() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir);
        apply(&store, 10, puts(&["a", "b", "c"].map(String::from), &Bytes::from(noise(1, 100_000))));
        store.flush().unwrap();
        let file = dir.path().join(table_files(&store).first().unwrap().trim_start_matches('/'));
        drop(store);
        std::fs::File::options().write(true).open(file).unwrap().write_all_at(&[0xA5; 64], 150_000).unwrap();
        let (store, now) = (open(&dir), Instant::now());
        let mut rounds = Rounds::new(store.applied().lsn, now);
        let steps = [1, 2].map(|days| rounds.step(&store.db, &store.shared, now + ROUND_INTERVAL * days).is_ok());
        assert_eq!((steps, rounds.parts.len()), ([false, true], 0));
        assert!(store.get(b"c", Lsn::new(10)).unwrap().is_some());
    }

    fn outgrown_filters() -> KeyFilters {
        let mut filters = KeyFilters::new(1 << 10, true);
        (0..1_000_u32).for_each(|number| filters.insert(key_filter::bits_of(&number.to_be_bytes())));
        assert!(filters.is_outgrown());
        filters
    }

    #[test]
    fn early_rounds_keep_a_distance() {
        let dir = tempfile::tempdir().unwrap();
        // The sweeper of the store does not see this state.
        let (store, shared, mut now) = (open(&dir), Shared::default(), Instant::now());
        let mut rounds = Rounds::new(Lsn::INVALID, now);
        let is_filled_after = |pause| {
            *shared.key_filters() = outgrown_filters();
            now += pause;
            for _ in [options::DATA, options::REQUESTS] {
                now = now.max(rounds.resume_at);
                rounds.step(&store.db, &shared, now).unwrap();
            }
            !shared.key_filters().is_outgrown()
        };
        let half = EARLY_ROUND_INTERVAL / 2;
        assert_eq!([Duration::ZERO, half, half].map(is_filled_after), [true, false, true]);
    }

    #[test]
    fn filters_that_are_full_of_removed_keys_are_filled_again_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir);
        apply(&store, 10, puts(&["kept".to_owned()], &Bytes::new()));
        *store.shared.key_filters() = outgrown_filters();
        let deadline = Instant::now() + Duration::from_secs(50);
        while asks_rocksdb(&store, "new") {
            assert!(Instant::now() < deadline, "the sweeper does not fill the filters");
            std::thread::yield_now();
        }
        assert!(store.get(b"kept", Lsn::new(10)).unwrap().is_some());
    }

    #[test]
    fn only_parts_with_garbage_are_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir);
        let put = |number: u64, end: u64| {
            let op = Op::put(number.to_be_bytes().to_vec().into(), Bytes::from(noise(end, 100_000)));
            apply(&store, end, Record::Commit(CommitRecord::new(None, vec![op])));
        };
        (0..2_000).for_each(|number| put(number, 100 + number));
        store.flush().unwrap();
        store.compact();
        let before = table_files(&store);
        assert!(before.len() > 2, "{before:?}");
        run_round(&store);
        assert_eq!(table_files(&store), before, "nothing is garbage");

        (0..200).for_each(|number| put(number, 5_000 + number));
        // Only the round is to find this garbage.
        *store.shared.samples() = Default::default();
        let horizon = GcHorizon { versions_below: Lsn::new(6_000), requests_below: Lsn::new(6_000) };
        apply(&store, 6_000, Record::GcHorizon(horizon));
        store.flush().unwrap();
        run_round(&store);
        let after = table_files(&store);
        assert!(after.intersection(&before).count() >= before.len() - 2, "{before:?} {after:?}");
        assert!(store.get(&0_u64.to_be_bytes(), Lsn::new(5_000 - 1)).unwrap().is_none(), "the old version is gone");
        assert_eq!(
            store.get(&7_u64.to_be_bytes(), Lsn::new(6_000)).unwrap().unwrap().value,
            Bytes::from(noise(5_007, 100_000))
        );
        run_round(&store);
        assert_eq!(table_files(&store), after, "nothing is left to do");
    }

    #[test]
    fn files_are_never_rewritten_because_of_their_age() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(&dir));
        let names = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        let newest = names.filter(|path| path.to_string_lossy().contains("/OPTIONS-")).max().unwrap();
        let text = std::fs::read_to_string(newest).unwrap();
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        for line in ["periodic_compaction_seconds=0", "ttl=0"] {
            // The fourth column family is RocksDB's own, which is empty.
            assert!(lines.iter().filter(|found| **found == line).count() >= 3, "{line}:\n{text}");
        }
    }
}
