//! Backups, the WAL archive, dumps, and the ways to make a cluster of them.

pub mod archive;
mod azure;
pub mod backups;
mod carried;
mod checks;
mod command_standby;
mod dump;
mod encryption;
mod new_life;
pub mod receive;
pub mod recovery;
mod restore;
mod restored_users;
mod reverted;
mod undo;
mod undo_command;
pub mod wal;
