//! Backups, the WAL archive, dumps, and the ways to make a cluster of them.

mod after_restore;
pub mod archive;
mod azure;
pub mod backups;
mod carried;
mod checks;
mod command_standby;
mod dump;
mod empty_disks;
pub mod encryption;
mod evidence;
pub mod fences;
mod lost_commits;
pub mod receive;
pub mod recovery;
mod restore;
mod restored_users;
mod reverted;
mod site_move;
mod undo;
mod undo_command;
pub mod wal;
