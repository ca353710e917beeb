//! The RocksDB database of the Raft log, and the one thread that writes to it.
//!
//! It is separate from the database of the store: the store runs without a WAL in RocksDB, while the Raft log depends
//! on one. The writer thread takes the writes in order. It combines those that arrived during the last fsync into one
//! batch, and answers them only after the batch is synced. So votes and entries survive a power failure before any
//! other node learns of them. A failed write is never retried, because a repeated fsync may report success falsely. The
//! writer refuses everything after it, Raft stops, and the process exits.
//!
//! ```text
//! key                          value
//! m/format                     the highest cluster version of the log
//! m/node                       the node id, 16 hexadecimal digits
//! m/batch/<number>             empty: the last synced batch; see `batches`
//! m/vote                       JSON
//! m/committed                  JSON: a log id; may lag
//! m/purged                     JSON: the last log id that was removed
//! m/snapshot                   JSON: metadata of the snapshot
//! m/snapshot-data              JSON: the cluster state
//! l <index, big-endian u64>    JSON: a log entry
//! ```
//!
//! An entry that raises the cluster version is written together with the new `m/format`. So a program that does not
//! support the version refuses the database before it finds an entry that it cannot read.

use std::path::Path;
use std::sync::Arc;
use std::thread;

use rocksdb::{DB, DBRecoveryMode, IteratorMode, LogLevel, Options, WriteBatch, WriteOptions};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot, watch};
use understudy_types::file_fault::FileFault;
use understudy_types::{ClusterVersion, NodeId, run_blocking};

use crate::batches::{self, BatchCount};
use crate::error::ControlError;

const FORMAT_KEY: &[u8] = b"m/format";
const BATCH_PREFIX: &str = "m/batch/";
const NODE_KEY: &[u8] = b"m/node";
pub(crate) const VOTE_KEY: &[u8] = b"m/vote";
pub(crate) const COMMITTED_KEY: &[u8] = b"m/committed";
pub(crate) const PURGED_KEY: &[u8] = b"m/purged";
pub(crate) const SNAPSHOT_KEY: &[u8] = b"m/snapshot";
pub(crate) const SNAPSHOT_DATA_KEY: &[u8] = b"m/snapshot-data";
const ENTRY_PREFIX: u8 = b'l';

/// Writes that may wait for the writer thread. The library awaits each of its writes, so there are only a few.
const QUEUED_MAX: usize = 64;
/// The whole log is a few megabytes.
const MEMTABLE_BYTES: usize = 4 << 20;
/// With the two memtables, all the memory of the database. It does not depend on the size of the data or on the load.
const BLOCK_CACHE_BYTES: usize = 2 << 20;
const OPEN_FILES_MAX: i32 = 64;
const INFO_LOGS_KEPT: usize = 2;

/// A read or write failed, or the stored data is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("raft log: {0}")]
pub(crate) struct DatabaseError(pub(crate) String);

impl From<DatabaseError> for std::io::Error {
    fn from(error: DatabaseError) -> Self {
        Self::other(error)
    }
}

/// One change, as part of a [`Database::write`].
#[derive(Debug)]
pub(crate) enum Change {
    Put(Vec<u8>, Vec<u8>),
    /// From the first key up to the second, which is not included.
    DeleteRange(Vec<u8>, Vec<u8>),
}

impl Change {
    pub(crate) fn put<T: Serialize>(key: impl Into<Vec<u8>>, value: &T) -> Self {
        Self::Put(key.into(), crate::wire::encode(value).to_vec())
    }
}

struct Write {
    changes: Vec<Change>,
    sync: bool,
    done: oneshot::Sender<Result<(), DatabaseError>>,
}

/// The open files. `_open` is dropped after `files`, which signals that they are closed.
struct Inner {
    files: DB,
    _open: watch::Sender<()>,
}

/// A handle to the database. Dropping the last one closes the files. Reads may wait for the disk.
#[derive(Clone)]
pub(crate) struct Database {
    inner: Arc<Inner>,
    writes: mpsc::Sender<Write>,
}

pub(crate) fn entry_key(index: u64) -> Vec<u8> {
    let mut key = vec![ENTRY_PREFIX];
    key.extend_from_slice(&index.to_be_bytes());
    key
}

/// The end of the key range of all entries.
pub(crate) fn entries_end() -> Vec<u8> {
    vec![ENTRY_PREFIX + 1]
}

impl Database {
    /// Opens or creates the database of `node` in the directory `path`. The sender of the returned channel is dropped
    /// when the database is closed. Blocks.
    pub(crate) fn open(path: &Path, node: NodeId) -> Result<(Self, watch::Receiver<()>), ControlError> {
        let refuse = |why: String| ControlError::Open { path: path.to_owned(), why };
        std::fs::create_dir_all(path).map_err(|error| refuse(error.to_string()))?;
        let files = DB::open(&options(), path).map_err(failed(path))?;
        let (open, closed) = watch::channel(());
        let inner = Arc::new(Inner { files, _open: open });
        check_owner(&inner, path, node)?;
        let batches = BatchCount::create(path, batches_in(&inner.files).map_err(failed(path))?.pop().unwrap_or(0));
        let batches = batches.map_err(|error| refuse(error.to_string()))?;

        let (writes, queue) = mpsc::channel(QUEUED_MAX);
        let for_writer = Arc::clone(&inner);
        thread::Builder::new()
            .name("raft-log".to_owned())
            .spawn(move || run_writer(&for_writer, batches, queue))
            .map_err(|error| ControlError::Thread { why: error.to_string() })?;
        Ok((Self { inner, writes }, closed))
    }

    /// Takes no lock and changes nothing, so the node may be running. Every write fails. Blocks.
    pub(crate) fn open_read_only(path: &Path) -> Result<Self, ControlError> {
        let inner = Arc::new(Inner { files: read_only(path)?, _open: watch::Sender::new(()) });
        Ok(Self { inner, writes: mpsc::channel(1).0 })
    }

    /// Makes all changes or none, after those of every earlier call. With `sync` they are on disk when this returns.
    /// Otherwise they are readable, and they reach the disk with the next synced write at the latest.
    pub(crate) async fn write(&self, changes: Vec<Change>, sync: bool) -> Result<(), DatabaseError> {
        let gone = || DatabaseError("the writer thread has ended".to_owned());
        let (done, result) = oneshot::channel();
        self.writes.send(Write { changes, sync, done }).await.map_err(|_| gone())?;
        result.await.map_err(|_| gone())?
    }

    /// The change that marks the database for programs that support `version`; `None` if it is marked already.
    pub(crate) async fn mark_version(&self, version: ClusterVersion) -> Result<Option<Change>, DatabaseError> {
        let database = self.clone();
        let marked = run_blocking(move || database.read_bytes(FORMAT_KEY)).await?.and_then(|text| parse_version(&text));
        let is_marked = marked.is_some_and(|marked| marked >= version);
        Ok((!is_marked).then(|| Change::Put(FORMAT_KEY.to_vec(), version.to_string().into_bytes())))
    }

    pub(crate) fn read<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, DatabaseError> {
        let Some(bytes) = self.read_bytes(key)? else { return Ok(None) };
        decode(key, &bytes).map(Some)
    }

    pub(crate) fn read_bytes(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DatabaseError> {
        self.inner.files.get(key).map_err(|error| DatabaseError(error.into_string()))
    }

    /// Reads at most `count_max` values, of the keys from `start` up to `end`, which is not included.
    pub(crate) fn read_range<T: DeserializeOwned>(
        &self,
        start: &[u8],
        end: &[u8],
        count_max: usize,
    ) -> Result<Vec<T>, DatabaseError> {
        let mut found = Vec::new();
        for item in self.inner.files.iterator(IteratorMode::From(start, rocksdb::Direction::Forward)).take(count_max) {
            let (key, value) = item.map_err(|error| DatabaseError(error.into_string()))?;
            if &*key >= end {
                break;
            }
            found.push(decode(&key, &value)?);
        }
        Ok(found)
    }

    pub(crate) fn last_entry<T: DeserializeOwned>(&self) -> Result<Option<T>, DatabaseError> {
        let end = entry_key(u64::MAX);
        let mut backward = self.inner.files.iterator(IteratorMode::From(&end, rocksdb::Direction::Reverse));
        let Some(item) = backward.next() else { return Ok(None) };
        let (key, value) = item.map_err(|error| DatabaseError(error.into_string()))?;
        if key.first() == Some(&ENTRY_PREFIX) { decode(&key, &value).map(Some) } else { Ok(None) }
    }
}

/// Reads the whole database of a member, and changes nothing: opening it for writes would drop what is damaged.
pub(crate) fn check(path: &Path) -> Result<(), ControlError> {
    let damaged = |what: String| Err(ControlError::Damaged { path: path.to_owned(), what });
    if path.is_symlink() && !path.exists() {
        return Err(ControlError::Open { path: path.to_owned(), why: "the target of the link is missing".to_owned() });
    }
    // Even a read-only open would create the directory.
    if matches!(path.try_exists(), Ok(false)) {
        return damaged("it is missing".to_owned());
    }

    let files = read_only(path)?;
    files.iterator(IteratorMode::Start).try_for_each(|entry| entry.map(drop)).map_err(failed(path))?;
    for key in [NODE_KEY, VOTE_KEY] {
        if files.get(key).map_err(failed(path))?.is_none() {
            return damaged("its first writes are missing".to_owned());
        }
    }

    let found = match batches_in(&files).map_err(failed(path))?[..] {
        [] => 0,
        [last] => last,
        _ => return damaged("writes in its middle are missing".to_owned()),
    };
    match batches::read(path) {
        Some(synced) if found < synced => damaged(format!("it has only {found} of {synced} synced writes")),
        Some(_) | None => Ok(()),
    }
}

fn read_only(path: &Path) -> Result<DB, ControlError> {
    let mut options = options();
    options.create_if_missing(false);
    DB::open_for_read_only(&options, path, false).map_err(failed(path))
}

/// The synced batches whose successor is not in the database; none if only earlier releases have written to it.
fn batches_in(files: &DB) -> Result<Vec<u64>, rocksdb::Error> {
    let mut numbers = Vec::new();
    for entry in files.iterator(IteratorMode::From(BATCH_PREFIX.as_bytes(), rocksdb::Direction::Forward)) {
        let (key, _) = entry?;
        let Some(number) = key.strip_prefix(BATCH_PREFIX.as_bytes()) else { break };
        numbers.extend(crate::wire::decode::<u64>(number).ok());
    }
    Ok(numbers)
}

fn failed(path: &Path) -> impl Fn(rocksdb::Error) -> ControlError {
    move |error| match FileFault::in_rocksdb(error.as_ref()) {
        Some(_) => ControlError::Damaged { path: path.to_owned(), what: error.into_string() },
        None => ControlError::Open { path: path.to_owned(), why: error.into_string() },
    }
}

fn decode<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, DatabaseError> {
    let name = || key.escape_ascii().to_string();
    crate::wire::decode(bytes).map_err(|error| DatabaseError(format!("cannot parse the value of {}: {error}", name())))
}

fn options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    let mut table = rocksdb::BlockBasedOptions::default();
    table.set_block_cache(&rocksdb::Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    options.set_block_based_table_factory(&table);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_max_background_jobs(2);
    options.set_keep_log_file_num(INFO_LOGS_KEPT);
    options.set_log_level(LogLevel::Warn);
    // An incomplete record at the end of the log was never acknowledged. Any other bad record is an error. RocksDB's
    // default mode would silently drop that record and every synced vote after it.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options
}

fn parse_version(text: &[u8]) -> Option<ClusterVersion> {
    std::str::from_utf8(text).ok()?.parse().ok().map(ClusterVersion::new)
}

/// Checks the version and the owner. A new database gets both.
fn check_owner(inner: &Inner, path: &Path, node: NodeId) -> Result<(), ControlError> {
    let damaged = |what: String| ControlError::Damaged { path: path.to_owned(), what };
    let read = |key: &[u8]| -> Result<Option<String>, ControlError> {
        let bytes = inner.files.get(key).map_err(|error| damaged(error.into_string()))?;
        bytes.map(|bytes| String::from_utf8(bytes).map_err(|error| damaged(error.to_string()))).transpose()
    };
    match (read(FORMAT_KEY)?, read(NODE_KEY)?) {
        (None, None) => {
            let mut batch = WriteBatch::default();
            batch.put(FORMAT_KEY, ClusterVersion::FIRST.to_string());
            batch.put(NODE_KEY, node.to_string());
            inner.files.write_opt(batch, &write_options(true)).map_err(failed(path))
        }
        (Some(format), Some(owner)) => {
            let version = parse_version(format.as_bytes());
            version.ok_or_else(|| damaged(format!("invalid format: {format}")))?.check_supported()?;
            let found: NodeId = owner.parse().map_err(|error| damaged(format!("invalid owner: {error}")))?;
            if found == node {
                Ok(())
            } else {
                Err(ControlError::WrongNode { path: path.to_owned(), found, expected: node })
            }
        }
        (Some(_), None) | (None, Some(_)) => Err(damaged("the format or the owner is missing".to_owned())),
    }
}

fn write_options(sync: bool) -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(sync);
    options
}

/// The writer thread. It ends when every [`Database`] handle is dropped.
fn run_writer(inner: &Inner, mut batches: BatchCount, mut queue: mpsc::Receiver<Write>) {
    let mut failed: Option<DatabaseError> = None;
    while let Some(first) = queue.blocking_recv() {
        let mut group = vec![first];
        while group.len() < QUEUED_MAX
            && let Ok(next) = queue.try_recv()
        {
            group.push(next);
        }
        let result = match &failed {
            Some(error) => Err(error.clone()),
            None => write_group(inner, &mut batches, &group),
        };
        if let Err(error) = &result
            && failed.is_none()
        {
            tracing::error!(%error, "write to the raft log failed, later writes are refused");
            failed = Some(error.clone());
        }
        for write in group {
            // This fails if the caller has stopped waiting.
            drop(write.done.send(result.clone()));
        }
    }
}

fn write_group(inner: &Inner, batches: &mut BatchCount, group: &[Write]) -> Result<(), DatabaseError> {
    let mut batch = WriteBatch::default();
    for change in group.iter().flat_map(|write| &write.changes) {
        match change {
            Change::Put(key, value) => batch.put(key, value),
            Change::DeleteRange(start, end) => batch.delete_range(start, end),
        }
    }

    let sync = group.iter().any(|write| write.sync);
    let number = batches.count + 1;
    if sync {
        batch.delete(format!("{BATCH_PREFIX}{}", batches.count));
        batch.put(format!("{BATCH_PREFIX}{number}"), []);
    }
    inner.files.write_opt(batch, &write_options(sync)).map_err(|error| DatabaseError(error.into_string()))?;
    if sync {
        batches.store(number).map_err(|error| DatabaseError(format!("cannot store the count of batches: {error}")))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_belongs_to_one_node() {
        let dir = tempfile::tempdir().expect("a directory");
        let (database, mut closed) = Database::open(dir.path(), NodeId::new(1)).expect("opens");
        let busy = Database::open(dir.path(), NodeId::new(1)).err().expect("in use");
        assert!(busy.to_string().contains("no other server"), "{busy}");
        drop(database);
        closed.changed().await.expect_err("closed");

        let error = Database::open(dir.path(), NodeId::new(2)).err().expect("another node's");
        let text = error.to_string();
        assert!(text.contains("0000000000000001") && text.contains("0000000000000002"), "{text}");
    }

    #[tokio::test]
    async fn the_log_of_a_newer_cluster_version_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let (database, mut closed) = Database::open(dir.path(), NodeId::new(1)).expect("opens");
        let newer = ClusterVersion::new(ClusterVersion::NEWEST.get() + 1);
        for version in [ClusterVersion::NEWEST, newer] {
            let change = database.mark_version(version).await.expect("readable").expect("a higher version");
            database.write(vec![change], true).await.expect("written");
            assert!(
                database.mark_version(ClusterVersion::FIRST).await.expect("readable").is_none(),
                "it never goes back"
            );
        }
        drop(database);
        closed.changed().await.expect_err("closed");
        let error = Database::open(dir.path(), NodeId::new(1)).err().expect("a newer version");
        assert!(matches!(error, ControlError::ProgramTooOld(ref old) if old.cluster == newer), "{error}");
    }

    #[tokio::test]
    async fn a_lost_synced_write_is_noticed_and_a_truncation_by_raft_is_none() {
        // INV-ONE-FAULT
        let dir = tempfile::tempdir().expect("a directory");
        assert!(matches!(check(&dir.path().join("missing")), Err(ControlError::Damaged { .. })));
        let (database, mut closed) = Database::open(dir.path(), NodeId::new(1)).expect("opens");
        let mut paths = std::fs::read_dir(dir.path()).expect("a directory").map(|entry| entry.expect("listed").path());
        let log = paths.find(|path| path.extension().is_some_and(|it| it == "log")).expect("a log file");

        database.write(vec![Change::put(VOTE_KEY, &1), Change::put(entry_key(1), &1)], true).await.expect("written");
        database.write(vec![Change::DeleteRange(entry_key(0), entries_end())], true).await.expect("written");
        let synced = std::fs::read(&log).expect("read").len();
        database.write(vec![Change::put(COMMITTED_KEY, &1)], false).await.expect("written");
        drop(database);
        closed.changed().await.expect_err("closed");

        let whole = std::fs::read(&log).expect("read");
        for length in 0..=whole.len() {
            std::fs::write(&log, &whole[..length]).expect("written");
            assert_eq!(check(dir.path()).is_ok(), length >= synced, "{length} of {synced} bytes");
        }
    }

    #[tokio::test]
    async fn a_vote_in_a_table_that_the_manifest_has_lost_is_missed() {
        let dir = tempfile::tempdir().expect("a directory");
        // Each opening moves the previous write to a table file.
        for change in [Change::put(VOTE_KEY, &1), Change::put(VOTE_KEY, &2), Change::put(entry_key(1), &1)] {
            let (database, mut closed) = Database::open(dir.path(), NodeId::new(1)).expect("opens");
            database.write(vec![change], true).await.expect("written");
            drop(database);
            closed.changed().await.expect_err("closed");
        }

        let manifest = dir.path().join(std::fs::read_to_string(dir.path().join("CURRENT")).expect("read").trim());
        let whole = std::fs::read(&manifest).expect("read");
        check(dir.path()).expect("whole");
        for length in (0..whole.len()).step_by(7) {
            std::fs::write(&manifest, &whole[..length]).expect("written");
            if !matches!(check(dir.path()), Err(ControlError::Damaged { .. })) {
                let files = DB::open_for_read_only(&options(), dir.path(), false).expect("opens");
                assert_eq!(files.get(VOTE_KEY).expect("read"), Some(b"2".to_vec()), "{length} bytes");
            }
        }
    }

    #[tokio::test]
    async fn corruption_in_the_middle_of_the_log_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        let (database, mut closed) = Database::open(dir.path(), NodeId::new(1)).expect("opens");
        for index in 0..20_u64 {
            database.write(vec![Change::put(entry_key(index), &"x".repeat(500))], true).await.expect("written");
        }
        drop(database);
        closed.changed().await.expect_err("closed");

        let log = std::fs::read_dir(dir.path())
            .expect("a directory")
            .map(|entry| entry.expect("an entry").path())
            .find(|path| path.extension().is_some_and(|extension| extension == "log"))
            .expect("a log file");
        let mut bytes = std::fs::read(&log).expect("read");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&log, bytes).expect("written");
        let error = Database::open(dir.path(), NodeId::new(1)).err().expect("damaged");
        assert!(matches!(error, ControlError::Damaged { .. }), "{error}");
        assert!(error.to_string().contains("keep the old directory"), "it may have the only copy: {error}");
    }
}
