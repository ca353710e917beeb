//! Scans through the ordered cache, over old versions and deletions: their answers, and their cost in moves of RocksDB's iterators.

use std::ops::Range;

use bytes::Bytes;
use fastrand::Rng;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use understudy_store::{KeyRange, MemoryStore, Order, PageLimit, RocksConfig, RocksStore, Scan, Space, Store, Values};
use understudy_types::Lsn;
use understudy_wal::{CommitRecord, DecodedRecord, GcHorizon, Op, Record};

use crate::common::*;

const ONE: PageLimit = PageLimit { entries_max: 1, bytes_max: 1 << 20 };
const LARGE_BYTES: usize = 2_100;
const ORDERS: [Order; 2] = [Order::Ascending, Order::Descending];
const SPACES: [Space; 2] = [Space::User, Space::System];

/// The seeks and steps of `work` in the memtables.
fn moves_of(work: impl FnOnce()) -> u64 {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    work();
    let metrics = [PerfMetric::SeekOnMemtableCount, PerfMetric::NextOnMemtableCount, PerfMetric::PrevOnMemtableCount];
    metrics.into_iter().map(|metric| counters.metric(metric)).sum()
}

fn commit_in(space: Space, lsn: u64, ops: Vec<Op>) -> DecodedRecord {
    match space {
        Space::User => commit(lsn, ops),
        Space::System => record(lsn, Record::Commit(CommitRecord { system: ops, ..CommitRecord::default() })),
    }
}

fn write(store: &RocksStore, space: Space, ops: Vec<Op>) {
    store.apply(&[commit_in(space, store.applied().lsn.get() + 1, ops)]).unwrap();
}

/// Puts a job into the queue, and takes the first one once the queue has ten.
fn run_job(store: &RocksStore, queue: &Scan, job: u64, name: u64) {
    // The cache takes no values of the second queue.
    let value = vec![0; if queue.range.start == "b/" { LARGE_BYTES } else { 3 }];
    write(store, queue.space, vec![put(&[&queue.range.start[..], &name.to_be_bytes()].concat(), &value)]);
    if job < 10 {
        return;
    }

    let now = store.applied().lsn;
    let page = store.snapshot(now).scan(queue).unwrap();
    // Another worker is some jobs behind.
    let behind = store.snapshot(Lsn::new(now.get() - 20)).scan(queue).unwrap();
    assert_eq!(behind.entries.len(), 1);
    write(store, queue.space, vec![delete(page.entries.get(0).unwrap().key)]);
}

#[test]
fn a_late_job_costs_at_most_twice_as_much_as_an_early_one() {
    let names: [fn(u64) -> u64; 3] = [|job| job, |job| !job, |job| Rng::with_seed(job).u64(..)];
    for (name, order) in names.into_iter().flat_map(|name| ORDERS.map(|order| (name, order))) {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksStore::open(&RocksConfig::new(dir.path(), SYSTEM)).unwrap();
        let queues = [(Space::User, "a/"), (Space::User, "b/"), (Space::System, "a/")].map(|(space, prefix)| Scan {
            space,
            order,
            ..Scan::new(KeyRange::prefix(prefix.into()), ONE)
        });
        let run = |jobs: Range<u64>| {
            for job in jobs {
                queues.iter().for_each(|queue| run_job(&store, queue, job, name(job)));
            }
        };

        let early = moves_of(|| run(0..200));
        run(200..1_300);
        let late = moves_of(|| run(1_300..1_500));
        assert!(late <= 2 * early, "{order:?}, first key {}: {early} moves, then {late}", name(0));
    }
}

#[test]
fn a_scan_seeks_over_many_versions() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(&RocksConfig::new(dir.path(), SYSTEM)).unwrap();
    for _ in 0..50 {
        write(&store, Space::User, (0..100_u8).map(|key| put(&[key], b"value")).collect());
    }

    let scan = Scan::new(KeyRange::default(), PageLimit { entries_max: 100, ..ONE });
    let moves = moves_of(|| assert_eq!(store.snapshot(Lsn::new(50)).scan(&scan).unwrap().entries.len(), 100));
    assert!((100..400).contains(&moves), "{moves}");
}

#[test]
fn a_short_scan_of_small_values_needs_no_iterator_after_its_second_time() {
    let cases = [(501, 10, true), (600, 10, false), (20, LARGE_BYTES, false)];
    for ((entries_max, value_bytes, enters), order) in
        cases.into_iter().flat_map(|case| ORDERS.map(|order| (case, order)))
    {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksStore::open(&RocksConfig::new(dir.path(), SYSTEM)).unwrap();
        let scan = Scan { order, ..Scan::new(KeyRange::default(), PageLimit { entries_max, ..ONE }) };
        let is_cached = [1, 2, 3, 4].map(|round| {
            write(&store, Space::User, (0..700).map(|key| put(&name(key), &vec![round; value_bytes])).collect());
            let read = || store.snapshot(store.applied().lsn).scan(&scan).unwrap().entries;
            moves_of(|| assert_eq!(read().iter().filter(|entry| entry.value[0] == round).count(), entries_max)) == 0
        });
        assert_eq!(is_cached, [false, false, enters, enters], "{scan:?}");
    }
}

fn name(number: u16) -> Bytes {
    vec![(number / 16) as u8, (number % 16) as u8].into()
}

/// Long runs of puts and deletions, and single writes into them.
fn random_record(random: &mut Rng, lsn: u64) -> DecodedRecord {
    let first = random.u16(..200);
    let run = (first..first + random.u16(1..100)).map(name);
    let ops = match random.u8(..20) {
        0 => {
            let versions_below = Lsn::new(lsn.saturating_sub(random.u64(..30)));
            return record(lsn, Record::GcHorizon(GcHorizon { versions_below, requests_below: Lsn::INVALID }));
        }
        1..5 => run.map(|key| put(&key, b"run")).collect(),
        5..9 => run.map(|key| delete(&key)).collect(),
        9 => vec![put(&name(first), b"gone"), delete(&name(first))],
        10 => vec![delete(&name(first)), put(&name(first), b"back")],
        11 => vec![put(&name(first), &[0; LARGE_BYTES])],
        12..15 => vec![delete(&name(first))],
        _ => vec![put(&name(first), b"single")],
    };
    commit_in(SPACES[random.usize(..2)], lsn, ops)
}

/// Compares a random scan at a recent LSN with the model, which may be ahead of the store.
fn check_random_scan(random: &mut Rng, store: &RocksStore, model: &MemoryStore, seed: u64) {
    let behind = if random.bool() { 0 } else { random.u64(..30) };
    let at = Lsn::new(store.applied().lsn.get().saturating_sub(behind)).max(store.horizon().versions_below);
    let entries_max = if random.u8(..4) == 0 { 250 } else { random.usize(1..30) };
    let range =
        KeyRange { start: name(10 * random.u16(..20)), end: random.bool().then(|| name(10 * random.u16(5..30))) };
    let scan = Scan {
        space: SPACES[random.usize(..2)],
        values: if random.u8(..4) == 0 { Values::Omit } else { Values::Read },
        order: ORDERS[random.usize(..2)],
        ..Scan::new(range, PageLimit { entries_max, ..ONE })
    };

    let expected = model.snapshot(at).scan(&scan).unwrap();
    let cached = if random.bool() { store.cached_snapshot(at).unwrap().scan(&scan).ok() } else { None };
    let found = cached.unwrap_or_else(|| store.snapshot(at).scan(&scan).unwrap());
    if at >= store.horizon().versions_below {
        assert_eq!(found, expected, "seed {seed}: {scan:?} at {at}");
    }
}

#[test]
fn scans_between_writes_and_compactions_behave_like_the_model() {
    for seed in 0..9 {
        let dir = tempfile::tempdir().unwrap();
        // The small caches evict spans, and forget recent writes.
        let block_cache_bytes = [16 << 10, 128 << 10, 8 << 20][seed as usize % 3];
        let config = RocksConfig { block_cache_bytes, ..RocksConfig::new(dir.path(), SYSTEM) };
        let mut store = RocksStore::open(&config).unwrap();
        let model = MemoryStore::new();
        let mut random = Rng::with_seed(seed);

        for lsn in 1..300 {
            let records = [random_record(&mut random, lsn)];
            store.apply(&records).unwrap();
            model.apply(&records).unwrap();
            match random.u8(..150) {
                0 => {
                    store.flush().unwrap();
                    store.compact();
                }
                1 => {
                    store.flush().unwrap();
                    drop(store);
                    store = RocksStore::open(&config).unwrap();
                }
                _ => {}
            }
            (0..5).for_each(|_| check_random_scan(&mut random, &store, &model, seed));
        }
    }
}

#[test]
fn scans_beside_writes_and_compactions_behave_like_the_model() {
    for (seed, block_cache_bytes) in [(1, 256 << 10), (2, 8 << 20)] {
        let dir = tempfile::tempdir().unwrap();
        let config = RocksConfig { block_cache_bytes, ..RocksConfig::new(dir.path(), SYSTEM) };
        let store = &RocksStore::open(&config).unwrap();
        let model = &MemoryStore::new();
        let mut random = Rng::with_seed(seed);
        let records: Vec<_> = (1..3_000).map(|lsn| random_record(&mut random, lsn)).collect();
        let commits = records.iter().filter(|record| matches!(record.record, Record::Commit(_)));
        model.apply(&Vec::from_iter(commits.cloned())).unwrap();

        std::thread::scope(|scope| {
            // Each batch lets each reader make a scan, so that neither side runs away.
            let readers = [(); 2].map(|()| {
                let (turns, waiting) = std::sync::mpsc::sync_channel(4);
                let mut random = random.fork();
                scope.spawn(move || waiting.iter().for_each(|()| check_random_scan(&mut random, store, model, seed)));
                turns
            });
            for (number, batch) in records.chunks(2).enumerate() {
                readers.iter().for_each(|turns| turns.send(()).unwrap());
                if number % 400 == 399 {
                    store.flush().unwrap();
                    scope.spawn(|| store.compact());
                }
                store.apply(batch).unwrap();
            }
        });
    }
}
