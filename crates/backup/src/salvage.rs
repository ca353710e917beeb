//! Reads the keys of a stopped member from whatever is left of its store and its WAL.
//!
//! Both are only read. The WAL is applied to a temporary store in `checkpoints/salvage`, which begins as the first of these that works:
//!
//! 1. An empty store, if the member's store is damaged and its WAL is complete.
//! 2. A copy of the member's store.
//! 3. Its intact table files.
//! 4. An empty store.

mod error;
pub mod intact;

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use understudy_engine::{Item, stored_item};
use understudy_store::{
    KeyRange, RocksConfig, RocksStore, ScanEntry, Store, StoreError, check_replayable, stored_position,
};
use understudy_types::data_dir::{CHECKPOINTS, STORE, WAL};
use understudy_types::text::with_causes;
use understudy_types::{FileError, Position, SystemId};
use understudy_wal::OfflineLog;

pub use self::error::SalvageError;
use self::intact::{IntactPart, check_reaches, check_same_history, check_watermark, open_log, wal_fault};
use crate::checkpoint;
use crate::lock::lock;

const BATCH_BYTES_MAX: u64 = 1 << 20;

/// All methods block on IO.
pub struct Salvage {
    pub system_id: SystemId,
    pub position: Position,
    /// What is wrong with the store, if the WAL has replaced it without a loss.
    pub rebuilt: Option<String>,
    /// What could not be read, as sentences. Each page may add some, and the caller takes them out.
    pub losses: Vec<String>,
    store: RocksStore,
    /// `None` after the last page.
    rest: Option<KeyRange>,
    _scratch: Scratch,
    _lock: File,
}

struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        checkpoint::remove(&self.0);
        // This fails if anything else is in it. An empty one would keep a server that runs as another user from writing there.
        drop(self.0.parent().map(fs::remove_dir));
    }
}

impl Salvage {
    /// An empty `end` means no upper bound.
    pub fn open(data_dir: &Path, start: Bytes, end: Bytes) -> Result<Self, SalvageError> {
        let has = |name| data_dir.join(name).try_exists().map_err(FileError::of("read", data_dir));
        if !has(STORE)? && !has(WAL)? {
            return Err(SalvageError::NoData { path: data_dir.to_owned() });
        }
        let held = lock(data_dir)?;
        // A checkpoint that the server has left may have files that the store has lost.
        let scratch = Scratch(data_dir.join(CHECKPOINTS).join("salvage"));
        checkpoint::remove(&scratch.0);
        fs::create_dir_all(&scratch.0).map_err(FileError::of("create", &scratch.0))?;

        let log = open_log(data_dir);
        let system_id = log.as_ref().map(OfflineLog::system_id).unwrap_or_default();
        let config = RocksConfig::new(scratch.0.join(STORE), system_id);
        let mut losses = Vec::new();
        let (store, rebuilt) = match IntactPart::find(data_dir) {
            Ok(IntactPart::CompleteWal { store_fault }) => (RocksStore::open(&config), Some(store_fault)),
            Ok(IntactPart::StoreAndWal) | Err(_) => (copy_store(data_dir, &config, &mut losses), None),
        };
        let store = store?;

        let system_id = store.system_id();
        let reached = match log.and_then(|log| check_same_history(&log, system_id, store.applied()).map(|()| log)) {
            Ok(log) => {
                let watermark = check_watermark(data_dir);
                let reached = replay(&log, watermark.is_ok(), &store, &mut losses)?;
                watermark.and(reached)
            }
            Err(why) => Err(why),
        };
        let position = store.applied();
        if let Err(why) = reached {
            losses.push(format!("commits after {} may be missing: {why}", position.lsn));
        }

        let rest = Some(KeyRange { start, end: (!end.is_empty()).then_some(end) });
        Ok(Self { system_id, position, rebuilt, losses, store, rest, _scratch: scratch, _lock: held })
    }

    /// `None` after the last page. Earlier ones may be empty.
    pub fn next_page(&mut self) -> Result<Option<Vec<Item>>, SalvageError> {
        let Some(rest) = self.rest.take() else { return Ok(None) };
        let page = self.store.salvage(&rest)?;
        self.rest = page.next.map(|start| KeyRange { start, ..rest });
        if let Some((keys, error)) = page.skipped {
            self.losses.push(format!("the keys {} are skipped: {}", range_text(&keys), with_causes(&error)));
        }

        let mut snapshot = self.store.snapshot(self.position.lsn);
        let mut items = Vec::new();
        for entry in page.entries {
            match stored_item(&mut *snapshot, entry.clone()) {
                Ok(item) => items.push(item),
                Err(error) => {
                    let ScanEntry { key, value, version, meta } = entry;
                    self.losses.push(format!("\"{}\" lacks its TTL: {}", key.escape_ascii(), with_causes(&error)));
                    items.push(Item { key, value, version, meta, ttl: None });
                }
            }
        }
        Ok(Some(items))
    }
}

fn copy_store(data_dir: &Path, config: &RocksConfig, losses: &mut Vec<String>) -> Result<RocksStore, StoreError> {
    let from = data_dir.join(STORE);
    let copy = match stored_position(&from) {
        Ok(None) => {
            losses.push(format!("only the keys in the WAL are read: store {} is missing or empty", from.display()));
            return RocksStore::open(config);
        }
        Ok(Some(_)) => check_replayable(&from, &data_dir.join(WAL)).and_then(|()| RocksStore::open_copy(&from, config)),
        Err(error) => Err(error),
    };
    let why = match copy {
        Err(error) if error.fault().is_some() => with_causes(&error),
        copy => return copy,
    };

    losses.push(format!("only intact table files are read, so keys may be missing, outdated or undeleted: {why}"));
    checkpoint::remove(&config.dir);
    RocksStore::open_intact_tables(&from, config).or_else(|error| {
        losses.push(format!("only the keys in the WAL are read: {}", with_causes(&error)));
        checkpoint::remove(&config.dir);
        RocksStore::open(config)
    })
}

/// Applies the readable records that `store` lacks. After damage it continues in a later segment, because a record begins
/// there. The inner error says why the end of the WAL was not reached.
fn replay(
    log: &OfflineLog,
    has_watermark: bool,
    store: &RocksStore,
    losses: &mut Vec<String>,
) -> Result<Result<(), String>, StoreError> {
    let size = log.segment_size();
    let applied = store.applied().lsn.max(size.log_start());
    let mut at = if has_watermark { applied.min(log.watermark()) } else { applied };
    loop {
        let mut batch = Vec::new();
        let visited = log.visit_remains(at, |record| {
            let is_full = record.end.saturating_since(at) >= BATCH_BYTES_MAX;
            batch.push(record);
            if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let from = at;
        at = batch.last().map_or(from, |record| record.end);
        batch.retain(|record| record.end > applied);
        store.apply(&batch)?;

        match visited {
            Ok(_) if at == from => return Ok(check_reaches(at, applied)),
            Ok(_) => {}
            Err(error) => {
                let next = size.start_of(size.segment_of(at).next()).max(log.first());
                if next >= log.watermark() {
                    return Ok(Err(wal_fault(error)));
                }
                losses.push(format!("the commits from {at} to {next} are skipped: {}", wal_fault(error)));
                at = next;
            }
        }
    }
}

fn range_text(KeyRange { start, end }: &KeyRange) -> String {
    let start = match start.strip_suffix(&[0]) {
        Some(last) => format!("after \"{}\"", last.escape_ascii()),
        None => format!("from \"{}\" on", start.escape_ascii()),
    };
    match end {
        Some(end) => format!("{start} and before \"{}\"", end.escape_ascii()),
        None => start,
    }
}
