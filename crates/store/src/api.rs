//! The interface between the engine and the store.
//!
//! One thread applies records (the engine's applier), and any thread may read. A read names its LSN and sees the
//! versions whose commit ends at or below it. As long as that LSN is not above the applied position, the answer never
//! changes, so reads need neither snapshots nor locks.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use understudy_types::{Lsn, Position, RequestId, SystemId};
use understudy_wal::{DecodedRecord, GcHorizon};

/// The use of a request id by a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsedRequest {
    /// The version that the commit wrote.
    pub position: Position,
    /// [`understudy_wal::ops_digest`] of that commit; `None` if an earlier program version applied it.
    pub digest: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionedValue {
    pub value: Bytes,
    /// The end of the commit that wrote the value, with its timeline.
    pub version: Position,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyRange {
    /// Inclusive; empty for the first key of all.
    pub start: Bytes,
    /// Exclusive; `None` for no limit.
    pub end: Option<Bytes>,
}

/// The maximum size of a scan page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageLimit {
    /// A page may have at least one entry, even if this is zero.
    pub entries_max: usize,
    /// The total size of keys and values. A single larger entry is still returned.
    pub bytes_max: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanEntry {
    pub key: Bytes,
    pub value: Bytes,
    /// The end of the commit that wrote the value, with its timeline.
    pub version: Position,
}

/// A part of the result of a scan.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScanPage {
    /// In key order. May be empty although `next` is set, because a page also limits the number of deleted keys that
    /// it reads.
    pub entries: Vec<ScanEntry>,
    /// The start of the next page; `None` at the end of the range.
    pub next: Option<Bytes>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointFile {
    /// Relative to the directory of the checkpoint.
    pub name: String,
    pub size_bytes: u64,
    /// Whether files of this name and size have the same content in all checkpoints of the same store, so that their
    /// checksum can be cached. This does not hold across different stores.
    pub immutable: bool,
}

/// [`StoreError::Rocks`] and [`StoreError::Corrupt`] must stop the node, which then recovers from the disk. The other
/// errors prevent the start or indicate invalid arguments.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// RocksDB reported an error.
    #[error("store {path}: cannot {action}")]
    Rocks {
        path: PathBuf,
        action: &'static str,
        #[source]
        source: rocksdb::Error,
    },
    #[error("store {path} is damaged, {what} is malformed; this node must be seeded again")]
    Corrupt { path: PathBuf, what: &'static str },
    /// A different version of this program created the store.
    #[error("store {path} has format version {found}, this program supports version {expected}")]
    Format { path: PathBuf, found: u32, expected: u32 },
    #[error("store {path} belongs to cluster {found}, not to {expected}: start the node with its own data directory")]
    Foreign { path: PathBuf, found: SystemId, expected: SystemId },
    #[error("cannot create a checkpoint in {path}: it already exists")]
    CheckpointExists { path: PathBuf },
    #[error("cannot create a checkpoint: this store has no files")]
    NoFiles,
    #[error("cannot list the files of checkpoint {path}")]
    List {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("store {path}: cannot start the sweeper thread")]
    Thread {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The records do not continue the applied position in the order of their LSNs.
    #[error("cannot apply the record that ends at {lsn}: the store is at {applied}, and LSNs must ascend")]
    OutOfOrder { lsn: Lsn, applied: Position },
}

/// RocksDB's own code for a full disk is not available in its C interface, so this checks the message.
pub(crate) fn is_no_space(error: &rocksdb::Error) -> bool {
    error.kind() == rocksdb::ErrorKind::IOError && error.to_string().contains("No space left on device")
}

impl StoreError {
    /// Whether the disk is full. Nothing was written then. The store accepts writes again some seconds after there is
    /// space, because unflushed data is still in memory.
    pub fn is_no_space(&self) -> bool {
        matches!(self, Self::Rocks { source, .. } if is_no_space(source))
    }

    /// Whether the data on disk is damaged, so that opening the store again does not help.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Rocks { source, .. } => source.kind() == rocksdb::ErrorKind::Corruption,
            Self::Corrupt { .. } => true,
            Self::NoFiles
            | Self::Thread { .. }
            | Self::Format { .. }
            | Self::Foreign { .. }
            | Self::CheckpointExists { .. }
            | Self::List { .. }
            | Self::OutOfOrder { .. } => false,
        }
    }
}

/// Checks that `records` continue `applied` in LSN order.
pub(crate) fn check_order(applied: Position, records: &[DecodedRecord]) -> Result<(), StoreError> {
    let mut last = applied.lsn;
    for record in records {
        if record.end <= last {
            return Err(StoreError::OutOfOrder { lsn: record.end, applied });
        }
        last = record.end;
    }
    Ok(())
}

/// The horizon after a horizon record that ends at `end`.
pub(crate) fn raised_horizon(present: GcHorizon, to: GcHorizon, end: Lsn) -> GcHorizon {
    // A primary never sends a horizon above its own record. This limit keeps the current state readable even if one
    // did.
    let bounded = GcHorizon { versions_below: to.versions_below.min(end), requests_below: to.requests_below.min(end) };
    present.max(bounded)
}

/// The data of one node, see the module documentation.
pub trait Store: Send + Sync + 'static {
    /// The position up to which the log is applied; the default position if nothing was. After a crash, only the part
    /// up to [`Store::durable_applied`] is left.
    fn applied(&self) -> Position;

    /// Commit time of the last applied record; `None` if nothing was applied, or only by an earlier program version.
    /// Never waits for the disk.
    fn last_time_us(&self) -> Result<Option<i64>, StoreError>;

    /// The applied position that is on disk.
    fn durable_applied(&self) -> Result<Position, StoreError>;

    /// Applies records in LSN order and moves the applied position to the end of the last one. This is atomic, also in
    /// a crash. A horizon record never moves the horizon back, or beyond its own end.
    ///
    /// After any error but [`StoreError::OutOfOrder`] and a full disk, the store must not be used any more.
    fn apply(&self, records: &[DecodedRecord]) -> Result<(), StoreError>;

    /// The current horizon. Reads at or above `versions_below` are complete. A read below it may miss versions, so a
    /// reader must check the horizon after the read.
    fn horizon(&self) -> GcHorizon;

    /// The value of `key` as of `at`; `None` if it had none.
    fn get(&self, key: &[u8], at: Lsn) -> Result<Option<VersionedValue>, StoreError>;

    /// The first keys of `range` that had a value as of `at`, in key order. `limit` and a fixed number of keys
    /// without a value bound the work.
    fn scan(&self, range: &KeyRange, at: Lsn, limit: PageLimit) -> Result<ScanPage, StoreError>;

    /// The last use of a request id; `None` if no applied commit used it, or if that commit ends below the horizon.
    fn request(&self, id: &RequestId) -> Result<Option<UsedRequest>, StoreError>;

    /// Makes everything applied durable and returns [`Store::durable_applied`].
    fn flush(&self) -> Result<Position, StoreError>;

    /// Creates a copy of the store in `dir`, which must not exist, while commits continue. Returns the applied
    /// position of the copy. The copy consists of hard links: it is created quickly, but its files occupy disk space
    /// until it is removed. After an error nothing is left in `dir`.
    fn checkpoint(&self, dir: &Path) -> Result<Position, StoreError>;
}
