//! The errors of the store, and which of them mean damage.

use std::path::PathBuf;

use understudy_types::file_fault::FileFault;
use understudy_types::{Lsn, Position, SystemId};

/// In a write, [`StoreError::Rocks`] and [`StoreError::Corrupt`] must stop the node, which then recovers from the disk.
/// The other errors prevent the start or indicate invalid arguments.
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
    #[error("store {path} is damaged, {what} is malformed")]
    Corrupt { path: PathBuf, what: &'static str },
    #[error("store {path} ends at {applied}, but the WAL begins at {first}, so one of them has lost a part")]
    BeforeWal { path: PathBuf, applied: Position, first: Lsn },
    /// The engine cannot decode one of its system keys.
    #[error("the store is damaged, {what} is malformed")]
    Malformed { what: &'static str },
    /// A different version of this program created the store.
    #[error("store {path} has format version {found}, this binary supports versions up to {expected}")]
    Format { path: PathBuf, found: u32, expected: u32 },
    #[error("store {path} belongs to cluster {found}, not to {expected}: start the node with its own data directory")]
    Foreign { path: PathBuf, found: SystemId, expected: SystemId },
    #[error("cannot create a checkpoint in {path}: it already exists")]
    CheckpointExists { path: PathBuf },
    /// Only from a [quick snapshot](crate::Store::quick_snapshot).
    #[error("the data is probably not cached")]
    NotAttempted,
    #[error("cannot create a checkpoint: this store has no files")]
    NoFiles,
    #[error("cannot list the files of checkpoint {path}")]
    List {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot read or copy the files of store {path}")]
    Copy {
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
        self.fault() == Some(FileFault::Damaged)
    }

    pub fn fault(&self) -> Option<FileFault> {
        match self {
            Self::Rocks { source, .. } => FileFault::in_rocksdb(source.as_ref()),
            Self::Corrupt { .. } | Self::BeforeWal { .. } | Self::Malformed { .. } => Some(FileFault::Damaged),
            Self::NoFiles
            | Self::NotAttempted
            | Self::Thread { .. }
            | Self::Format { .. }
            | Self::Foreign { .. }
            | Self::CheckpointExists { .. }
            | Self::Copy { .. }
            | Self::List { .. }
            | Self::OutOfOrder { .. } => None,
        }
    }
}
