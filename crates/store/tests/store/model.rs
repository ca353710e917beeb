//! Compares the store on disk with the model after random commits, flushes and restarts (INV-REDO).

use bytes::Bytes;
use proptest::prelude::*;
use understudy_store::{
    KeyRange, MemoryStore, Order, PageLimit, RocksConfig, RocksStore, Scan, ScanEntry, Space, Store, StoreError, Values,
};
use understudy_types::{Lsn, Position, RequestId, SystemId, TimelineId};
use understudy_wal::{CommitRecord, DecodedRecord, Expiry, KeyMeta, Op, Record};

use crate::common::*;

fn keys(entries: &[ScanEntry]) -> Vec<&[u8]> {
    entries.iter().map(|entry| &entry.key[..]).collect()
}

#[derive(Debug, Clone)]
enum Step {
    Apply(Vec<(Vec<Op>, Option<u8>)>),
    Flush,
    Reopen,
}

fn user_key() -> impl Strategy<Value = Bytes> {
    let byte = prop_oneof![Just(0_u8), Just(1), Just(b'a'), Just(0xFE), Just(0xFF)];
    proptest::collection::vec(byte, 1..4).prop_map(Bytes::from)
}

fn op() -> impl Strategy<Value = Op> {
    let value = proptest::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from);
    prop_oneof![
        1 => (user_key(), 1_u64..99, 0_u64..3).prop_map(|(key, created, deadline)| {
            let expiry = if deadline == 0 { Expiry::Never } else { Expiry::At(deadline) };
            Op::Put { key, value: "v".into(), meta: KeyMeta { created: Lsn::new(created), writes: 2, expiry, ..KeyMeta::default() } }
        }),
        3 => (user_key(), value).prop_map(|(key, value)| Op::put(key, value)),
        1 => user_key().prop_map(|key| Op::Delete { key }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let commit = (proptest::collection::vec(op(), 0..6), proptest::option::of(0_u8..20));
    prop_oneof![
        6 => proptest::collection::vec(commit, 0..5).prop_map(Step::Apply),
        1 => Just(Step::Flush),
        1 => Just(Step::Reopen),
    ]
}

fn commits_of(batch: Vec<(Vec<Op>, Option<u8>)>, lsn: &mut u64) -> Vec<DecodedRecord> {
    let next = |(ops, request): (Vec<Op>, Option<u8>)| {
        *lsn += 7;
        let request_id = request.map(|byte| RequestId::new([byte; 16]));
        let timeline = TimelineId::new(1 + u32::try_from(*lsn / 70).unwrap());
        let (system, ops) = ops.into_iter().partition(|op| op.value().len() % 4 == 3);
        let commit = Record::Commit(CommitRecord { request_id, ops, system, ..CommitRecord::default() });
        DecodedRecord { timeline, time_us: lsn.cast_signed(), ..record(*lsn, commit) }
    };
    batch.into_iter().map(next).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn behaves_like_the_model(
        steps in proptest::collection::vec(step(), 1..20),
        probes in proptest::collection::vec((user_key(), proptest::option::of(user_key()), 0_u64..400), 1..20),
        limit in (1_usize..5, 1_usize..60),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let model = MemoryStore::new();
        let mut store = Some(open(dir.path()));
        let (mut lsn, mut written) = (100, Vec::new());
        for step in steps {
            let rocks = store.as_ref().unwrap();
            match step {
                Step::Apply(batch) => {
                    written.extend(batch.iter().flat_map(|(ops, _)| ops).map(|op| op.key().clone()));
                    let commits = commits_of(batch, &mut lsn);
                    rocks.apply(&commits).unwrap();
                    model.apply(&commits).unwrap();
                }
                Step::Flush => prop_assert_eq!(rocks.flush().unwrap(), model.flush().unwrap()),
                Step::Reopen => {
                    rocks.flush().unwrap();
                    drop(store.take());
                    store = Some(open(dir.path()));
                }
            }
            let rocks = store.as_ref().unwrap();
            prop_assert_eq!(rocks.applied(), model.applied());
            prop_assert_eq!(rocks.has_metadata(), model.has_metadata());
            prop_assert_eq!(rocks.last_time_us().unwrap(), model.last_time_us().unwrap());
            // These reads fill the cache of the newest versions, which the next steps must keep right. The last one passes it by.
            for at in [lsn - 20, lsn, u64::MAX].map(Lsn::new) {
                for key in &written {
                    prop_assert_eq!(rocks.get(key, at).unwrap(), model.get(key, at).unwrap());
                }
            }
        }
        let rocks = store.as_ref().unwrap();
        let limit = PageLimit { entries_max: limit.0, bytes_max: limit.1 };
        for (start, end, at) in probes {
            let at = Lsn::new(90 + at);
            prop_assert_eq!(rocks.get(&start, at).unwrap(), model.get(&start, at).unwrap());
            let range = KeyRange { start, end };
            prop_assert_eq!(scan_all(rocks, &range, at, limit), scan_all(&model, &range, at, limit));
            let mut snapshot = rocks.snapshot(at);
            prop_assert_eq!(snapshot.get(Space::User, &range.start, Values::Read).unwrap(), model.get(&range.start, at).unwrap());
            prop_assert_eq!(snapshot.last_write(&range.start).unwrap(), model.snapshot(at).last_write(&range.start).unwrap());
            for (space, values) in [(Space::System, Values::Read), (Space::User, Values::Omit)] {
                prop_assert_eq!(snapshot.get(space, &range.start, values).unwrap(), model.snapshot(at).get(space, &range.start, values).unwrap());
                let scan = Scan { space, values, ..Scan::new(range.clone(), limit) };
                let mut expected = pages_of(&model, scan.clone(), at);
                prop_assert_eq!(&pages_of(rocks, scan.clone(), at), &expected);
                expected.reverse();
                for store in [rocks as &dyn Store, &model] {
                    prop_assert_eq!(&pages_of(store, Scan { order: Order::Descending, ..scan.clone() }, at), &expected);
                }
            }
        }
        for byte in 0..20 {
            let id = RequestId::new([byte; 16]);
            prop_assert_eq!(rocks.request(&id).unwrap(), model.request(&id).unwrap());
        }
    }

    #[test]
    fn after_a_crash_replay_restores_the_content(
        batches in proptest::collection::vec(proptest::collection::vec(
            (proptest::collection::vec(op(), 0..6), proptest::option::of(0_u8..20)), 1..4), 1..10),
        flushed_after in 0_usize..10,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let mut lsn = 100;
        let batches: Vec<_> = batches.into_iter().map(|batch| commits_of(batch, &mut lsn)).collect();
        for (count, batch) in batches.iter().enumerate() {
            store.apply(batch).unwrap();
            if count == flushed_after {
                store.flush().unwrap();
            }
        }
        let (end, durable) = (store.applied(), store.durable_applied().unwrap());
        let copy = copy_of_files(dir.path());
        let crashed = open(copy.path());
        prop_assert_eq!(crashed.applied(), durable);
        let model = MemoryStore::new();
        let all: Vec<_> = batches.into_iter().flatten().collect();
        let (before, after): (Vec<_>, Vec<_>) = all.iter().cloned().partition(|commit| commit.end <= durable.lsn);
        model.apply(&before).unwrap();
        let everything = KeyRange::default();
        let limit = PageLimit { entries_max: 100, bytes_max: 10_000 };
        prop_assert_eq!(scan_all(&crashed, &everything, Lsn::MAX, limit), scan_all(&model, &everything, Lsn::MAX, limit));
        crashed.apply(&after).unwrap();
        prop_assert_eq!(crashed.applied(), end);
        prop_assert_eq!(scan_all(&crashed, &everything, Lsn::MAX, limit), scan_all(&store, &everything, Lsn::MAX, limit));
    }
}

#[test]
fn keys_that_are_prefixes_of_each_other_are_distinct() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let all: [&[u8]; 8] = [b"\0", b"\0\0", b"\0\x01", b"\0\xFF", b"a", b"a\0", b"a\0\xFF", b"\xFF\xFF"];
    let ops = all.iter().map(|key| put(key, key)).collect();
    store.apply(&[commit(10, ops)]).unwrap();
    let entries = scan_all(&store, &KeyRange::default(), Lsn::new(10), PageLimit { entries_max: 2, bytes_max: 100 });
    assert_eq!(keys(&entries), all);
    for key in all {
        assert_eq!(store.get(key, Lsn::new(10)).unwrap().unwrap().value, key);
    }
    let range = KeyRange { start: Bytes::from_static(b"a"), end: Some(Bytes::from_static(b"a\0\xFF")) };
    let entries = scan_all(&store, &range, Lsn::new(10), PageLimit { entries_max: 9, bytes_max: 100 });
    assert_eq!(keys(&entries), [&b"a"[..], b"a\0"]);
    let backwards = KeyRange { start: Bytes::from_static(b"b"), end: Some(Bytes::from_static(b"a")) };
    assert!(store.scan(&backwards, Lsn::MAX, PageLimit { entries_max: 9, bytes_max: 9 }).unwrap().entries.is_empty());
}

#[test]
fn the_last_operation_of_a_commit_on_a_key_wins() {
    let dir = tempfile::tempdir().unwrap();
    let (rocks, memory) = (open(dir.path()), MemoryStore::new());
    let stores: [&dyn Store; 2] = [&rocks, &memory];
    for store in stores {
        let ops = vec![put(b"a", b"1"), delete(b"a"), put(b"b", b"1"), put(b"b", b"2"), put(b"c", b"1"), delete(b"c")];
        store.apply(&[commit(10, ops), commit(20, vec![delete(b"b")])]).unwrap();
        assert_eq!(store.get(b"a", Lsn::new(10)).unwrap(), None);
        assert_eq!(store.get(b"b", Lsn::new(10)).unwrap().unwrap().value, "2");
        assert_eq!(store.get(b"b", Lsn::new(20)).unwrap(), None);
        assert_eq!(store.get(b"c", Lsn::new(10)).unwrap(), None);
    }
}

#[test]
fn many_deleted_keys_in_a_row_end_a_page_early() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let name = |number: u32| format!("key-{number:06}").into_bytes();
    let puts = (0..10_000).map(|number| put(&name(number), b"x")).collect();
    let deletes = (0..9_999).map(|number| delete(&name(number))).collect();
    store.apply(&[commit(10, puts), commit(20, deletes)]).unwrap();
    let limit = PageLimit { entries_max: 10, bytes_max: 1_000 };
    let first = store.scan(&KeyRange::default(), Lsn::new(20), limit).unwrap();
    assert!(first.entries.is_empty() && first.next.is_some());
    assert_eq!(keys(&scan_all(&store, &KeyRange::default(), Lsn::new(20), limit)), [name(9_999)]);
    assert_eq!(scan_all(&store, &KeyRange::default(), Lsn::new(10), limit).len(), 10_000);
}

#[test]
fn a_scan_skips_the_older_versions_of_a_key() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let commits: Vec<_> =
        (1..200).map(|number| commit(number * 10, vec![put(b"hot", number.to_string().as_bytes())])).collect();
    store.apply(&commits).unwrap();
    store.apply(&[commit(5_000, vec![put(b"hou", b"next")])]).unwrap();
    let limit = PageLimit { entries_max: 10, bytes_max: 1_000 };
    for at in [10, 500, 1_990] {
        let entries = scan_all(&store, &KeyRange::default(), Lsn::new(at), limit);
        assert_eq!(keys(&entries), [b"hot"]);
        assert_eq!(entries[0].value, (at / 10).to_string());
    }
    assert_eq!(keys(&scan_all(&store, &KeyRange::default(), Lsn::MAX, limit)), [b"hot", b"hou"]);
    assert!(scan_all(&store, &KeyRange::default(), Lsn::new(9), limit).is_empty());
}

#[test]
fn an_automatic_flush_persists_data_and_position_together() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let value = vec![0x5A; 64 << 10];
    let mut lsn = 100;
    // The memtables are small, so RocksDB flushes by itself at some point.
    while store.durable_applied().unwrap() == Position::default() {
        lsn += 10;
        let incompressible: Vec<u8> =
            value.iter().zip(0_u64..).map(|(byte, at)| byte ^ (at * lsn).to_le_bytes()[1]).collect();
        store.apply(&[commit(lsn, vec![put(lsn.to_string().as_bytes(), &incompressible)])]).unwrap();
        assert!(lsn < 100_000, "never flushed");
    }
    let copy = copy_of_files(dir.path());
    let crashed = open(copy.path());
    let durable = crashed.applied();
    assert!(durable.lsn.is_valid() && durable.lsn <= Lsn::new(lsn));
    let entries =
        scan_all(&crashed, &KeyRange::default(), Lsn::MAX, PageLimit { entries_max: 100, bytes_max: 1 << 30 });
    assert_eq!(entries.len() as u64, (durable.lsn.get() - 100) / 10);
}

#[test]
fn rejects_records_that_do_not_continue_the_applied_position() {
    let dir = tempfile::tempdir().unwrap();
    let (rocks, memory) = (open(dir.path()), MemoryStore::new());
    let stores: [&dyn Store; 2] = [&rocks, &memory];
    for store in stores {
        store.apply(&[commit(10, vec![put(b"a", b"1")])]).unwrap();
        let at = |lsn| Position::new(TimelineId::FIRST, Lsn::new(lsn));
        for records in [
            vec![commit(10, vec![])],
            vec![commit(20, vec![]), commit(15, vec![])],
            vec![commit(20, vec![]), record(20, Record::Noop)],
            vec![record(9, Record::Noop)],
        ] {
            assert!(matches!(store.apply(&records), Err(StoreError::OutOfOrder { .. })), "{records:?}");
        }
        assert_eq!(store.applied(), at(10));
        store.apply(&[commit(20, vec![]), record(30, Record::Noop)]).unwrap();
        assert_eq!(store.applied(), at(30));
    }
}

#[test]
fn rejects_the_store_of_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()));
    let config = RocksConfig::new(dir.path(), SystemId::new(8));
    let error = RocksStore::open(&config).unwrap_err();
    assert!(matches!(error, StoreError::Foreign { found: SYSTEM, .. }), "{error}");
    assert!(error.to_string().contains("0000000000000007"), "{error}");
}

#[test]
fn a_store_is_given_to_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.apply(&[commit(10, vec![put(b"a", b"1")])]).unwrap();
    store.flush().unwrap();
    let applied = store.applied();
    drop(store);
    let (old, new) = (RocksConfig::new(dir.path(), SYSTEM), SystemId::new(8));
    for _ in 0..2 {
        assert_eq!(RocksStore::reassign(&old, new).unwrap(), applied);
    }
    assert!(matches!(RocksStore::open(&old), Err(StoreError::Foreign { found, .. }) if found == new));
    let store = RocksStore::open(&RocksConfig::new(dir.path(), new)).unwrap();
    assert_eq!(store.get(b"a", applied.lsn).unwrap().unwrap().value, "1");
    let third = RocksConfig::new(dir.path(), SystemId::new(9));
    drop(store);
    assert!(matches!(RocksStore::reassign(&third, SYSTEM), Err(StoreError::Foreign { .. })));
}

#[test]
fn rejects_a_store_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let _open = open(dir.path());
    let error = RocksStore::open(&RocksConfig::new(dir.path(), SYSTEM)).unwrap_err();
    assert!(matches!(error, StoreError::Rocks { .. }), "{error}");
}

/// A version that is cached must not stand in for a newer one that is not.
#[test]
fn a_cached_read_fails_or_gives_the_newest_version() {
    let dir = tempfile::tempdir().unwrap();
    let key = |number: u64| format!("key-{number:04}").into_bytes();
    // All blocks fit into the default cache, so every read keeps its block.
    let store = RocksStore::open(&RocksConfig::new(dir.path(), SYSTEM)).unwrap();
    let cached = |number| {
        let mut snapshot = store.cached_snapshot(store.applied().lsn).unwrap();
        let found = snapshot.get(Space::User, &key(number), Values::Read);
        found.map(|found| found.map(|found| found.version.lsn))
    };
    for lsn in [10, 20] {
        // Only the block cache takes values of this size.
        let ops = (0..1_000).map(|number| put(&key(number), &noise(number, 1_100))).collect();
        store.apply(&[commit(lsn, ops)]).unwrap();
        store.flush().unwrap();
        assert!(cached(500).is_err(), "its block was never read");
        store.get(&key(500), Lsn::new(lsn)).unwrap().unwrap();
        assert_eq!(cached(500).unwrap(), Some(Lsn::new(lsn)));
        assert!((0..1_000).filter_map(|number| cached(number).ok()).all(|found| found == Some(Lsn::new(lsn))));
    }
}

#[test]
fn a_key_that_was_read_stays_cached_through_writes_and_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for (lsn, value) in [(10, b"old"), (20, b"new")] {
        store.get(b"read", store.applied().lsn).unwrap();
        store.apply(&[commit(lsn, vec![put(b"read", value), put(b"unread", value)])]).unwrap();
        store.flush().unwrap();
    }
    let mut cached = store.cached_snapshot(Lsn::new(20)).unwrap();
    assert_eq!(cached.get(Space::User, b"read", Values::Read).unwrap().unwrap().value, "new");
    assert!(cached.get(Space::User, b"unread", Values::Read).is_err());
}

/// Every other value is too large for the cache of the newest versions, so the reader keeps adding the key while it is written.
#[test]
fn reads_beside_writes_find_the_version_of_their_position() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let write = |lsn| store.apply(&[commit(lsn, vec![put(b"k", &vec![0; lsn as usize % 2 * 1_100])])]).unwrap();
    write(10);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (11..10_000).for_each(write));
        let mut at = Lsn::new(10);
        while !writer.is_finished() {
            // The first read is at a position that the writer may have passed long ago.
            for at in [std::mem::replace(&mut at, store.applied().lsn), at] {
                assert_eq!(store.get(b"k", at).unwrap().unwrap().version.lsn, at);
            }
        }
    });
}
