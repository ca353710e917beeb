//! The commands for backups and the WAL, and those that make a new cluster of old data.

pub mod base;
pub mod carried;
pub mod demote;
pub mod promote;
pub mod recover;
pub mod report;
pub mod restore;
pub mod restore_point;
pub mod wal;

use std::path::PathBuf;

use understudy_backup::repository::Encryption;
use understudy_rules::replacement::Intent;
use understudy_types::RevisionBump;

#[derive(Debug, Clone, clap::Args)]
pub struct KeyFileArgs {
    /// The repository is encrypted, and this file from age-keygen has its key
    #[arg(long, value_name = "FILE")]
    pub archive_key_file: Option<PathBuf>,
}

impl KeyFileArgs {
    pub fn encryption(&self) -> Encryption {
        Encryption::with_key_file(self.archive_key_file.as_deref())
    }
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub struct IntentArgs {
    /// For a drill or a staging cluster: the new cluster does not archive, and never affects the old one or its repository
    #[arg(long)]
    pub copy: bool,
    /// The same as --copy
    #[arg(long, hide = true)]
    no_archive: bool,
    /// The old cluster is to stay out: it refuses writes as soon as it learns of the new one
    #[arg(long, conflicts_with_all = ["copy", "no_archive"])]
    pub replace: bool,
    /// Waive all reasons of a refusal: give up later commits, fence an earlier replacement, and wait for no answer
    #[arg(long)]
    pub allow_data_loss: bool,
}

impl IntentArgs {
    pub fn get(self) -> Option<Intent> {
        Intent::of(self.is_copy(), self.replace)
    }

    pub fn is_copy(self) -> bool {
        self.copy || self.no_archive
    }
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub struct RevisionArgs {
    /// Raise the revisions of etcd's API by N instead of taking them from the clock, which gives 15 digits or more. N must exceed
    /// the bytes of WAL that are lost, for example 1000000000000
    #[arg(long, value_name = "N")]
    pub bump_revision: Option<RevisionBump>,
}
