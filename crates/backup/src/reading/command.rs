//! `--restore-command` fetches WAL that an `archive_command` has stored outside the repository.
//!
//! The exit codes that the user names mean that the archive lacks a file. So does 1, unless its message names another failure.
//! Anything else ends the restore: otherwise a network error would look like the end of the archive.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::repository::RepositoryError;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::timeout;
use understudy_rules::state::HistoryEntry;
use understudy_types::data_dir::FETCHED;
use understudy_types::{FileError, SegmentNo, TimelineId, run_blocking};
use understudy_wal::{RealFiles, read_file};

use super::absence::speaks_against_absence;
use super::error::ArchiveError;
use crate::repository::{history_file_name, latest_of};
use crate::shell;

/// The archive may lack the history of a timeline, because its primary was lost soon. A later one contains it.
pub(crate) const MISSING_TIMELINES_MAX: u32 = 8;
/// A command cannot list its archive. To tell a hole from the end, it is asked for this many next segments.
const NEAR_SEGMENTS: u64 = 8;
/// After those, the distance doubles this many times.
const DOUBLINGS: u32 = 9;

/// The highest exit code of a program. Higher ones come from the shell, or stand for a signal.
pub const EXIT_CODE_MAX: u8 = 125;

/// The names of the segments that the command does not have, and how it has said so.
pub(crate) type AbsentSegments = BTreeMap<String, String>;

/// The timeline histories that the command has delivered.
#[derive(Default)]
pub(crate) struct Histories {
    /// The latest is the last.
    pub found: Vec<Vec<HistoryEntry>>,
    /// The command's answer, if the archive has neither the known history nor a later one.
    pub missing: Option<String>,
}

/// The segments to ask for when `missing` is not in the archive. Any of them shows that there is a hole.
pub(crate) fn segments_after(missing: SegmentNo) -> impl Iterator<Item = SegmentNo> {
    let far = (1..=DOUBLINGS).map(|doublings| NEAR_SEGMENTS << doublings);
    (1..=NEAR_SEGMENTS).chain(far).map(move |distance| SegmentNo::new(missing.get() + distance))
}

pub(crate) struct RestoreCommand<'a> {
    command: &'a str,
    /// The exit codes that mean that the archive lacks a file, whatever the message is.
    absent_codes: &'a [u8],
    absent: Mutex<AbsentSegments>,
    /// Where the command puts what it is asked for.
    file: PathBuf,
    /// The name of the first segment that a restore may need.
    oldest: String,
    /// `None` for a command that runs at a terminal, where the user can end it.
    time_max: Option<Duration>,
}

impl<'a> RestoreCommand<'a> {
    pub fn new(
        command: &'a str,
        absent_codes: &'a [u8],
        data_dir: &Path,
        oldest: String,
        time_max: Option<Duration>,
    ) -> Self {
        Self { command, absent_codes, absent: Mutex::default(), file: data_dir.join(FETCHED), oldest, time_max }
    }

    /// Asks for the history of `known` and of later timelines. Without `searches`, it looks only one timeline ahead while all is
    /// well. A damaged history is an error unless the caller knows it, or a later one contains it.
    pub async fn histories(&self, known: TimelineId, mut searches: bool) -> Result<Histories, ArchiveError> {
        let (mut histories, mut damage) = (Histories::default(), None);
        let (mut asked, mut latest) = (known, known);
        while asked.get() <= latest.get().saturating_add(if searches { MISSING_TIMELINES_MAX } else { 1 }) {
            let name = history_file_name(asked);
            match self.run(&name).await?.map(|text| serde_json::from_slice::<Vec<HistoryEntry>>(&text)) {
                Ok(Ok(history)) if latest_of(&history) != asked => {
                    return Err(self.failed(&name, "it returned the history of another timeline".to_owned()));
                }
                Ok(Ok(history)) => {
                    histories.found.push(history);
                    (latest, histories.missing, damage) = (asked, None, None);
                }
                Ok(Err(error)) if asked > known => {
                    damage.get_or_insert_with(|| self.failed(&name, format!("the file is damaged: {error}")));
                    searches = true;
                }
                Err(answer) if asked == known => (histories.missing, searches) = (Some(answer), true),
                Ok(Err(_)) | Err(_) => {}
            }
            asked = asked.next();
        }
        damage.map_or(Ok(histories), Err)
    }

    /// Returns `None` if the archive does not have the file.
    pub async fn get(&self, name: &str) -> Result<Option<Bytes>, ArchiveError> {
        let answer = self.run(name).await?;
        let note = |why| self.absent.lock().insert(name.to_owned(), why);
        Ok(answer.map_err(note).ok())
    }

    /// Returns the content of a file, or why the archive does not have it.
    pub async fn run(&self, name: &str) -> Result<Result<Bytes, String>, ArchiveError> {
        let path = self.file.display().to_string();
        self.remove().await.map_err(FileError::of("remove", &self.file)).map_err(RepositoryError::from)?;
        let values = [('p', path.as_str()), ('f', name), ('r', self.oldest.as_str())];
        let ended = match self.time_max {
            Some(time_max) => timeout(time_max, shell::run(self.command, &values))
                .await
                .map_err(|_| self.failed(name, format!("it {}", shell::hanging(time_max))))?,
            None => shell::run_at_terminal(self.command, &values).await,
        };
        let ended = ended.map_err(|error| self.failed(name, error.to_string()))?;
        match ended.status.code().and_then(|code| u8::try_from(code).ok()) {
            Some(0) => {}
            Some(code) if self.absent_codes.contains(&code) => return Ok(Err(ended.to_string())),
            Some(1) if !speaks_against_absence(&ended.output, &[name, &path]) => return Ok(Err(ended.to_string())),
            Some(code @ ..=EXIT_CODE_MAX) => {
                let again = if self.time_max.is_none() { "run the restore again when the command works; " } else { "" };
                let advice = format!(
                    "{again}only if this code always means that the archive lacks the file, add --absent-exit-codes {code}"
                );
                return Err(self.failed(name, format!("{ended}; {advice}")));
            }
            Some(_) | None => return Err(self.failed(name, ended.to_string())),
        }
        let file = self.file.clone();
        let content = run_blocking(move || read_file(&RealFiles, &file)).await;
        let content = content.map_err(FileError::of("read", &self.file)).map_err(RepositoryError::from)?;
        let content =
            content.ok_or_else(|| self.failed(name, format!("it returned 0, but did not create {path} (%p)")))?;
        self.remove().await.map_err(FileError::of("remove", &self.file)).map_err(RepositoryError::from)?;
        Ok(Ok(content.into()))
    }

    async fn remove(&self) -> io::Result<()> {
        match tokio::fs::remove_file(&self.file).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    pub fn into_absent(self) -> AbsentSegments {
        self.absent.into_inner()
    }

    pub fn failed(&self, name: &str, reason: String) -> ArchiveError {
        ArchiveError::Command { name: name.to_owned(), reason }
    }
}
