//! The commands for backups and the WAL, and those that make a new cluster of old data.

pub mod base;
pub mod carried;
pub mod promote;
pub mod recover;
pub mod restore;
pub mod restore_point;
pub mod wal;

use understudy_types::RevisionBump;

#[derive(Debug, Clone, Copy, clap::Args)]
pub struct RevisionArgs {
    /// Raise the revisions of etcd's API by N instead of taking them from the clock, which gives 15 digits or more. N must exceed
    /// the bytes of WAL that are lost, for example 1000000000000
    #[arg(long, value_name = "N")]
    pub bump_revision: Option<RevisionBump>,
}
