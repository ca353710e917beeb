//! The errors of a repository. Each of them names the object by its URL.

use std::io;
use std::path::{Path, PathBuf};

use understudy_types::ParseRepositoryUrlError;
use understudy_types::text::{causes, cut, with_causes};

use super::lineage::ClusterSummary;

use super::Conflict;

/// The maximum length of a reason that comes from the object store.
const REASON_CHARS_MAX: usize = 300;

#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    #[error(transparent)]
    Url(#[from] ParseRepositoryUrlError),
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
        reason: String,
    },
    /// Another server archives to the same place, or this cluster's directory was copied.
    #[error(
        "{object} exists already with different content and was not changed: if another cluster uses this repository, \
         choose another URL; otherwise move the object away"
    )]
    Different { object: String },
    #[error(
        "{url} holds another history of this cluster: {conflict}. A server was reverted to a snapshot or cloned. If this one \
         is a clone, stop it; otherwise choose a new place for archive_url or --to, and run \"understudy backup create\""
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
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// A verb.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

fn clusters(found: &[ClusterSummary]) -> String {
    found.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

impl RepositoryError {
    /// For `map_err`: adds the operation and the path to an IO error of a local file.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }
}

/// Explains an error of the object store in one line, with the advice for what operators usually get wrong.
pub(super) fn explain(error: &object_store::Error, is_directory: bool) -> String {
    let text = with_causes(error);
    if text.contains("169.254.169.254") {
        return "there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY for the server".to_owned();
    }
    if let Some(cause) = causes(error).find_map(|cause| cause.downcast_ref::<io::Error>()) {
        // The URL of the request follows in the text: its first part is the server.
        let server = text.split_once("http").filter(|_| !is_directory).map(|(_, rest)| {
            let end = rest.match_indices('/').nth(2).map_or(rest.len(), |(end, _)| end);
            format!("cannot reach http{}: ", &rest[..end])
        });
        return cut(&format!("{}{cause}", server.unwrap_or_default()), REASON_CHARS_MAX);
    }
    // Only these two parts of a response are repeated: others may contain the signature of the request.
    let part = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split_once(&format!("</{name}>")).map(|(part, _)| part)
    };
    let answer = part("Code").map(|code| match part("Message") {
        Some(message) => format!("the server answers {code}: {message}"),
        None => format!("the server answers {code}"),
    });
    let advice = match (error, part("Code")) {
        (_, Some("NoSuchBucket")) => "; create the bucket, or correct the URL",
        (object_store::Error::PermissionDenied { .. } | object_store::Error::Unauthenticated { .. }, _) => {
            "; check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and the permissions of this user on the bucket"
        }
        _ => "",
    };
    let reason = answer.unwrap_or_else(|| text.split_whitespace().collect::<Vec<_>>().join(" "));
    format!("{}{advice}", cut(&reason, REASON_CHARS_MAX))
}
