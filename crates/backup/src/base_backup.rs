//! Base backups: complete copies of the store of one node, from which a cluster can be restored.
//!
//! ```text
//! any node, a standby if possible                  repository
//!   checkpoint of the store (hard links)
//!   files that the repository lacks ------------>  objects/
//!   manifest ----------------------------------->  backups/ID.json
//! ```
//!
//! A backup contains exactly the commits up to one position, so it is consistent without any WAL. It never waits for
//! standbys or for the archive. With the archived WAL after it, every later moment can be restored.
//!
//! Files are stored by their content. RocksDB never changes a table file and rewrites it only to remove garbage, so the next
//! backup of the same node stores little. A backup that was interrupted is continued by the next one in the same way.
//!
//! The checkpoint occupies disk space for files that the store removes in the meantime. A file leaves the checkpoint as soon
//! as it is stored, and the caller ends the backup when the disk is nearly full.
//!
//! | module | contents |
//! |---|---|
//! | [`prepare`] | the checkpoint and the manifest |
//! | `batches` | hashes and checks the files, a few at a time |
//! | [`create`] | stores a backup in a repository |
//! | [`transfer`] | sends a backup to a client instead, which stores it in a directory or writes a tar archive |
//! | [`scrub`] | reads a share of what the backups need, and mends WAL |
//! | [`verify`] | reads all of it |
//! | [`expire`] | removes old backups and what only they need |
//! | [`schedule`] | when a backup is due |
//!
//! [`crate::repository::holds`] describes how backups and expiry work at the same time.

mod batches;
pub mod create;
mod error;
pub mod expire;
pub mod prepare;
pub mod schedule;
pub mod scrub;
mod throttle;
pub mod transfer;
pub mod verify;

pub use error::BackupError;
pub use throttle::Throttle;

#[cfg(test)]
mod tests;
