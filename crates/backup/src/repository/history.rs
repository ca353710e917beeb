//! The timeline histories in a repository, and the note that a second history of the cluster exists.
//!
//! Each promotion names the random incarnation of the process that it promoted. Two histories are therefore the same only if
//! their entries are equal; equal timeline numbers and switch positions prove nothing. [`crate::own_history`] has the whole picture.

use bytes::Bytes;
use chrono::{SecondsFormat, Utc};
use serde::{Deserialize, Serialize};
use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_types::{NodeName, TimelineId};

use super::manifest::digest_of;
use super::{BackupManifest, PutOutcome, Repository, RepositoryError};

/// Why the content of a repository does not belong to the history of a server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error("it has another timeline {0}")]
    OtherTimeline(TimelineId),
    /// A node that has not learnt of a failover yet sees this, too.
    #[error("it has a timeline {0} that the server does not know")]
    LaterTimeline(TimelineId),
    /// Names a segment or a backup.
    #[error("{0} has commits that the server does not have")]
    OtherCommits(String),
}

impl Conflict {
    /// The first timeline in which two histories differ; `None` if one continues the other.
    pub fn between(stored: &[HistoryEntry], own: &[HistoryEntry]) -> Option<Self> {
        let (stored, _) = stored.iter().zip(own).find(|(stored, own)| stored != own)?;
        Some(Self::OtherTimeline(stored.switch.timeline))
    }
}

/// The content of `conflict.json`.
#[derive(Serialize, Deserialize)]
struct Note {
    node: NodeName,
    time: String,
    reason: String,
}

const NOTE: &str = "conflict.json";
const SEAL: &str = ",\n    \"sha256\": \"";
const END: &str = "\n  }\n]";

pub(crate) fn history_file_name(timeline: TimelineId) -> String {
    format!("{:08X}.history", timeline.get())
}

/// The content of the file.
pub fn history_text(history: &[HistoryEntry]) -> Vec<u8> {
    serde_json::to_vec_pretty(history).expect("a history can be written as JSON")
}

/// Like [`history_text`], with the SHA-256 of all text before it in the last entry. Without it, a changed bit would look like
/// another history. Earlier releases ignore the field, and do not write it.
fn sealed_text(history: &[HistoryEntry]) -> Bytes {
    let text = serde_json::to_string_pretty(history).expect("a history can be written as JSON");
    let text = text.strip_suffix(END).expect("a history has a timeline");
    format!("{text}{SEAL}{}\"{END}", digest_of(text)).into()
}

/// The error says what is wrong with `stored`.
fn decode(stored: &[u8]) -> Result<Vec<HistoryEntry>, String> {
    let text = std::str::from_utf8(stored).map_err(|error| error.to_string())?;
    let history = serde_json::from_str(text).map_err(|error| error.to_string())?;
    match text.rsplit_once(SEAL) {
        Some((content, seal)) if !seal.starts_with(&digest_of(content).to_string()) => {
            Err("its SHA-256 does not match".to_owned())
        }
        Some(_) | None => Ok(history),
    }
}

pub(crate) fn latest_of(history: &[HistoryEntry]) -> TimelineId {
    history.last().map_or(TimelineId::NONE, |entry| entry.switch.timeline)
}

impl BackupManifest {
    /// Whether all commits of the backup belong to `history`.
    pub fn lies_on(&self, history: &[HistoryEntry]) -> bool {
        Conflict::between(&self.history, history).is_none()
            && self.at.timeline <= latest_of(history)
            && timeline_history(history).is_ok_and(|timelines| timelines.position(self.at) == self.at.lsn)
    }
}

impl Repository {
    pub(super) fn history_path(&self, timeline: TimelineId) -> String {
        self.path(&format!("wal/{}", history_file_name(timeline)))
    }

    /// Stores the history up to and including its last timeline. There must be one.
    pub async fn put_history(&self, history: &[HistoryEntry]) -> Result<PutOutcome, RepositoryError> {
        let timeline = history.last().expect("a history has a timeline").switch.timeline;
        self.put(&self.history_path(timeline), sealed_text(history), history.to_vec(), decode).await
    }

    /// Stores the latest history again if it is damaged or missing. The repository must be known to hold no other one.
    pub async fn mend_history(&self, history: &[HistoryEntry]) -> Result<(), RepositoryError> {
        self.put_histories(history).await?;
        match self.history(Some(latest_of(history))).await {
            Err(error @ RepositoryError::Damaged { .. }) => {
                tracing::warn!(%error, "storing the timeline history again");
                self.store.replace(&self.history_path(latest_of(history)), sealed_text(history)).await
            }
            read => read.map(drop),
        }
    }

    /// Continues the stored history with `history`, one timeline after the other. Of two servers that try this with different
    /// histories, the second fails at the first timeline that differs, and so stores nothing of its own.
    pub async fn put_histories(&self, history: &[HistoryEntry]) -> Result<(), RepositoryError> {
        let latest = self.check_history(history).await?;
        for (index, entry) in history.iter().enumerate().filter(|(_, entry)| entry.switch.timeline > latest) {
            match self.put_history(&history[..=index]).await {
                Err(RepositoryError::Different { .. }) => {
                    return Err(self.conflict(Conflict::OtherTimeline(entry.switch.timeline)));
                }
                stored => stored?,
            };
        }
        Ok(())
    }

    /// Returns an error unless one of `history` and the stored history continues the other. Returns the latest stored timeline,
    /// or zero.
    pub async fn check_history(&self, history: &[HistoryEntry]) -> Result<TimelineId, RepositoryError> {
        let timelines = self.history_timelines().await?;
        match Conflict::between(&self.last_whole_history(&timelines).await?, history) {
            Some(conflict) => Err(self.conflict(conflict)),
            None => Ok(timelines.last().copied().unwrap_or_default()),
        }
    }

    /// The latest history that is not damaged; empty if there is none.
    pub async fn whole_history(&self) -> Result<Vec<HistoryEntry>, RepositoryError> {
        self.last_whole_history(&self.history_timelines().await?).await
    }

    async fn last_whole_history(&self, timelines: &[TimelineId]) -> Result<Vec<HistoryEntry>, RepositoryError> {
        for timeline in timelines.iter().rev() {
            match self.history(Some(*timeline)).await {
                Err(RepositoryError::Damaged { .. }) => {}
                history => return history,
            }
        }
        Ok(Vec::new())
    }

    /// Returns the history of a timeline, or of the latest one.
    pub async fn history(&self, timeline: Option<TimelineId>) -> Result<Vec<HistoryEntry>, RepositoryError> {
        let timeline = match timeline {
            Some(timeline) => Some(timeline),
            None => self.history_timelines().await?.pop(),
        };
        let none = || RepositoryError::Missing { object: self.store.url_of(&self.path("wal/*.history")) };
        let path = self.history_path(timeline.ok_or_else(none)?);
        let store = self.store_of(&path).await?;
        let object = store.url_of(&path);
        let Some(stored) = store.read(&path).await? else { return Err(RepositoryError::Missing { object }) };
        decode(&stored).map_err(|reason| RepositoryError::Damaged { object, reason })
    }

    /// Returns an error if there is no timeline history of the cluster. Every archive begins with one, so without it this is
    /// not the place where the archive began, but for example the empty directory below a missing mount.
    pub async fn check_archive(&self) -> Result<(), RepositoryError> {
        if !self.shows_first_history().await && self.history_timelines().await?.is_empty() {
            return Err(RepositoryError::NoArchive { url: self.url().to_owned() });
        }
        Ok(())
    }

    /// This repository, unless only a node has an archive of the cluster, as with `archive_mode=always`. That archive may be behind.
    pub async fn any_archive(&self) -> Self {
        if let Err(RepositoryError::NoArchive { .. }) = self.check_archive().await {
            // A directory that cannot be read may belong to other software.
            for node in self.node_directories().await.unwrap_or_default() {
                let archive = self.clone().below(node.as_str());
                if archive.check_archive().await.is_ok() {
                    return archive;
                }
            }
        }
        self.clone()
    }

    /// Spares a bucket the list that would show that the archive exists. False proves nothing.
    pub(super) async fn shows_first_history(&self) -> bool {
        let path = self.history_path(TimelineId::FIRST);
        self.store.is_bucket() && self.impatiently(self.store.exists(&path)).await.unwrap_or(false)
    }

    /// The timelines whose history is stored, in ascending order.
    async fn history_timelines(&self) -> Result<Vec<TimelineId>, RepositoryError> {
        Ok(self.timelines().await?.with_history)
    }

    pub(crate) fn conflict(&self, conflict: Conflict) -> RepositoryError {
        RepositoryError::OtherHistory { url: self.url().to_owned(), conflict }
    }

    /// Records that `node` runs with another history than the stored one. The first note stays until an operator deletes it.
    pub async fn note_conflict(&self, node: &NodeName, conflict: &Conflict) -> Result<(), RepositoryError> {
        let time = Utc::now().to_rfc3339_opts(SecondsFormat::Secs, true);
        let note = Note { node: node.clone(), time, reason: conflict.to_string() };
        let text = serde_json::to_vec_pretty(&note).expect("a note can be written as JSON");
        self.store.create(&self.path(NOTE), text.into()).await.map(|_| ())
    }

    /// Returns [`RepositoryError::Disputed`] if a server has noted a conflict.
    pub async fn check_undisputed(&self) -> Result<(), RepositoryError> {
        let stored = match self.store.read(&self.path(NOTE)).await {
            Ok(None) => return Ok(()),
            Err(RepositoryError::Damaged { .. }) => Bytes::new(),
            read => read?.unwrap_or_default(),
        };
        let note = serde_json::from_slice::<Note>(&stored).ok().filter(|note| !note.time.contains(char::is_control));
        let by = note.map_or_else(|| "a server".to_owned(), |note| format!("at {}, server {}", note.time, note.node));
        Err(RepositoryError::Disputed { url: self.url().to_owned(), by, note: self.store.url_of(&self.path(NOTE)) })
    }

    /// Like [`Repository::check_undisputed`], but also finds backups of another history than `history`, which earlier versions
    /// stored without a note.
    pub async fn check_one_history(
        &self,
        history: &[HistoryEntry],
        backups: &[BackupManifest],
    ) -> Result<(), RepositoryError> {
        self.check_undisputed().await?;
        match backups.iter().rfind(|backup| Conflict::between(&backup.history, history).is_some()) {
            Some(backup) => Err(RepositoryError::Mixed { url: self.url().to_owned(), backup: backup.id.clone() }),
            None => Ok(()),
        }
    }

    /// The file names of the manifests, without foreign ones. Cheaper than [`Repository::backups`], because it reads none.
    pub async fn manifest_names(&self) -> Result<Vec<String>, RepositoryError> {
        Ok(self.names_in("backups").await?.1)
    }

    /// `None` if the manifest is damaged or gone.
    pub(crate) async fn manifest_named(&self, name: &str) -> Result<Option<BackupManifest>, RepositoryError> {
        match self.read_manifest(&self.path(&format!("backups/{name}"))).await {
            Err(RepositoryError::Damaged { .. }) => Ok(None),
            read => read,
        }
    }
}
