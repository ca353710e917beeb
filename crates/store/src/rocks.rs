//! The store on disk. It uses RocksDB with RocksDB's own WAL disabled, because the node already has a WAL.
//!
//! Each batch contains the data and the applied position, and all column families are flushed atomically, also when
//! RocksDB starts a flush by itself. After a crash the store therefore matches its applied position exactly, and
//! replay from there restores the content (INV-REDO). Code that writes without a batch or flushes a single column
//! family would break this; `clippy.toml` of this crate forbids the calls.
//!
//! ```text
//! data      encoded key      | complement of the LSN  ->  tag (0 deletion, 1 put, 2 put with metadata) |
//!                                                         timeline u32 LE | metadata (tag 2) | value
//! requests  request id       | complement of the LSN  ->  see the module `requests`
//! meta      "applied"                                 ->  LSN u64 LE | timeline u32 LE
//!           "horizon"                                 ->  versions below u64 LE | requests below u64 LE
//!           "format"                                  ->  version u32 LE | system id u64 LE
//!           "deletions"                               ->  see the module `deletions`
//!           "counts"                                  ->  see the module `counts::record`
//! ```

mod batch;
mod cache;
mod checkpoint;
mod compaction;
mod counts;
mod cursor;
mod damage;
mod deletions;
mod encoding;
mod gc;
mod long_read;
mod options;
mod page;
mod requests;
mod salvage;
mod shared;
mod snapshot;
mod statistics;
mod table_check;
mod tuning;
mod usage;
mod writable;

pub use checkpoint::checkpoint_files;
pub use damage::{check_files, check_manifest, check_replayable, forget_passed_fault, marked_damage, stored_position};
pub use options::RocksConfig;
pub use salvage::SalvagedPage;
pub use table_check::check_table;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rocksdb::{BoundColumnFamily, DB, ReadTier, WriteBatch, properties};
use understudy_types::{Lsn, Position, RequestId, SystemId};
use understudy_wal::{DecodedRecord, GcHorizon, Record};

use self::batch::{Entries, Write};
use self::cache::blocks::BlockCache;
use self::cache::iterators::{IteratorPool, ReadMode};
use self::cache::newest::NewestVersions;
use self::compaction::pacing::{Pace, Pacer};
use self::compaction::sizes::Sizes;
use self::counts::RecordEnd;
use self::deletions::StoredDeletions;
use self::encoding::{
    FORMAT_PLAIN, FORMAT_WITH_METADATA, TAG_DELETION, decode_horizon, decode_position, encode_format, encode_horizon,
    encode_position,
};
use self::gc::sweeper::{self, Sweeper};
use self::shared::Shared;
use self::snapshot::RocksSnapshot;
use self::usage::recent::RecentWrites;
use self::writable::write;
use crate::api::{Snapshot, Store, StoreError, UsedRequest, check_order, raised_horizon};
use crate::usage::{Detail, Grouping, KeyUsage, UsageCounter};
use crate::{KeyRange, StoreStats, key};

const META_APPLIED: &[u8] = b"applied";
const META_LAST_TIME: &[u8] = b"last time";
const META_HORIZON: &[u8] = b"horizon";
const META_FORMAT: &[u8] = b"format";

pub struct RocksStore {
    /// `None` if the store was marked as damaged when it was opened.
    sweeper: Option<Sweeper>,
    iterators: Arc<IteratorPool>,
    newest: NewestVersions,
    db: Arc<DB>,
    /// They own RocksDB's tickers.
    options: rocksdb::Options,
    dir: PathBuf,
    system_id: SystemId,
    has_metadata: AtomicBool,
    shared: Arc<Shared>,
    /// Locked while a batch is written, so that batches are written one after the other.
    applied: Mutex<Position>,
    pacer: Mutex<Pacer>,
    /// A copy for async code, because the pacer may wait for a lock of RocksDB.
    pace: Mutex<Option<Pace>>,
    deletions: Mutex<StoredDeletions>,
    /// Changes only while `applied` is locked.
    counts_record: Mutex<RecordEnd>,
    recent_writes: Mutex<RecentWrites>,
    /// Has a lock of its own, so that async code can read it while a write waits.
    last_time_us: Mutex<Option<i64>>,
    /// The last field, so that it is dropped after the sweeper has ended and the files are closed.
    held: Arc<()>,
}

impl std::fmt::Debug for RocksStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RocksStore")
            .field("dir", &self.dir)
            .field("applied", &*self.applied.lock())
            .finish_non_exhaustive()
    }
}

impl RocksStore {
    /// Can be upgraded for as long as any file of the store is open.
    pub fn held(&self) -> Weak<()> {
        Arc::downgrade(&self.held)
    }

    pub fn system_id(&self) -> SystemId {
        self.system_id
    }

    /// Opens the store, or creates it if it does not exist.
    pub fn open(config: &RocksConfig) -> Result<Self, StoreError> {
        Self::open_with(config, options::database(config))
    }

    fn open_with(config: &RocksConfig, options: rocksdb::Options) -> Result<Self, StoreError> {
        let blocks = BlockCache::new(config);
        let shared = Arc::new(Shared::default());
        let sizes = Sizes::new(config);
        let families = options::column_families(config, &sizes, &blocks, &shared);
        let db = DB::open_cf_descriptors(&options, &config.dir, families).map_err(|source| StoreError::Rocks {
            path: config.dir.clone(),
            action: "open it",
            source,
        })?;

        let db = Arc::new(db);
        let mut store = Self {
            sweeper: None,
            iterators: Arc::new(IteratorPool::new(&db)),
            newest: NewestVersions::new(0, Lsn::INVALID),
            db,
            options,
            dir: config.dir.clone(),
            system_id: config.system_id,
            has_metadata: AtomicBool::default(),
            shared,
            applied: Mutex::default(),
            pacer: Mutex::default(),
            pace: Mutex::default(),
            deletions: Mutex::default(),
            counts_record: Mutex::default(),
            recent_writes: Mutex::new(RecentWrites::new(config.write_buffer_bytes)),
            last_time_us: Mutex::default(),
            held: Arc::default(),
        };

        store.check_format(config.system_id)?;
        store.shared.applied.raise(store.read_horizon(ReadTier::All)?);
        store.refresh_durable_horizon()?;
        let applied = store.read_applied(ReadTier::All)?;
        *store.applied.lock() = applied;
        store.newest = NewestVersions::new(options::newest_bytes(config), applied.lsn);
        store.last_time_us = Mutex::new(store.read_last_time()?);
        store.deletions = Mutex::new(StoredDeletions::read(&store, applied.lsn)?);
        store.shared.start_caches(config, applied.lsn);
        counts::restore(&store);

        if store.damage().is_some() {
            return Ok(store);
        }
        let sweeper = Sweeper::start(&store.db, &store.shared, &store.iterators, blocks, sizes, applied.lsn)
            .map_err(|source| StoreError::Thread { path: store.dir.clone(), source })?;
        store.sweeper = Some(sweeper);
        Ok(store)
    }

    /// Durably makes the store, which must exist and be closed, one of the cluster `to`, and returns its applied position.
    /// May be repeated.
    pub fn reassign(config: &RocksConfig, to: SystemId) -> Result<Position, StoreError> {
        let store = match Self::open(&RocksConfig { system_id: to, ..config.clone() }) {
            Err(StoreError::Foreign { found, .. }) if found == config.system_id => {
                let store = Self::open(config)?;
                store.write_format(to)?;
                store
            }
            opened => opened?,
        };
        Ok(store.applied())
    }

    /// Rejects a store of another format or cluster, and marks a new one as belonging to this cluster.
    fn check_format(&self, system_id: SystemId) -> Result<(), StoreError> {
        let stored =
            self.db.get_cf(&self.family(options::META), META_FORMAT).map_err(self.failed("read the format"))?;
        let Some(stored) = stored else {
            return self.write_format(system_id);
        };
        let (version, system) = stored.split_first_chunk::<4>().ok_or_else(|| self.corrupt("the format"))?;
        let found = u32::from_le_bytes(*version);
        if !(FORMAT_PLAIN..=FORMAT_WITH_METADATA).contains(&found) {
            return Err(StoreError::Format { path: self.dir.clone(), found, expected: FORMAT_WITH_METADATA });
        }
        self.has_metadata.store(found == FORMAT_WITH_METADATA, Ordering::Release);
        let system: [u8; 8] = system.try_into().map_err(|_| self.corrupt("the format"))?;
        let found = SystemId::new(u64::from_le_bytes(system));
        if found != system_id {
            return Err(StoreError::Foreign { path: self.dir.clone(), found, expected: system_id });
        }
        Ok(())
    }

    /// Only for a store that was just opened: beside another flush, only the applied position is sure to reach the disk.
    fn write_format(&self, system_id: SystemId) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        batch.put_cf(&self.family(options::META), META_FORMAT, encode_format(self.has_metadata(), system_id));
        write(&self.db, batch).map_err(self.failed("write the format"))?;
        self.flush().map(|_| ())
    }

    fn read_applied(&self, tier: ReadTier) -> Result<Position, StoreError> {
        let stored = self
            .db
            .get_cf_opt(&self.family(options::META), META_APPLIED, &options::from_tier(tier))
            .map_err(self.failed("read the applied position"))?;
        let Some(stored) = stored else { return Ok(Position::default()) };
        decode_position(&stored).ok_or_else(|| self.corrupt("the applied position"))
    }

    fn read_last_time(&self) -> Result<Option<i64>, StoreError> {
        let stored =
            self.db.get_cf(&self.family(options::META), META_LAST_TIME).map_err(self.failed("read the last time"))?;
        let decode = |stored: Vec<u8>| stored.try_into().map(i64::from_le_bytes).ok();
        stored.map(|stored| decode(stored).ok_or_else(|| self.corrupt("the last time"))).transpose()
    }

    fn read_horizon(&self, tier: ReadTier) -> Result<GcHorizon, StoreError> {
        let stored = self
            .db
            .get_cf_opt(&self.family(options::META), META_HORIZON, &options::from_tier(tier))
            .map_err(self.failed("read the horizon"))?;
        let Some(stored) = stored else { return Ok(GcHorizon::default()) };
        decode_horizon(&stored).ok_or_else(|| self.corrupt("the horizon"))
    }

    /// Reads back the horizon on disk, which limits what is dropped. RocksDB also flushes by itself, so only it
    /// knows.
    fn refresh_durable_horizon(&self) -> Result<(), StoreError> {
        self.shared.raise_durable(self.read_horizon(ReadTier::Persisted)?);
        Ok(())
    }

    /// Rewrites all table files, which frees the space of everything below the durable horizon. Blocks until this is
    /// done; reads and commits continue.
    pub fn compact(&self) {
        self.iterators.release(Instant::now());
        sweeper::compact_all(&self.db, &self.shared);
    }

    /// Updates all caches. Each of them relies on a call after the write, and before the position moves.
    fn note_written(&self, writes: &[Write], until: Lsn) {
        self.recent_writes.lock().offer(writes.iter().map(Write::version));

        // Reads also take these locks, so they are not held for the whole batch.
        for part in writes.chunks(tuning::NOTED_WRITES_MAX) {
            let mut filters = self.shared.key_filters();
            part.iter().for_each(|write| filters.insert(write.bits));
            drop(filters);

            part.iter().for_each(|write| self.newest.note_write(write.bits, write.version()));
            let mut ordered = self.shared.ordered.lock();
            part.iter().for_each(|write| ordered.note_write(write.version()));
        }
        self.newest.note_all_written(until);
        self.shared.ordered.lock().note_all_written(until);
    }

    /// Unlike [`Store::flush`], this may be called while `applied` is locked.
    fn flush_written(&self) -> Result<Position, StoreError> {
        self.check_sweeper()?;
        writable::flush(&self.db).map_err(self.failed("flush"))?;
        self.refresh_durable_horizon()?;
        self.durable_applied()
    }

    fn family(&self, name: &'static str) -> Arc<BoundColumnFamily<'_>> {
        self.db.cf_handle(name).expect("every column family is opened with the store")
    }

    fn failed(&self, action: &'static str) -> impl Fn(rocksdb::Error) -> StoreError + '_ {
        move |source| StoreError::Rocks { path: self.dir.clone(), action, source }
    }

    /// Returns the damage that the sweeper thread has found, if any.
    fn check_sweeper(&self) -> Result<(), StoreError> {
        let failure = self.shared.failure().cloned();
        failure.map_or(Ok(()), |error| Err(self.failed("remove old versions")(error)))
    }

    fn corrupt(&self, what: &'static str) -> StoreError {
        StoreError::Corrupt { path: self.dir.clone(), what }
    }
}

impl Store for RocksStore {
    fn applied(&self) -> Position {
        *self.applied.lock()
    }

    fn last_time_us(&self) -> Result<Option<i64>, StoreError> {
        Ok(*self.last_time_us.lock())
    }

    fn size_bytes(&self) -> Result<u64, StoreError> {
        let mut bytes = 0;
        for name in [options::DATA, options::REQUESTS] {
            for property in [properties::TOTAL_SST_FILES_SIZE, properties::CUR_SIZE_ALL_MEM_TABLES] {
                let part = self.db.property_int_value_cf(&self.family(name), property);
                bytes += part.map_err(self.failed("read its size"))?.unwrap_or(0);
            }
        }
        Ok(bytes)
    }

    fn count_usage(&self, counter: &mut UsageCounter, at: Lsn) -> Result<bool, StoreError> {
        usage::count(self, counter, at)
    }

    fn estimate_usage(&self, grouping: &Grouping, detail: Detail) -> Result<KeyUsage, StoreError> {
        usage::estimate(self, grouping, detail)
    }

    fn key_count(&self) -> Option<u64> {
        let counted_ranges = self.shared.counted_ranges();
        counted_ranges.total(counted_ranges.noted)
    }

    fn key_count_at(&self, at: Lsn) -> Option<u64> {
        self.shared.counted_ranges().total(at)
    }

    fn stats(&self) -> Option<StoreStats> {
        statistics::read(self)
    }

    fn durable_applied(&self) -> Result<Position, StoreError> {
        self.read_applied(ReadTier::Persisted)
    }

    fn apply(&self, records: &[DecodedRecord]) -> Result<(), StoreError> {
        let Some(last) = records.last() else { return Ok(()) };
        let mut present = self.applied.lock();
        check_order(*present, records)?;
        self.check_sweeper()?;

        let [data, request_ids, meta] = [options::DATA, options::REQUESTS, options::META].map(|name| self.family(name));
        let mut batch = batch::with_room_for(records);
        let mut entries = Entries::default();
        let (mut horizon, mut has_metadata) = (None, self.has_metadata());
        for decoded in records {
            let commit = match &decoded.record {
                Record::Commit(commit) => commit,
                Record::GcHorizon(to) => {
                    horizon = Some(raised_horizon(horizon.unwrap_or_else(|| self.horizon()), *to, decoded.end));
                    continue;
                }
                Record::EndOfRecovery { .. } | Record::Filler | Record::Noop | Record::RestorePoint(_) => continue,
            };
            if !has_metadata && commit.has_metadata() {
                has_metadata = true;
                batch.put_cf(&meta, META_FORMAT, encode_format(has_metadata, self.system_id));
            }
            entries.add(commit, decoded, has_metadata, &self.shared);
        }

        entries.put_sorted(&mut batch, &data, &request_ids);
        if let Some(horizon) = horizon {
            debug_assert!(
                horizon.versions_below <= last.end,
                "INV-REDO: the GC horizon {horizon:?} leaves the applied position readable"
            );
            batch.put_cf(&meta, META_HORIZON, encode_horizon(horizon));
        }
        self.deletions.lock().stage(records, self.horizon().versions_below, &mut batch, &meta);
        batch.put_cf(&meta, META_APPLIED, encode_position(last.position()));
        batch.put_cf(&meta, META_LAST_TIME, last.time_us.to_le_bytes());

        let now = Instant::now();
        // The sweeper does this too, but may be busy while the writes replace memtables and files.
        self.iterators.release_if_due(now);
        // A damaged store has no compactions to wait for.
        if self.sweeper.is_some() {
            let counted = self.pacer.lock().count_write(&self.db, batch.size_in_bytes(), now);
            *self.pace.lock() = counted.map_err(self.failed("count the L0 files"))?;
        }
        let counts = counts::stage(self, &mut entries.writes, last.position(), &mut batch, &meta);
        let stopped = write(&self.db, batch).map_err(self.failed("apply records"))?;
        self.deletions.lock().note_written();
        self.shared.write_stop_us.fetch_add(stopped.as_micros() as u64, Ordering::Relaxed);
        self.note_written(&entries.writes, last.end);
        counts::note_batch(self, &entries.writes, last.end, counts);

        *present = last.position();
        self.has_metadata.store(has_metadata, Ordering::Release);
        *self.last_time_us.lock() = Some(last.time_us);
        let Some(horizon) = horizon else { return Ok(()) };
        self.shared.applied.raise(horizon);
        self.shared.id_filters().expire(horizon.requests_below);
        drop(present);
        self.refresh_durable_horizon()
    }

    fn damage(&self) -> Option<String> {
        marked_damage(&self.dir)
    }

    fn mark_damaged(&self, what: &str) {
        damage::mark(&self.dir, what);
    }

    fn pace(&self) -> Option<u64> {
        self.pace.lock().and_then(|pace| pace.rate_at(Instant::now()))
    }

    fn pause(&self) -> Duration {
        self.pacer.lock().pause(Instant::now())
    }

    fn set_disk_full(&self, is_full: bool) {
        self.shared.is_disk_full.store(is_full, Ordering::Relaxed);
    }

    fn horizon(&self) -> GcHorizon {
        self.shared.applied.get()
    }

    fn may_have_deleted(&self, keys: &KeyRange, after: Lsn, until: Lsn) -> bool {
        self.deletions.lock().summary.may_have_deleted(keys, after, until)
    }

    fn has_metadata(&self) -> bool {
        self.has_metadata.load(Ordering::Acquire)
    }

    fn snapshot(&self, at: Lsn) -> Box<dyn Snapshot + '_> {
        Box::new(RocksSnapshot::new(self, at, ReadMode::Disk))
    }

    fn cached_snapshot(&self, at: Lsn) -> Option<Box<dyn Snapshot + '_>> {
        Some(Box::new(RocksSnapshot::new(self, at, ReadMode::CacheOnly)))
    }

    fn quick_snapshot(&self, at: Lsn) -> Option<Box<dyn Snapshot + '_>> {
        Some(Box::new(RocksSnapshot::quick(self, at)))
    }

    fn request(&self, id: &RequestId) -> Result<Option<UsedRequest>, StoreError> {
        if !self.shared.id_filters().may_contain(id, self.horizon().requests_below) {
            return Ok(None);
        }
        let mut iterator = self.db.raw_iterator_cf_opt(&self.family(options::REQUESTS), options::single_key());
        iterator.seek(key::encode_request(id, Lsn::MAX));
        let Some((encoded, stored)) = iterator.item() else {
            return iterator.status().map(|()| None).map_err(self.failed("read a request id"));
        };
        let (prefix, lsn) = key::split_version(encoded).ok_or_else(|| self.corrupt("a request id"))?;
        if prefix != id.as_bytes() || lsn < self.horizon().requests_below {
            return Ok(None);
        }
        requests::decode(stored, lsn).map(Some).ok_or_else(|| self.corrupt("a request id"))
    }

    fn flush(&self) -> Result<Position, StoreError> {
        counts::save(self).map_err(self.failed("save the counts"))?;
        self.flush_written()
    }

    fn checkpoint(&self, dir: &Path) -> Result<Position, StoreError> {
        self.make_checkpoint(dir)
    }
}
