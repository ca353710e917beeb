//! The sweeper, a thread of the store. It removes deletions that hide no older versions any more (see
//! [`super::collect`]), and rewrites files that contain garbage (see [`super::rounds`]).
//!
//! It never changes an answer: it removes only versions at or below the durable horizon, and all versions of a key in
//! one batch, so that a read at or above the horizon finds no value before and after. It does not change the applied
//! position.
//!
//! Damage stops the sweeper, and the next write of the store also fails, because no read may ever touch the damaged data.
//! After other errors, the sweeper continues with its next task.

use std::sync::Arc;
use std::thread::JoinHandle;

use rocksdb::{DB, ErrorKind, WriteBatch};
use understudy_types::Lsn;

use super::collect::{Collection, Task};
use super::rounds::{Rounds, compact};
use super::writable::write;
use super::{TAG_DELETION, options};
use crate::api::is_no_space;
use crate::key;

/// The number of keys whose versions are deleted in one batch.
const KEYS_PER_BATCH: usize = 256;
/// The maximum number of versions of one key in a batch. Keys with more wait until compactions have dropped some.
const VERSIONS_MAX: usize = 4_096;

/// The handle of the thread, which ends when the handle is dropped.
#[derive(Debug)]
pub(super) struct Sweeper {
    collection: Arc<Collection>,
    db: Arc<DB>,
    thread: Option<JoinHandle<()>>,
}

impl Sweeper {
    pub(super) fn start(db: &Arc<DB>, collection: &Arc<Collection>) -> std::io::Result<Self> {
        let (own_db, own) = (Arc::clone(db), Arc::clone(collection));
        let thread = std::thread::Builder::new().name("store-sweeper".to_owned()).spawn(move || run(&own_db, &own))?;
        Ok(Self { collection: Arc::clone(collection), db: Arc::clone(db), thread: Some(thread) })
    }
}

impl Drop for Sweeper {
    fn drop(&mut self) {
        self.collection.stop();
        // Cancels a compaction that the thread may be waiting for.
        self.db.cancel_all_background_work(false);
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

fn run(db: &DB, collection: &Collection) {
    let mut rounds = Rounds::new(collection.durable.get());
    while let Task::Sweep(prefixes) = collection.next_task(rounds.due_at()) {
        let swept = sweep_all(db, collection, &prefixes, &mut rounds);
        match swept.and_then(|()| rounds.step(db, collection)) {
            Ok(()) => {}
            // The next compaction or round reports the keys again.
            Err(error) if is_no_space(&error) => {}
            Err(error) if error.kind() == ErrorKind::Corruption => {
                collection.fail(error);
                return;
            }
            Err(error) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot remove old versions yet; trying again later"
                );
            }
        }
    }
}

fn sweep_all(
    db: &DB,
    collection: &Collection,
    prefixes: &[Vec<u8>],
    rounds: &mut Rounds,
) -> Result<(), rocksdb::Error> {
    for prefixes in prefixes.chunks(KEYS_PER_BATCH) {
        if collection.stopping() {
            break;
        }
        sweep(db, prefixes, collection.durable.get().versions_below)?;
        rounds.note_change();
    }
    Ok(())
}

/// Compacts all versions and request ids. Blocks until this is done or the store is closed.
pub(super) fn compact_all(db: &DB) {
    for name in [options::DATA, options::REQUESTS] {
        compact(db, name, None, None);
    }
}

/// For each key whose newest version at or below `horizon` is a deletion, deletes all versions up to there.
fn sweep(db: &DB, prefixes: &[Vec<u8>], horizon: Lsn) -> Result<(), rocksdb::Error> {
    let family = db.cf_handle(options::DATA).expect("every column family is opened with the store");
    let mut batch = WriteBatch::default();
    for prefix in prefixes {
        let mut versions = Vec::new();
        let mut iterator = db.raw_iterator_cf_opt(&family, options::single_key());
        iterator.seek(key::with_version(prefix.clone(), horizon));
        while let Some((encoded, stored)) = iterator.item() {
            let same_key = key::split_version(encoded).is_some_and(|(found, _)| found == &prefix[..]);
            let kept = versions.is_empty() && stored.first() != Some(&TAG_DELETION);
            if !same_key || kept || versions.len() > VERSIONS_MAX {
                break;
            }
            versions.push(encoded.to_vec());
            iterator.next();
        }
        iterator.status()?;
        if versions.len() <= VERSIONS_MAX {
            versions.iter().for_each(|encoded| batch.delete_cf(&family, encoded));
        }
    }
    if batch.is_empty() { Ok(()) } else { write(db, batch) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::time::{Duration, Instant};

    use understudy_types::{SystemId, TimelineId};
    use understudy_wal::{CommitRecord, DecodedRecord, GcHorizon, Op, Record};

    use super::super::{RocksConfig, RocksStore};
    use super::*;
    use crate::api::Store;

    #[test]
    fn after_a_sweep_of_a_bad_block_the_next_write_reports_damage() {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap();
        let apply = |end: u64, record| {
            let (start, end, timeline) = (Lsn::new(end - 1), Lsn::new(end), TimelineId::FIRST);
            store.apply(&[DecodedRecord { start, end, timeline, time_us: 0, record }]).unwrap();
        };
        let key = |number: u64| number.to_be_bytes().repeat(50);
        for number in 1..=2_000 {
            let op = Op::Put { key: key(number).into(), value: bytes::Bytes::new() };
            apply(number + 1, Record::Commit(CommitRecord { request_id: None, ops: vec![op] }));
        }
        let horizon = GcHorizon { versions_below: Lsn::new(2_001), requests_below: Lsn::new(2_001) };
        apply(2_002, Record::GcHorizon(horizon));
        store.flush().unwrap();
        for entry in std::fs::read_dir(dir.path()).unwrap() {
            let path = entry.unwrap().path();
            let size = path.metadata().unwrap().len();
            if path.extension().is_some_and(|extension| extension == "sst") && size > 30_000 {
                std::fs::File::options().write(true).open(&path).unwrap().write_all_at(&[0xA5; 64], size / 2).unwrap();
            }
        }
        // Simulates the reports of a compaction.
        (1..=2_000).for_each(|number| store.collection.report_deletion(&key::encode_prefix(&key(number))));
        let deadline = Instant::now() + Duration::from_secs(20);
        let error = loop {
            if let Err(error) = store.flush() {
                break error;
            }
            assert!(Instant::now() < deadline, "no write reports the damage");
            std::thread::yield_now();
        };
        assert!(error.is_damage() && error.to_string().contains("sweep deletions"), "{error}");
    }
}
