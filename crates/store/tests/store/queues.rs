//! Scans of ranges that are full of deletions: their answers, and their cost in moves of RocksDB's iterators.

use std::ops::Range;

use bytes::Bytes;
use fastrand::Rng;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use understudy_store::{KeyRange, MemoryStore, Order, PageLimit, RocksConfig, RocksStore, Scan, Space, Store};
use understudy_types::Lsn;
use understudy_wal::{CommitRecord, DecodedRecord, GcHorizon, Op, Record};

use crate::common::*;

const ONE: PageLimit = PageLimit { entries_max: 1, bytes_max: 1 << 20 };
const ORDERS: [Order; 2] = [Order::Ascending, Order::Descending];
const SPACES: [Space; 2] = [Space::User, Space::System];

/// The seeks and steps of `work` in the memtables.
fn moves_of(work: impl FnOnce()) -> u64 {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    work();
    let metrics = [PerfMetric::SeekOnMemtableCount, PerfMetric::NextOnMemtableCount, PerfMetric::PrevOnMemtableCount];
    let moves = metrics.into_iter().map(|metric| counters.metric(metric)).sum();
    assert!(moves > 0, "RocksDB counts nothing");
    moves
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
    write(store, queue.space, vec![put(&[&queue.range.start[..], &name.to_be_bytes()].concat(), b"job")]);
    if job < 10 {
        return;
    }

    let now = store.applied().lsn;
    let page = store.snapshot(now).scan(queue).unwrap();
    // Another worker is some jobs behind.
    let behind = store.snapshot(Lsn::new(now.get() - 20)).scan(queue).unwrap();
    assert_eq!(behind.entries.len(), 1);
    write(store, queue.space, vec![delete(&page.entries[0].key)]);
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

    let limit = PageLimit { entries_max: 100, ..ONE };
    let moves = moves_of(|| assert_eq!(scan_all(&store, &KeyRange::default(), Lsn::new(50), limit).len(), 100));
    assert!(moves < 400, "{moves}");
}

fn name(number: u8) -> Bytes {
    vec![number / 16, number % 16].into()
}

/// Mostly long runs of deletions, and single puts into them.
fn random_record(random: &mut Rng, lsn: u64) -> DecodedRecord {
    let first = random.u8(..100);
    let run = (first..first + random.u8(1..60)).map(name);
    let ops = match random.u8(..20) {
        0 => {
            let versions_below = Lsn::new(lsn.saturating_sub(random.u64(..30)));
            return record(lsn, Record::GcHorizon(GcHorizon { versions_below, requests_below: Lsn::INVALID }));
        }
        1..3 => run.map(|key| put(&key, b"run")).collect(),
        3..9 => run.map(|key| delete(&key)).collect(),
        9 => vec![put(&name(first), b"gone"), delete(&name(first))],
        10 => vec![delete(&name(first)), put(&name(first), b"back")],
        _ => vec![put(&name(first), b"single")],
    };
    commit_in(SPACES[random.usize(..2)], lsn, ops)
}

/// Compares a random scan at a recent LSN with the model, which may be ahead of the store.
fn check_random_scan(random: &mut Rng, store: &RocksStore, model: &MemoryStore, seed: u64) {
    let behind = if random.bool() { 0 } else { random.u64(..30) };
    let at = Lsn::new(store.applied().lsn.get().saturating_sub(behind)).max(store.horizon().versions_below);
    let range = KeyRange { start: name(random.u8(..80)), end: random.bool().then(|| name(random.u8(40..170))) };
    let scan = Scan {
        space: SPACES[random.usize(..2)],
        order: ORDERS[random.usize(..2)],
        ..Scan::new(range, PageLimit { entries_max: random.usize(1..30), ..ONE })
    };

    let expected = model.snapshot(at).scan(&scan).unwrap();
    if let Ok(cached) = store.cached_snapshot(at).unwrap().scan(&scan) {
        assert_eq!(cached, expected, "seed {seed}: cached {scan:?} at {at}");
    }
    assert_eq!(store.snapshot(at).scan(&scan).unwrap(), expected, "seed {seed}: {scan:?} at {at}");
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
fn scans_beside_writes_behave_like_the_model() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(&RocksConfig::new(dir.path(), SYSTEM)).unwrap();
    let model = MemoryStore::new();
    let mut random = Rng::with_seed(1);
    let mut records: Vec<_> = (1..8_000).map(|lsn| random_record(&mut random, lsn)).collect();
    records.retain(|record| matches!(record.record, Record::Commit(_)));
    model.apply(&records).unwrap();

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| records.chunks(2).for_each(|batch| store.apply(batch).unwrap()));
        while !writer.is_finished() {
            check_random_scan(&mut random, &store, &model, 1);
        }
    });
    check_random_scan(&mut random, &store, &model, 1);
}
