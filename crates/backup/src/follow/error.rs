//! Why a standby cannot follow its archive.

use understudy_types::SystemId;

use crate::repository::RepositoryError;
use crate::restore::RestoreError;

#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    #[error(
        "{url} has no archived WAL of cluster {system_id}; check the URL, and that the cluster has this archive_url and \
         archive_mode=on"
    )]
    NoArchive { url: String, system_id: SystemId },
    #[error(
        "the archive cannot be followed further: the cluster archives with archive_command; start this server with \
         --restore-command"
    )]
    NeedsCommand,
    #[error("the archive cannot be followed further: {why}")]
    Unfollowable { why: String },
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    /// A standby fetches and replays as a restore does.
    #[error(transparent)]
    Restore(#[from] RestoreError),
}
