//! Why a restore is refused or fails.

use std::path::PathBuf;

use understudy_engine::{BeginTimelineError, EngineFailure, OpenError, ReadError, ReceiveError, StopError};
use understudy_store::StoreError;
use understudy_types::text::{KEEP_OLD_DIRECTORY, with_causes};
use understudy_types::{FileError, Lsn, NodeName, RestorePointName, SystemId, TimelineId};
use understudy_wal::WalError;

use super::target::Target;
use crate::lock::LockError;
use crate::new_cluster::NewClusterError;
pub use crate::reading::ReachableEnd;
use crate::reading::{ArchiveEnd, ArchiveError};
use crate::replacement::ReplacementError;
use crate::repository::{Conflict, RepositoryError};

/// Why the archive ends before a target, and what helps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ShortArchive {
    #[error("the target lies in the future, so check its time zone")]
    Future,
    #[error("only the timelines up to {0} are followed, so leave out --timeline")]
    Timeline(TimelineId),
    #[error("the cluster archived {0}; {SWITCH_ADVICE}")]
    Elsewhere(String),
    #[error("{SWITCH_ADVICE}")]
    NotArchived,
}

const SWITCH_ADVICE: &str = "if the cluster still runs and its WAL comes here, use \"wal switch\" there, and try again in \
                             a few seconds";

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Replacement(#[from] ReplacementError),
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    /// Never [`ArchiveError::Repository`], which becomes [`RestoreError::Repository`].
    #[error(transparent)]
    Archive(ArchiveError),
    #[error(
        "cannot continue with backup {id}, because it has expired or is damaged; run the same command with a new, empty \
         directory to begin with another backup; {KEEP_OLD_DIRECTORY}"
    )]
    BackupGone { id: String },
    #[error("cannot restore {target}: no readable backup is old enough, and {why}")]
    NoUsableBackup { target: Target, why: String },
    /// Every backup contains commits that are not wanted.
    #[error("cannot restore {target}: the oldest usable backup, {oldest}, already contains everything up to {from}")]
    TooEarly { target: Target, oldest: String, from: ReachableEnd },
    #[error(
        "cannot restore {target}: the archive ends at {end}; {why}; without a target, everything up to there is restored"
    )]
    TooLate { target: Target, end: ReachableEnd, why: ShortArchive },
    #[error(
        "cannot restore {target}: a clock of the cluster was wrong, so this moment may lie anywhere from {first} to {last}; \
         choose with --to-lsn {} or --to-lsn {}, or find a commit in between with \"understudy wal dump\"", .first.lsn, .last.lsn
    )]
    WrongClock { target: Target, first: ReachableEnd, last: ReachableEnd },
    #[error(
        "cannot restore {target}: the end of the archive cannot be used: {why}; a restore is possible with --to-lsn {}, up to \
         {end}", .end.lsn
    )]
    UnusableWal { target: Target, why: String, end: ReachableEnd },
    #[error("cannot restore backup {id}: {damage}; {}", instead_of_backup(*.earlier))]
    DamagedBackup {
        id: String,
        damage: Box<RepositoryError>,
        /// How far the earlier backups and their WAL reach.
        earlier: Option<ReachableEnd>,
    },
    #[error(
        "cannot restore {target}: this archive can be used only up to {end}, but another one continues up to {}; restore {}, \
         into an empty directory", .further.lsn, .further.option()
    )]
    ShorterArchive { target: Target, end: Lsn, further: ArchiveEnd },
    #[error(
        "cannot restore {target}: {why}; to restore everything up to {lsn} and give up the later commits, make this the only \
         target: restore_to_time = \"{time}\""
    )]
    NeedsEarlierTime { target: Target, why: String, lsn: Lsn, time: String },
    #[error("{why}; but first look for the missing WAL: the cluster archived {place}")]
    MayBeElsewhere { why: Box<RestoreError>, place: String },
    #[error("{0}; a server has no such option, so run \"understudy restore\" instead of setting restore_from")]
    NeedsCommand(Box<RestoreError>),
    #[error("{skipped}; an earlier backup cannot take its place: {why}")]
    NoSubstitute { skipped: String, why: String },
    #[error(
        "cannot restore {target}: it is not in the WAL that was archived since the oldest backup, {oldest}; {SWITCH_ADVICE}{}",
        restore_points(.known)
    )]
    NotFound {
        target: Target,
        oldest: String,
        /// Restore points that are there, if the target is one.
        known: Vec<RestorePointName>,
    },
    #[error(
        "cannot restore {target}: WAL segment {segment} is missing in the archive; a restore is possible with \
         --to-lsn {}, up to {end}, into an empty directory", .end.lsn
    )]
    Hole { target: Target, segment: String, end: ReachableEnd },
    #[error("{why}. To restore the history of this archive anyway, add --timeline {timeline}")]
    TwoHistories { why: Box<RepositoryError>, timeline: TimelineId },
    #[error(
        "backup {id} and the WAL in {url} belong to different histories, because a server was reverted to a snapshot or \
         cloned; restore a backup alone with --to-backup, or move backups/{id}.json away to follow the WAL"
    )]
    ForeignBackup { url: String, id: String },
    #[error(
        "{url} holds another history than the data in this directory ({conflict}), because a server was reverted to a \
         snapshot or cloned; start with a new, empty directory; {KEEP_OLD_DIRECTORY}"
    )]
    OtherHistory { url: String, conflict: Conflict },
    #[error(
        "cannot restore {target}: the data in this directory already contains everything up to {end}; choose an empty \
         directory"
    )]
    AlreadyPassed { target: Target, end: ReachableEnd },
    #[error(
        "the cluster archives on every node (archive_mode=always); add --archive-of {furthest}, whose archive reaches furthest"
    )]
    ArchiveOfNode { furthest: NodeName },
    #[error(
        "a failover to timeline {timeline} at {switch} took back commits that are replayed here, up to {end}; to follow the \
         cluster again, start with a new, empty directory; {KEEP_OLD_DIRECTORY}"
    )]
    Diverged { timeline: TimelineId, switch: Lsn, end: Lsn },
    #[error("{} contains data of cluster {found}, not of {}; choose another directory", path.display(), ids(.wanted))]
    OtherCluster { path: PathBuf, found: SystemId, wanted: Vec<SystemId> },
    #[error(
        "{} contains a standby that follows an archive; start its server and use \"promote\" there, or choose an empty \
         directory", path.display()
    )]
    Standby { path: PathBuf },
    #[error("{} is not empty; choose an empty directory", path.display())]
    NotEmpty { path: PathBuf },
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(
        "{} contains an unfinished restore of another target ({found}); repeat that command, or choose an empty directory",
        path.display()
    )]
    OtherRestore { path: PathBuf, found: String },
    #[error(
        "{} needs {needed_bytes} bytes for the backup, but only {free_bytes} bytes are free; free some space, or choose \
         another disk", path.display()
    )]
    Space { path: PathBuf, needed_bytes: u64, free_bytes: u64 },
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("cannot choose a system id: {0}")]
    Random(String),
    #[error("cannot open the restored store")]
    Store(#[from] StoreError),
    #[error("cannot write the restored WAL")]
    Wal(#[from] WalError),
    #[error("cannot open the restored data")]
    Open(#[from] OpenError),
    #[error("cannot replay the archive")]
    Receive(#[from] ReceiveError),
    #[error("cannot replay the archive")]
    Timeline(#[from] BeginTimelineError),
    #[error("cannot replay the archive")]
    Failed(#[source] std::sync::Arc<EngineFailure>),
    #[error("cannot read the restored data")]
    Read(#[source] ReadError),
    #[error("{} has no finished or paused restore; if a server has made it a cluster, read that with --endpoints", path.display())]
    NotRestored { path: PathBuf },
    #[error("cannot close the restored data")]
    Stop(#[from] StopError),
    #[error(transparent)]
    NewCluster(#[from] NewClusterError),
}

impl From<ArchiveError> for RestoreError {
    fn from(error: ArchiveError) -> Self {
        if let ArchiveError::Repository(error) = error { Self::Repository(error) } else { Self::Archive(error) }
    }
}

impl RestoreError {
    /// What is wrong with archived WAL, for others than a restore or a standby.
    pub fn without_advice(&self) -> String {
        if let Self::Archive(error) = self { error.without_advice() } else { with_causes(self) }
    }

    /// Where the archive ends or has a fault, if that is what stops the restore.
    pub(super) fn usable_until(&self) -> Option<Lsn> {
        if let Self::Hole { end, .. }
        | Self::TooLate { end, .. }
        | Self::UnusableWal { end, .. }
        | Self::DamagedBackup { earlier: Some(end), .. } = self
        {
            return Some(end.lsn);
        }
        if let Self::Archive(ArchiveError::DamagedSegment { lsn, .. }) = self { Some(*lsn) } else { None }
    }
}

fn instead_of_backup(earlier: Option<ReachableEnd>) -> String {
    match earlier {
        Some(end) => format!(
            "an earlier backup and its WAL reach up to {end}; to give up the later commits, restore with --to-lsn {} as the \
             only target, into an empty directory",
            end.lsn
        ),
        None => {
            "no earlier backup can take its place; \"understudy backup list\" shows what can be restored".to_owned()
        }
    }
}

fn restore_points(known: &[RestorePointName]) -> String {
    let names: Vec<String> = known.iter().map(|name| format!("\"{name}\"")).collect();
    if names.is_empty() { String::new() } else { format!("; the last restore points are {}", names.join(", ")) }
}

fn ids(ids: &[SystemId]) -> String {
    ids.iter().map(SystemId::to_string).collect::<Vec<_>>().join(" or ")
}
