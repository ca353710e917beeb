//! The errors of a repository. Each of them names the object by its URL.

use std::io;

use understudy_types::FileError;
use understudy_types::ParseRepositoryUrlError;

use super::lineage::ClusterSummary;

use super::{Conflict, KeyError};
use crate::problem::Problem;

#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    #[error(transparent)]
    Url(#[from] ParseRepositoryUrlError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("{url} contains no backups of any cluster; check the URL")]
    NoCluster { url: String },
    #[error("{url} contains several clusters; choose one with --system-id: {}", clusters(.found))]
    SeveralClusters { url: String, found: Vec<ClusterSummary> },
    #[error(
        "{url} does not contain the archive of this cluster any more: mount the right directory, or set archive_url to \
         another place, where a new archive begins"
    )]
    NoArchive { url: String },
    #[error("cannot {action} {object}: {reason}")]
    Store {
        /// A verb.
        action: &'static str,
        /// The URL of the object or of the repository.
        object: String,
        /// What is wrong and what to do. Never contains credentials.
        reason: Problem,
    },
    /// The bucket works, but does not deliver this object.
    #[error("cannot read {object}: it is in an offline storage class; move it back to the standard class")]
    Offline { object: String },
    /// Another server archives to the same place, or this cluster's directory was copied.
    #[error(
        "{object} exists already with different content and was not changed: if another cluster uses this repository, \
         choose another URL; otherwise move the object away"
    )]
    Different { object: String },
    #[error(
        "{url} holds another history of this cluster: {conflict}. A server was reverted to a snapshot or cloned. If this one \
         is a clone, stop it; otherwise choose a new place for archive_url or --to, and use \"backup create\""
    )]
    OtherHistory { url: String, conflict: Conflict },
    #[error(
        "{url} may hold an abandoned history: {by} ran with other commits, after a revert to a snapshot or as a clone. If \
         that server has the right data, use its new repository; otherwise stop it, and delete {note}"
    )]
    Disputed { url: String, by: String, note: String },
    #[error(
        "{url} holds two histories of this cluster: backup {backup} does not belong to the archived WAL, because a server \
         was reverted to a snapshot or cloned. Let the cluster continue in a new repository"
    )]
    Mixed { url: String, backup: String },
    #[error("{object} is damaged: {reason}")]
    Damaged { object: String, reason: String },
    #[error(
        "{object} has the newest users and is damaged: {reason}. A running cluster replaces it within a minute; otherwise put a copy \
         back, or move its directory out of the repository and use \"understudy access regain\" on the restored data"
    )]
    DamagedAccess { object: String, reason: String },
    #[error("{object} does not exist")]
    Missing { object: String },
    #[error(transparent)]
    Io(#[from] FileError),
}

fn clusters(found: &[ClusterSummary]) -> String {
    found.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

impl From<RepositoryError> for Problem {
    fn from(error: RepositoryError) -> Self {
        error.problem()
    }
}

impl RepositoryError {
    /// The errors that fail every use of a repository have a cause. The others concern one object or one command.
    pub fn problem(&self) -> Problem {
        let cause = match self {
            Self::Store { reason, .. } => reason.cause.clone(),
            Self::Key(error) => Some(error.cause()),
            Self::NoArchive { .. } => Some("the archive of this cluster is missing".to_owned()),
            Self::OtherHistory { conflict, .. } => Some(conflict.to_string()),
            Self::Url(_) | Self::Disputed { .. } => Some(self.to_string()),
            Self::NoCluster { .. }
            | Self::SeveralClusters { .. }
            | Self::Offline { .. }
            | Self::Different { .. }
            | Self::Mixed { .. }
            | Self::Damaged { .. }
            | Self::DamagedAccess { .. }
            | Self::Missing { .. }
            | Self::Io { .. } => None,
        };
        Problem { text: self.to_string(), cause }
    }

    /// Tells a request that failed, which proves nothing, from content that cannot be decoded.
    pub(super) fn of_read(object: &str, error: &io::Error) -> Self {
        let (object, reason) = (object.to_owned(), error.to_string());
        let from_store = error.get_ref().is_some_and(|cause| cause.is::<object_store::Error>());
        if from_store || error.raw_os_error().is_some() || error.kind() == io::ErrorKind::TimedOut {
            Self::Store { action: "read", object, reason: reason.into() }
        } else {
            Self::Damaged { object, reason }
        }
    }

    /// Whether a request has failed, so that nothing is known about the content.
    pub fn is_unread(&self) -> bool {
        matches!(self, Self::Store { .. } | Self::Offline { .. })
    }
}
