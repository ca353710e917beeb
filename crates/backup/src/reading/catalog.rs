//! What a repository has of one cluster: its backups and timelines. A damaged item is noted, and does not hide the others.

use std::sync::Arc;

use understudy_engine::{Clock, SystemClock};
use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_types::text::with_causes;
use understudy_types::{NodeName, TimelineHistory, TimelineId, run_blocking};

use super::archive::Archive;
use crate::repository::{BackupManifest, Listing, Repository, RepositoryError, history_file_name, latest_of};
use crate::restore::error::{Late, Reachable, RestoreError};
use crate::restore::target::Target;
use crate::wal_copy::ReceivedWal;

/// In the error about an unknown one.
const BACKUPS_SHOWN: usize = 5;

pub(crate) struct Catalog<'a> {
    pub repository: &'a Repository,
    /// It has the WAL.
    archive: Repository,
    /// The oldest first; there is at least one.
    pub backups: Vec<BackupManifest>,
    pub history: Vec<HistoryEntry>,
    received: Option<Arc<ReceivedWal>>,
    /// What is wrong with the backups that are not in `backups`.
    pub unreadable: Vec<RepositoryError>,
    /// Why the newest WAL in the repository cannot be used.
    pub unusable_wal: Option<String>,
}

/// The timelines of an archive.
pub struct ArchivedHistory {
    /// The longest history that is readable; empty if there is none.
    pub history: Vec<HistoryEntry>,
    /// Why the segments of a later timeline cannot be used.
    pub unusable_wal: Option<String>,
}

impl ArchivedHistory {
    /// The caller needs no history for the timelines up to `known`.
    pub async fn read(archive: &Repository, known: TimelineId) -> Result<Self, RepositoryError> {
        // In this order, because a history is archived before its segments.
        let timelines = archive.timelines().await?;
        let (mut history, mut damage) = (Vec::new(), None);
        let earlier = timelines.iter().rev().filter(|timeline| **timeline > known).map(|timeline| Some(*timeline));
        for timeline in std::iter::once(None).chain(earlier) {
            match archive.history(timeline).await.map(|found| (timeline_history(&found), found)) {
                Ok((Ok(_), found)) => {
                    history = found;
                    break;
                }
                Ok((Err(error), _)) => drop(damage.get_or_insert(format!("a timeline history is invalid: {error}"))),
                Err(error @ RepositoryError::Damaged { .. }) => drop(damage.get_or_insert(error.to_string())),
                Err(RepositoryError::Missing { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let latest = known.max(latest_of(&history));
        for timeline in timelines.into_iter().rev().take_while(|timeline| *timeline > latest) {
            if !archive.segments(timeline, None).await?.is_empty() {
                let why = damage.unwrap_or_else(|| format!("{} is missing", history_file_name(timeline)));
                return Ok(Self {
                    history,
                    unusable_wal: Some(format!("it has WAL of timeline {timeline}, but {why}")),
                });
            }
        }
        Ok(Self { history, unusable_wal: None })
    }
}

impl<'a> Catalog<'a> {
    /// `archive_of` is the node whose archive has the WAL. The backups with the ids in `skipped` are left out.
    pub async fn read(
        repository: &'a Repository,
        archive_of: Option<&NodeName>,
        skipped: &[String],
    ) -> Result<Self, RestoreError> {
        let mut listing = repository.backups().await?;
        listing.readable.retain(|backup| !skipped.contains(&backup.id));
        Self::of(repository, listing, archive_of).await
    }

    pub async fn of(
        repository: &'a Repository,
        Listing { readable: mut backups, mut unreadable }: Listing<BackupManifest>,
        archive_of: Option<&NodeName>,
    ) -> Result<Self, RestoreError> {
        backups.sort_by_key(|backup| backup.at.lsn);
        let Some(newest) = backups.iter().max_by_key(|backup| backup.history.len()) else {
            let (url, system_id) = (repository.url().to_owned(), repository.system_id());
            let mut others = Repository::clusters(&url).await?;
            others.retain(|other| *other != system_id);
            return Err(unreadable.pop().map_or(RestoreError::NoBackup { url, system_id, others }, RestoreError::from));
        };
        let archive = match archive_of {
            Some(node) => repository.clone().below(node.as_str()),
            None => repository.clone(),
        };
        if let Some(node) = archive_of
            && let Err(RepositoryError::NoArchive { .. }) = archive.check_archive().await
        {
            return Err(RestoreError::NoArchiveOf { node: node.clone(), url: repository.url().to_owned() });
        }
        // A backup may be newer than the archive, or there may be no archive.
        let ArchivedHistory { history, mut unusable_wal } =
            ArchivedHistory::read(&archive, latest_of(&newest.history)).await?;
        let history = if history.len() > newest.history.len() { history } else { newest.history.clone() };
        repository.check_unfinished_dir()?;
        let copied = repository.clone();
        let received = run_blocking(move || ReceivedWal::find(&copied)).await.unwrap_or_else(|error| {
            unusable_wal = Some(format!("the WAL in received/ cannot be read: {}", with_causes(&error)));
            None
        });
        Ok(Self { repository, archive, backups, history, received: received.map(Arc::new), unreadable, unusable_wal })
    }

    pub fn oldest(&self) -> &BackupManifest {
        &self.backups[0]
    }

    pub fn latest(&self) -> TimelineId {
        latest_of(&self.history)
    }

    pub fn history_up_to(&self, asked: TimelineId) -> Result<Vec<HistoryEntry>, RestoreError> {
        let position = self.history.iter().position(|entry| entry.switch.timeline == asked);
        let last = position.ok_or(RestoreError::UnknownTimeline { asked, latest: self.latest() })?;
        Ok(self.history[..=last].to_vec())
    }

    fn timelines(&self, history: &[HistoryEntry]) -> Result<TimelineHistory, RestoreError> {
        let url = self.repository.url().to_owned();
        timeline_history(history).map_err(|error| RestoreError::History { url, reason: error.to_string() })
    }

    /// The WAL along `history`.
    pub fn archive(&self, history: &[HistoryEntry]) -> Result<Archive, RestoreError> {
        Ok(Archive {
            repository: self.archive.clone(),
            segment_size: self.oldest().segment_size,
            history: Arc::new(self.timelines(history)?),
            all: Arc::new(self.timelines(&self.history)?),
            received: self.received.clone(),
        })
    }

    pub fn backup(&self, id: &str) -> Result<&BackupManifest, RestoreError> {
        let known = || self.backups.iter().rev().take(BACKUPS_SHOWN).map(|backup| backup.id.clone()).collect();
        let found = self.backups.iter().find(|backup| backup.id == id);
        found.ok_or_else(|| RestoreError::UnknownBackup { id: id.to_owned(), known: known() })
    }

    /// The backups whose content lies on `history`, the oldest first.
    pub fn backups_on(&self, history: &[HistoryEntry]) -> Result<Vec<&BackupManifest>, RestoreError> {
        let timelines = self.timelines(history)?;
        let is_on = |backup: &&BackupManifest| {
            backup.at.timeline <= timelines.latest() && timelines.position(backup.at) == backup.at.lsn
        };
        Ok(self.backups.iter().filter(is_on).collect())
    }

    /// Why `target` cannot be restored if the WAL in `archive` ends at `end`. `missing` is the next segment, if later ones
    /// exist.
    pub fn unreachable(
        &self,
        archive: &Archive,
        target: &Target,
        missing: Option<String>,
        end: Reachable,
    ) -> RestoreError {
        let (target, timeline) = (target.clone(), archive.history.latest());
        let why = match (missing, &self.unusable_wal, &target) {
            (Some(segment), _, _) => return RestoreError::Hole { target, segment, end },
            (None, Some(why), _) => return RestoreError::UnusableWal { target, why: why.clone(), end },
            (None, None, Target::Time(time_us)) if *time_us > SystemClock.now_us() => Late::Future,
            (None, None, _) if timeline < self.latest() => Late::Timeline(timeline),
            (None, None, _) => self.archived_elsewhere().map_or(Late::NotArchived, Late::Elsewhere),
        };
        RestoreError::TooLate { target, end, why }
    }

    /// Where the cluster archived its WAL when the newest backup was made, if that is not this repository.
    pub fn archived_elsewhere(&self) -> Option<String> {
        let settings = &self.backups.last()?.settings;
        match (settings.archive_url.trim_end_matches('/'), settings.archive_command.as_str()) {
            ("", "") => None,
            ("", _) => Some("with archive_command; --restore-command fetches that WAL".to_owned()),
            (url, _) => (url != self.repository.url()).then(|| format!("to {url}; --from can name that repository")),
        }
    }
}
