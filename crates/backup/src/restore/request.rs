//! What a restore is asked for, and the part of that which its journal keeps.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use understudy_rules::replacement::{self as rule, Intent, RestoreMethod};
use understudy_types::{NodeName, RevisionBump, SystemId, TimelineId};

use super::target::Target;
use crate::reading::surviving::is_wal_directory;
use crate::replacement::ReplacementError;
use crate::repository::{Encryption, Repository, RepositoryError};

/// Which timelines a restore follows after the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowedTimeline {
    /// All, up to the latest one.
    Latest,
    /// Those up to the one on which the backup was made.
    Current,
    /// Those up to this one. By naming it, the user also accepts a repository with two histories.
    Numbered(TimelineId),
    /// Those up to the one in the position of the target. A copied position is no choice between two histories.
    OfTarget(TimelineId),
}

/// What to restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Of the repository.
    pub url: String,
    /// The cluster. `None` if the repository contains only one.
    pub system_id: Option<SystemId>,
    pub target: Target,
    /// Whether the record that the target names is left out, or the records of the time that it names.
    pub exclusive: bool,
    pub timeline: FollowedTimeline,
    /// The node whose archive has the WAL. `None` if the cluster has one archive.
    pub archive_of: Option<NodeName>,
    /// A shell command that returns archived WAL. `None` if all of it is in the repository.
    pub restore_command: Option<String>,
    /// The exit codes of the restore command that mean that the archive lacks a file, whatever its message is.
    pub absent_codes: Vec<u8>,
    /// `None` if the repository is plain.
    pub key_file: Option<PathBuf>,
    /// The directory `wal/` of a node, or that of [`Repository::with_unfinished_dir`].
    pub unfinished_dir: Option<PathBuf>,
    pub intent: Option<Intent>,
    /// The consent of the operator. A replacement then does not wait for the last commits of the old cluster.
    pub accepts_loss: bool,
    /// The setting `restore_fence`.
    pub fence: BTreeSet<SystemId>,
    /// The command `restore`, or the setting `restore_from`.
    pub method: RestoreMethod,
    /// `None` if the revisions of the new cluster come from the clock.
    pub bump_revision: Option<RevisionBump>,
}

impl Request {
    /// Restores everything in the repository at `url`, which must contain only one cluster.
    pub fn everything(url: String) -> Self {
        Self {
            url,
            system_id: None,
            target: Target::End,
            exclusive: false,
            timeline: FollowedTimeline::Latest,
            archive_of: None,
            restore_command: None,
            absent_codes: Vec::new(),
            key_file: None,
            unfinished_dir: None,
            intent: None,
            accepts_loss: false,
            fence: BTreeSet::new(),
            method: RestoreMethod::Restore,
            bump_revision: None,
        }
    }

    pub(super) fn stored(&self) -> StoredRequest {
        let Self { url, system_id, target, exclusive, timeline, archive_of, intent, bump_revision, .. } = self.clone();
        let no_archive = intent == Some(Intent::Copy);
        StoredRequest { url, system_id, target, exclusive, timeline, archive_of, no_archive, bump_revision }
    }

    pub(super) fn has_target(&self) -> bool {
        self.target != Target::End || self.timeline != FollowedTimeline::Latest
    }

    pub(super) fn for_rule(&self, then: TargetAction) -> rule::Request {
        rule::Request {
            method: self.method,
            // Until its promotion, a paused restore affects nobody.
            intent: if then == TargetAction::Pause { Some(Intent::Copy) } else { self.intent },
            accepts_loss: self.accepts_loss,
            named: self.fence.clone(),
            has_target: self.has_target(),
        }
    }

    /// Without `system_id`, the repository must contain only one cluster.
    pub async fn repository(&self, system_id: Option<SystemId>) -> Result<Repository, RepositoryError> {
        let repository =
            Repository::of_cluster(&self.url, system_id, Encryption::with_key_file(self.key_file.as_deref())).await?;
        let of_copy = self.unfinished_dir.as_deref().filter(|dir| !is_wal_directory(dir));
        Ok(repository.with_unfinished_dir(of_copy).remembering_manifests())
    }

    /// `unfinished_dir`, if [`Self::repository`] has found the WAL of a node there. Its disk may have gone since.
    pub(super) fn surviving_dir(&self, repository: &Repository) -> Option<&Path> {
        self.unfinished_dir.as_deref().filter(|_| !repository.has_unfinished_dir())
    }
}

/// What happens to the data when the target is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetAction {
    /// It becomes that of a new cluster.
    Promote,
    /// It stays as it is. A server shows it, and another restore may continue.
    Pause,
}

/// A stored format. It has no command and no key file, and of the intent only what must outlast a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredRequest {
    pub url: String,
    pub system_id: Option<SystemId>,
    pub target: Target,
    pub exclusive: bool,
    pub timeline: FollowedTimeline,
    #[serde(default)]
    pub archive_of: Option<NodeName>,
    /// The intent is [`Intent::Copy`].
    #[serde(default)]
    pub no_archive: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bump_revision: Option<RevisionBump>,
}

impl StoredRequest {
    /// The intent of a later command. A copy does not begin to archive because that command lacks the option.
    pub fn intent(&self, given: Option<Intent>) -> Result<Option<Intent>, ReplacementError> {
        match (self.no_archive, given) {
            (false, _) => Ok(given),
            (true, Some(Intent::Replace)) => Err(ReplacementError::CopyReplaces),
            (true, Some(Intent::Copy) | None) => Ok(Some(Intent::Copy)),
        }
    }
}

impl From<StoredRequest> for Request {
    fn from(stored: StoredRequest) -> Self {
        let StoredRequest { url, system_id, target, exclusive, timeline, archive_of, no_archive, bump_revision } =
            stored;
        let intent = no_archive.then_some(Intent::Copy);
        Self { system_id, target, exclusive, timeline, archive_of, intent, bump_revision, ..Self::everything(url) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_journal_has_the_format_of_earlier_releases() {
        let text = r#"{"url":"s3://b","system_id":null,"target":"End","exclusive":false,"timeline":"Latest","archive_of":null,"no_archive":true}"#;
        let copy = Request { intent: Some(Intent::Copy), ..Request::everything("s3://b".to_owned()) };
        assert_eq!(serde_json::to_string(&copy.stored()).unwrap(), text);
        assert_eq!(Request::from(serde_json::from_str::<StoredRequest>(text).unwrap()), copy);
    }
}
