//! Which timeline history of an archive counts if some of its files are damaged, missing or unreadable.

use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_types::TimelineId;

use crate::repository::{Repository, RepositoryError, StoredTimelines, history_file_name, latest_of};

/// The history files of an archive.
#[derive(Default)]
pub(super) struct HistoryFiles {
    /// That of the latest file that is whole; empty if there is none.
    pub whole: Vec<HistoryEntry>,
    /// What is wrong with the later files, the latest first.
    pub faults: Vec<(TimelineId, RepositoryError)>,
    /// See [`HistoryFiles::read_earlier`].
    pub unread_earlier: Option<RepositoryError>,
}

impl HistoryFiles {
    /// `timelines` have a file, in ascending order.
    pub async fn read(archive: &Repository, timelines: &[TimelineId]) -> Result<Self, RepositoryError> {
        let mut faults: Vec<(TimelineId, RepositoryError)> = Vec::new();
        for &timeline in timelines.iter().rev() {
            let read = archive.history(Some(timeline)).await.and_then(|history| check(archive, timeline, history));
            match read {
                Ok(whole) => return Ok(Self { whole, faults, unread_earlier: None }),
                Err(RepositoryError::Missing { .. }) => {}
                Err(error) if error.is_unread() || matches!(error, RepositoryError::Damaged { .. }) => {
                    // In an outage, each further request would take its full time.
                    let may_be_outage = error.is_unread() && !archive.is_fault_of_entry(&error);
                    faults.push((timeline, error));
                    if may_be_outage {
                        break;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Self { faults, ..Self::default() })
    }

    /// Looks for a file before the whole one that cannot be read. No restore needs it, but it shows that the directory is in
    /// trouble. A bucket is spared these requests, because its list has shown each object.
    pub async fn read_earlier(&mut self, archive: &Repository, timelines: &[TimelineId]) {
        let latest = latest_of(&self.whole);
        for &timeline in timelines.iter().filter(|timeline| **timeline < latest && !archive.is_bucket()) {
            self.unread_earlier = archive.history(Some(timeline)).await.err().filter(RepositoryError::is_unread);
            if self.unread_earlier.is_some() {
                return;
            }
        }
    }

    /// Why a reader that knows the timelines up to `known` cannot reach the end of the archive. `with_wal` is the latest timeline
    /// that has WAL.
    pub fn unusable_wal(&self, known: TimelineId, with_wal: TimelineId) -> Option<String> {
        let mut faults = self.faults.iter().filter(|(timeline, _)| *timeline > known).map(|(_, error)| error);
        if with_wal <= known {
            // The failover may have taken back commits, and the next attempt may find out.
            return faults.find(|error| error.is_unread()).map(ToString::to_string);
        }
        let why =
            faults.next().map_or_else(|| format!("{} is missing", history_file_name(with_wal)), ToString::to_string);
        Some(format!("it has WAL of timeline {with_wal}, but {why}"))
    }
}

fn check(
    archive: &Repository,
    timeline: TimelineId,
    history: Vec<HistoryEntry>,
) -> Result<Vec<HistoryEntry>, RepositoryError> {
    let object = format!("the timeline history {} in {}", history_file_name(timeline), archive.url());
    timeline_history(&history).map_err(|error| RepositoryError::Damaged { object, reason: error.to_string() })?;
    Ok(history)
}

/// A history is archived before its segments, but one list may see only the later of the two.
pub(super) async fn list_timelines(archive: &Repository) -> Result<StoredTimelines, RepositoryError> {
    let mut timelines = archive.timelines().await?;
    if timelines.with_directory.last() > timelines.with_history.last() {
        timelines.with_history = archive.timelines().await?.with_history;
    }
    Ok(timelines)
}

/// The latest of `timelines` that has a segment or may hide one, but at least `known`.
pub(super) async fn latest_with_wal(
    archive: &Repository,
    timelines: &[TimelineId],
    known: TimelineId,
) -> Result<TimelineId, RepositoryError> {
    for &timeline in timelines.iter().rev() {
        if timeline <= known {
            break;
        }
        match archive.segments(timeline, None).await {
            Ok(segments) if segments.is_empty() => {}
            Err(error) if !archive.is_fault_of_entry(&error) => return Err(error),
            Ok(_) | Err(_) => return Ok(timeline),
        }
    }
    Ok(known)
}

/// The timelines of an archive, for a reader that has data already and needs no backup.
pub struct ArchivedHistory {
    /// The longest history that is readable; empty if there is none.
    pub history: Vec<HistoryEntry>,
    /// Why the segments of a later timeline cannot be used.
    pub unusable_wal: Option<String>,
}

impl ArchivedHistory {
    /// The caller needs no history for the timelines up to `known`. A file that cannot be read is an error, because data that
    /// has passed a failover cannot go back.
    pub async fn read(archive: &Repository, known: TimelineId) -> Result<Self, RepositoryError> {
        let timelines = list_timelines(archive).await?;
        let mut files = HistoryFiles::read(archive, &timelines.with_history).await?;
        if let Some(index) = files.faults.iter().position(|(_, error)| error.is_unread()) {
            return Err(files.faults.swap_remove(index).1);
        }

        let known = known.max(latest_of(&files.whole));
        let unusable_wal = files.unusable_wal(known, latest_with_wal(archive, &timelines.with_directory, known).await?);
        Ok(Self { history: files.whole, unusable_wal })
    }
}
