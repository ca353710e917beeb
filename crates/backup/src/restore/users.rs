//! Which users restored data gets: the newest in the repository, whatever the target is.
//!
//! A manifest says whether its cluster was protected. If the repository lacks the users of that time, the data is **locked**: access
//! control is on and there is no user, until somebody runs `understudy access regain`. So is data whose WAL has come from
//! a restore command without the users.

use understudy_rules::access::Access;
use understudy_types::Feature;

use crate::command_users;
use crate::new_cluster::NewCluster;
use crate::repository::{BackupManifest, Repository, RepositoryError};

/// Admits nobody. It gives way to stored users of at least this revision.
pub(crate) fn locked(revision: u64) -> Access {
    Access { revision: revision.max(1), enabled: true, ..Access::default() }
}

pub fn is_locked(access: &Access) -> bool {
    access.enabled && access.users.is_empty()
}

/// Locks `data` if its users may have changed in WAL that a restore command has delivered without them, and then returns a warning.
/// `has_lacking_command` is true if that is the command of this restore; otherwise the repository tells of earlier ones.
pub(crate) async fn lock_if_unknown(
    repository: &Repository,
    data: &mut NewCluster,
    has_lacking_command: bool,
) -> Result<Option<String>, RepositoryError> {
    if !command_users::are_expected(data) {
        return Ok(None);
    }
    let why = if has_lacking_command {
        "the restore command finds no files *.marker, so the users are unknown; keep those files in the archive"
    } else if repository.has_unknown_users().await? {
        "an earlier restore has fetched WAL without files *.marker, so the users are unknown; use a restore command that finds them"
    } else {
        return Ok(None);
    };

    data.access = locked(data.access.revision.saturating_add(1));
    Ok(Some(why.to_owned()))
}

/// The users for data of the cluster of `repository`.
pub async fn newest(repository: &Repository) -> Result<Access, RepositoryError> {
    newest_for(repository, &repository.manifests().await?.readable).await
}

/// Like [`newest`], if all `backups` were read before. In this order, because users are stored before the manifest that names them.
pub(crate) async fn newest_for(repository: &Repository, backups: &[BackupManifest]) -> Result<Access, RepositoryError> {
    let needed = needed_by(backups);
    let stored = repository.access(needed.unwrap_or(0)).await?;
    Ok(stored.or(needed.map(locked)).unwrap_or_default())
}

/// The users with the highest revision. Locked ones give way to others of the same revision.
pub(crate) fn newest_of(known: impl IntoIterator<Item = Access>) -> Access {
    known.into_iter().max_by_key(|access| (access.revision, !is_locked(access))).unwrap_or_default()
}

/// The highest revision of the users that have protected one of `backups`.
pub(crate) fn needed_by(backups: &[BackupManifest]) -> Option<u64> {
    backups.iter().filter_map(|backup| backup.access_revision).max()
}

/// What replaces `known`, if anything does. `needed` is the result of [`needed_by`] if it is above the revision of `known`.
pub(crate) async fn newer(
    repository: &Repository,
    known: &Access,
    needed: Option<u64>,
) -> Result<Option<Access>, RepositoryError> {
    let revision_min = needed.unwrap_or(known.revision.saturating_add(u64::from(!is_locked(known))));
    Ok(repository.access(revision_min).await?.or(needed.map(locked)))
}

/// Says where later changes than those in `access` may be. The users of a descendant are never taken, because it may be a test
/// copy with other admins. `are_from_command` if the archive of a restore command was searched with success.
pub(crate) async fn warnings(
    repository: &Repository,
    backups: &[BackupManifest],
    access: &Access,
    are_from_command: bool,
) -> Result<Vec<String>, RepositoryError> {
    let (url, mut warnings) = (repository.url(), Vec::new());
    let is_received = match repository.received_dir() {
        Some(dir) => tokio::fs::try_exists(dir).await.unwrap_or(false),
        None => false,
    };
    let gets_changes = |backup: &BackupManifest| {
        backup.is_archived_in(repository)
            || (is_received && backup.cluster_version.check(Feature::ArchivedUsers).is_ok())
    };
    if !access.users.is_empty() && !are_from_command && backups.last().is_some_and(|backup| !gets_changes(backup)) {
        warnings.push(format!(
            "{url} was not the archive_url of the cluster, so it may lack later changes of users; check them with \
             \"understudy user list\""
        ));
    }
    if Repository::clusters(url).await?.len() < 2 {
        return Ok(warnings);
    }
    let (mut others, mut parents) = (repository.summaries().await?, vec![repository.system_id()]);
    while let Some(parent) = parents.pop() {
        let children: Vec<_> =
            others.extract_if(.., |other| other.parent.is_some_and(|it| it.system_id == parent)).collect();
        for child in children.into_iter().map(|child| child.system_id) {
            parents.push(child);
            // What is wrong with another cluster must not prevent the restore.
            if !matches!(repository.of_other(child).access(access.revision.saturating_add(1)).await, Ok(None)) {
                warnings.push(format!(
                    "cluster {child} descends from this one and has changed its users since; those changes are not restored, \
                     so check \"understudy user list\""
                ));
            }
        }
    }
    Ok(warnings)
}
