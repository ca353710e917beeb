//! Why an attempt to receive a seed failed.

use std::path::PathBuf;

use understudy_types::{FileError, Position, SystemId};
use understudy_wal::WalError;

/// The caller retries after a pause in every case, if possible from another source. Received files are kept.
///
/// `address` is the address of the source.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    /// There is no connection, or the source refused the request.
    #[error("cannot get a seed from {address}: {reason}")]
    Refused { address: String, reason: String },
    #[error("the seed from {address} was interrupted: {reason}")]
    Broken { address: String, reason: String },
    #[error("the seed from {address} was interrupted: no message for {silent_ms} ms")]
    Silent { address: String, silent_ms: u64 },
    #[error("the source at {address} belongs to cluster {source_system}, this node to cluster {own}")]
    SystemId { address: String, source_system: SystemId, own: SystemId },
    #[error("the source at {address} has {what} {source_value}, this node {own}: run the same release on both")]
    Format {
        address: String,
        /// The name of the property, for the text.
        what: &'static str,
        source_value: u64,
        own: u64,
    },
    /// The checkpoint of the source ends at `at`.
    #[error("the source at {address} offers data up to {at}, which is not on the cluster's timeline history")]
    OffHistory { address: String, at: Position },
    /// The source violated the protocol.
    #[error("the source at {address} sent {what}")]
    Malformed { address: String, what: String },
    /// The digest of a file was wrong twice in a row.
    #[error(
        "file {name} from {address} does not match its digest, in two attempts: the disk of the source may be damaged"
    )]
    Digest { address: String, name: String },
    /// `needed_bytes` includes a reserve.
    #[error(
        "the seed needs {needed_bytes} bytes in {}, but only {free_bytes} are free: \
         free some space, and seeding continues automatically",
        path.display()
    )]
    Space { path: PathBuf, needed_bytes: u64, free_bytes: u64 },
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("cannot create the WAL of the seed: {0}")]
    Wal(#[from] WalError),
    #[error("the seed was cancelled")]
    Cancelled,
}

impl SeedError {}
