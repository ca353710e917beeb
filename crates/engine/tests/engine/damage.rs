//! A read that finds damage, or meets an IO error, does not end the engine.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use understudy_engine::{Engine, ReadError, SystemClock};
use understudy_store::usage::UsageCounter;
use understudy_store::{
    KeyRange, MemoryStore, PageLimit, Scan, ScanPage, Snapshot, Space, Store, StoreError, UsedRequest, Values,
    VersionedValue,
};
use understudy_types::{Lsn, Position, RequestId, WatchExt};
use understudy_wal::{DecodedRecord, GcHorizon};

use crate::common::*;

/// A store whose reads fail with `error`.
struct FailingStore {
    inner: Arc<MemoryStore>,
    error: fn() -> StoreError,
}

fn damaged() -> StoreError {
    StoreError::Corrupt { path: PathBuf::from("/node/store"), what: "a key" }
}

fn io_error() -> StoreError {
    let source = std::io::Error::from_raw_os_error(5);
    StoreError::List { path: PathBuf::from("/node/store"), source }
}

/// Fails for the keys of users.
struct FailingSnapshot(fn() -> StoreError);

impl Snapshot for FailingSnapshot {
    fn get(&mut self, space: Space, _key: &[u8], _values: Values) -> Result<Option<VersionedValue>, StoreError> {
        if space == Space::User { Err((self.0)()) } else { Ok(None) }
    }

    fn last_write(&mut self, _key: &[u8]) -> Result<Lsn, StoreError> {
        Err((self.0)())
    }

    fn scan(&mut self, scan: &Scan) -> Result<ScanPage, StoreError> {
        if scan.space == Space::User { Err((self.0)()) } else { Ok(ScanPage::default()) }
    }
}

impl Store for FailingStore {
    fn applied(&self) -> Position {
        self.inner.applied()
    }

    fn last_time_us(&self) -> Result<Option<i64>, StoreError> {
        self.inner.last_time_us()
    }

    fn durable_applied(&self) -> Result<Position, StoreError> {
        self.inner.durable_applied()
    }

    fn apply(&self, records: &[DecodedRecord]) -> Result<(), StoreError> {
        self.inner.apply(records)
    }

    fn count_usage(&self, counter: &mut UsageCounter, at: Lsn) -> Result<bool, StoreError> {
        self.inner.count_usage(counter, at)
    }

    fn horizon(&self) -> GcHorizon {
        self.inner.horizon()
    }

    fn has_metadata(&self) -> bool {
        self.inner.has_metadata()
    }

    fn snapshot(&self, _at: Lsn) -> Box<dyn Snapshot + '_> {
        Box::new(FailingSnapshot(self.error))
    }

    fn request(&self, id: &RequestId) -> Result<Option<UsedRequest>, StoreError> {
        self.inner.request(id)
    }

    fn flush(&self) -> Result<Position, StoreError> {
        self.inner.flush()
    }

    fn checkpoint(&self, dir: &Path) -> Result<Position, StoreError> {
        self.inner.checkpoint(dir)
    }
}

fn open(disk: &Disk, error: fn() -> StoreError) -> Engine {
    let store = FailingStore { inner: Arc::clone(&disk.store), error };
    Engine::open(config(), Arc::new(disk.files.clone()), Arc::new(store), Arc::new(SystemClock)).unwrap()
}

fn read(engine: &Engine, kind: usize) -> ReadError {
    let at = engine.visible().get().lsn;
    match kind {
        0 => engine.get(b"a", at).unwrap_err(),
        _ => engine.scan(&Scan::new(KeyRange::default(), PageLimit { entries_max: 1, bytes_max: 1 }), at).unwrap_err(),
    }
}

#[test]
fn a_read_that_finds_damage_fails_alone() {
    for kind in 0..2 {
        let engine = open(&Disk::new(), damaged);
        assert!(matches!(read(&engine, kind), ReadError::Store(_)));
        assert!(engine.unreadable().is_some());
        assert!(engine.failure().get().is_none());
    }
}

#[test]
fn an_io_error_of_a_read_does_not_end_the_engine() {
    for kind in 0..2 {
        let engine = open(&Disk::new(), io_error);
        assert!(matches!(read(&engine, kind), ReadError::Store(_)));
        assert!(engine.failure().get().is_none());
    }
}

#[tokio::test]
async fn a_precondition_that_finds_damage_fails_alone() {
    let engine = open(&Disk::new(), damaged);
    let start = SIZE.log_start();
    let opening = engine.clone();
    let opened = tokio::task::spawn_blocking(move || opening.open_primary(&history(&[(1, start)]), start)).await;
    opened.unwrap().unwrap();
    confirm(&engine);
    let preconditions = requires("a", understudy_engine::Condition::Absent);
    let asked = crate::writes::Commit { preconditions, ..local(vec![put("a", "1")]) };
    assert_eq!(commit(&engine, asked).await.unwrap_err(), understudy_engine::CommitError::Unreadable);
    assert!(engine.unreadable().is_some());
    assert!(engine.primary_timeline().is_some());
}
