//! The commands for backups and the WAL, and those that make a new cluster of old data.

pub mod base;
pub mod carried;
pub mod promote;
pub mod recover;
pub mod restore;
pub mod restore_point;
pub mod wal;
