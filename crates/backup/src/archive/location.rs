//! The place where WAL is archived: a repository, or whatever a command does with the files.

use std::fmt;
use std::path::Path;

use tokio::io::AsyncWriteExt;
use understudy_rules::settings::ArchiveMode;
use understudy_rules::state::{ClusterState, HistoryEntry};
use understudy_types::data_dir::{ARCHIVED_HISTORY, ARCHIVED_PENDING, ARCHIVED_USERS};
use understudy_types::{NodeName, Position, SegmentSize, SystemId, TimelineHistory, run_blocking};
use understudy_wal::segment::{parse_segment_file_name, segment_file_name, segment_file_name_at};
use understudy_wal::{RealFiles, replace_file};

use super::segment::Segment;
use crate::command_users::UsersFile;
use crate::own_history::{CheckedHistory, OwnHistory};
use crate::problem::Problem;
use crate::repository::{Encryption, Repository, RepositoryError, history_file_name, history_text, latest_of};
use crate::seed::digest::{Algorithm, Hasher};
use crate::shell;

/// How the text of a place begins if it is a command.
pub const COMMAND_LOCATION: &str = "archive_command";

/// Where the settings say that this node archives WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveLocation {
    kind: Kind,
    id: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    Repository {
        url: String,
        /// The node for which the archive has a directory of its own.
        node: Option<NodeName>,
        system_id: SystemId,
        encryption: Encryption,
    },
    Command(String),
}

impl ArchiveLocation {
    /// `None` if WAL is not archived.
    pub fn of(state: &ClusterState, node: &NodeName, key_file: Option<&Path>) -> Option<Self> {
        let settings = &state.settings;
        let system_id = state.system_id;
        let kind = match (settings.archive_url.as_str(), settings.archive_command.as_str()) {
            ("", "") => return None,
            ("", command) => Kind::Command(command.to_owned()),
            (url, _) => {
                let node = (settings.archive_mode == ArchiveMode::Always).then(|| node.clone());
                let encryption = Encryption::of_cluster(state, key_file);
                Kind::Repository { url: url.to_owned(), node, system_id, encryption }
            }
        };
        let place = Self { kind, id: 0 };
        let mut hasher = Hasher::new(Algorithm::Sha256);
        hasher.update(&system_id.get().to_le_bytes());
        hasher.update(place.to_string().as_bytes());
        let digest = hasher.finish().0;
        Some(Self { id: u64::from_le_bytes(digest[..8].try_into().expect("eight bytes")), ..place })
    }

    /// The same on every node that archives to this place.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn is_command(&self) -> bool {
        matches!(self.kind, Kind::Command(_))
    }

    /// A command may contain a password, so it is left out.
    pub(super) fn for_log(&self) -> String {
        if self.is_command() { COMMAND_LOCATION.to_owned() } else { self.to_string() }
    }

    /// `None` if WAL is archived by a command.
    pub fn repository(&self) -> Option<Result<Repository, RepositoryError>> {
        let Kind::Repository { url, node, system_id, encryption } = &self.kind else { return None };
        Some(open_repository(url, node.as_ref(), *system_id, encryption))
    }

    pub(super) fn open(&self) -> Result<Archive, Problem> {
        match &self.kind {
            Kind::Command(command) => Ok(Archive::Command(command.clone())),
            Kind::Repository { url, node, system_id, encryption } => {
                let repository = open_repository(url, node.as_ref(), *system_id, encryption);
                repository.map(Archive::Repository).map_err(Problem::from)
            }
        }
    }
}

fn open_repository(
    url: &str,
    node: Option<&NodeName>,
    system_id: SystemId,
    encryption: &Encryption,
) -> Result<Repository, RepositoryError> {
    let repository = Repository::open(url, system_id, encryption.clone())?;
    Ok(match node {
        Some(node) => repository.below(node.as_str()),
        None => repository,
    })
}

impl fmt::Display for ArchiveLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            Kind::Repository { url, node: None, .. } => f.write_str(url),
            Kind::Repository { url, node: Some(node), .. } => write!(f, "{url}/{node}"),
            Kind::Command(command) => write!(f, "{COMMAND_LOCATION} {command}"),
        }
    }
}

pub(super) enum Archive {
    Repository(Repository),
    Command(String),
}

impl Archive {
    pub async fn put_segment(&self, segment: &Segment, content: bytes::Bytes) -> Result<(), Problem> {
        match self {
            Self::Repository(repository) => {
                repository.put_segment(segment.timeline, &segment.name, content).await?;
                // If the mount was lost during the write, the segment is on the disk below it.
                self.check().await
            }
            Self::Command(command) => run(command, &segment.path, &segment.name).await.map_err(Problem::from),
        }
    }

    /// Returns an error if the archive is not where it began. A command cannot be asked.
    pub async fn check(&self) -> Result<(), Problem> {
        match self {
            Self::Repository(repository) => repository.check_archive().await.map_err(Problem::from),
            Self::Command(_) => Ok(()),
        }
    }

    /// Returns an error if the archive holds another history. A command cannot be asked.
    pub async fn check_history(
        &self,
        own_history: OwnHistory<'_>,
        checked: &mut CheckedHistory,
    ) -> Result<(), Problem> {
        match self {
            Self::Repository(repository) => own_history.check(repository, checked).await.map_err(Problem::from),
            Self::Command(_) => Ok(()),
        }
    }

    /// A command cannot be asked what it has stored, so the answer is no.
    pub async fn has_segment(&self, segment: &Segment) -> Result<bool, Problem> {
        match self {
            Self::Repository(repository) => {
                let has = repository.has_segment(segment.timeline, &segment.name).await;
                has.map_err(Problem::from)
            }
            Self::Command(_) => Ok(false),
        }
    }

    /// Stores the history of the latest timeline, and those before it that are missing.
    pub async fn put_history(&self, history: &[HistoryEntry], data_dir: &Path) -> Result<(), Problem> {
        match self {
            Self::Command(command) => {
                // A command refuses the file of a reverted server. A restart must not get around this with the next timeline.
                let path = data_dir.join(ARCHIVED_PENDING);
                let pending = tokio::fs::read_to_string(&path).await.ok().and_then(|text| text.parse().ok());
                let earlier = &history[..history.len().saturating_sub(1)];
                if let Some(index) = earlier.iter().position(|entry| Some(entry.switch.timeline) == pending) {
                    let advice = "if the archive has this file with the same content, remove";
                    let repeated = run_for_history(command, &history[..=index], data_dir).await;
                    repeated.map_err(|error| format!("{error}; {advice} {}", path.display()))?;
                }
                run_for_history(command, history, data_dir).await.map_err(Problem::from)
            }
            Self::Repository(repository) => repository.put_histories(history).await.map_err(Problem::from),
        }
    }

    /// The end of the last archived segment on `history`; `None` if there is none or if that is unknown.
    pub async fn find_end(&self, history: &TimelineHistory, size: SegmentSize) -> Result<Option<Position>, Problem> {
        let Self::Repository(repository) = self else { return Ok(None) };
        for span in history.spans().iter().rev() {
            let first = segment_file_name(span.timeline, size.segment_of(span.begin), size);
            let names = repository.segments(span.timeline, Some(&first)).await?;
            let ends = names.iter().filter_map(|name| {
                let (timeline, segment) = parse_segment_file_name(name, size)?;
                let is_valid = segment_file_name_at(history, size.start_of(segment), size) == *name;
                is_valid.then(|| Position::new(timeline, size.start_of(segment.next())))
            });
            if let Some(end) = ends.max_by_key(|end| end.lsn) {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }
}

async fn run_for_history(command: &str, history: &[HistoryEntry], data_dir: &Path) -> Result<(), String> {
    let (timeline, file, pending) =
        (latest_of(history), data_dir.join(ARCHIVED_HISTORY), data_dir.join(ARCHIVED_PENDING));
    for (path, text) in [(file.clone(), history_text(history)), (pending.clone(), timeline.to_string().into_bytes())] {
        let write = move || {
            replace_file(&RealFiles, &path, &text).map_err(|error| format!("cannot write {}: {error}", path.display()))
        };
        run_blocking(write).await?;
    }
    run(command, &file, &history_file_name(timeline)).await?;
    let removed = tokio::fs::remove_file(&pending).await;
    removed.map_err(|error| format!("cannot remove {}: {error}", pending.display()))
}

pub(super) async fn run_for_users(command: &str, file: &UsersFile, data_dir: &Path) -> Result<(), String> {
    let path = data_dir.join(ARCHIVED_USERS);
    let writing = async {
        // A command such as `cp` gives its copy the same mode. One that has made a link must keep its content.
        drop(tokio::fs::remove_file(&path).await);
        let mode = if file.is_secret { 0o600 } else { 0o666 };
        let mut created = tokio::fs::File::options().write(true).create_new(true).mode(mode).open(&path).await?;
        created.write_all(file.content.as_bytes()).await?;
        created.flush().await
    };
    writing.await.map_err(|error| format!("cannot write {}: {error}", path.display()))?;

    let stored = run(command, &path, &file.name).await;
    drop(tokio::fs::remove_file(&path).await);
    stored
}

/// Runs `archive_command` for one file.
async fn run(command: &str, path: &Path, name: &str) -> Result<(), String> {
    let failed = |reason: String| Err(format!("archive_command failed for {name}: {reason}"));
    match shell::run(command, &[('p', &path.display().to_string()), ('f', name)]).await {
        Ok(ended) if ended.status.success() => Ok(()),
        Ok(ended) => failed(ended.to_string()),
        Err(error) => failed(error.to_string()),
    }
}
