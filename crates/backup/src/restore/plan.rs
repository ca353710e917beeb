//! Decides what a restore needs, without writing anything: the timelines, the backup, and the archived WAL after it.

use std::sync::Arc;

use futures::StreamExt;
use understudy_rules::settings::ArchiveMode;
use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_types::{Lsn, RestorePointName, TimelineHistory, TimelineId, run_blocking};
use understudy_wal::Record;

use super::archive::{Archive, Stretch};
use super::error::{Reachable, RestoreError};
use super::target::{Limit, Target, Wanted};
use super::{FollowedTimeline, Journal, Request};
use crate::new_cluster::NewCluster;
use crate::repository::{BackupManifest, Listing, Repository, RepositoryError};
use crate::wal_copy::ReceivedWal;

/// In the error about an unknown one.
const RESTORE_POINTS_SHOWN: usize = 5;

pub(super) struct Plan {
    /// It has the backup.
    pub repository: Repository,
    pub backup: BackupManifest,
    pub archive: Archive,
    /// The timelines that are followed.
    pub history: Vec<HistoryEntry>,
    pub limit: Limit,
}

/// The backups of a cluster, the oldest first, and all its timelines.
pub(super) struct Catalog<'a> {
    repository: &'a Repository,
    /// It has the WAL.
    archive: Repository,
    backups: Vec<BackupManifest>,
    history: Vec<HistoryEntry>,
    received: Option<Arc<ReceivedWal>>,
}

/// `paused` is data that an earlier restore has left. Without it, the restore begins with a backup.
pub(super) async fn plan(
    repository: &Repository,
    request: &Request,
    paused: Option<&NewCluster>,
) -> Result<Plan, RestoreError> {
    let catalog = Catalog::read(repository, request).await?;
    let (backup, limit, history) = match (&request.target, request.timeline) {
        (Target::Backup(id), _) => {
            let backup = catalog.backup(id)?;
            (backup, catalog.limit(request, &backup.history).await?, backup.history.clone())
        }
        (_, FollowedTimeline::Numbered(timeline)) => catalog.select(request, catalog.history_up_to(timeline)?).await?,
        (_, FollowedTimeline::Latest) => catalog.select(request, catalog.history.clone()).await?,
        (_, FollowedTimeline::Current) => {
            let (backup, limit, _) = catalog.select(request, catalog.history.clone()).await?;
            (backup, limit, backup.history.clone())
        }
    };
    let needs_node = backup.settings.archive_mode == ArchiveMode::Always
        && request.archive_of.is_none()
        && !matches!(request.target, Target::Backup(_));
    // The nodes may also archive elsewhere, for example with an `archive_command`.
    if needs_node && repository.clone().below(backup.node.as_str()).history(None).await.is_ok() {
        return Err(RestoreError::ArchiveOfNode { example: backup.node.clone() });
    }
    let archive = catalog.archive(backup, &history)?;
    let backup = match paused {
        Some(data) => continued(data, backup, &archive.history, limit, &request.target)?,
        None => backup.clone(),
    };
    let stretch = archive.locate(backup.at.lsn).await?;
    check_reachable(&archive, &backup, stretch, limit, &request.target).await?;
    Ok(Plan { repository: repository.clone(), backup, archive, history, limit })
}

/// Describes `data` like a backup from which the restore continues. `newest` is the backup that a new restore would use.
fn continued(
    data: &NewCluster,
    newest: &BackupManifest,
    history: &TimelineHistory,
    limit: Limit,
    target: &Target,
) -> Result<BackupManifest, RestoreError> {
    let is_on_history = data.end.timeline <= history.latest() && history.position(data.end) == data.end.lsn;
    if !is_on_history || data.end.lsn > limit.lsn || data.last_time_us > limit.time_us {
        let end = Reachable { lsn: data.end.lsn, time_us: data.last_time_us };
        return Err(RestoreError::AlreadyPassed { target: target.clone(), end });
    }
    Ok(BackupManifest { at: data.end, last_commit_us: data.last_time_us, ..newest.clone() })
}

/// The plan of a standby, which begins with the newest backup and follows the latest timeline.
pub(super) async fn plan_standby(repository: &Repository, request: &Request) -> Result<Plan, RestoreError> {
    let catalog = Catalog::read(repository, request).await?;
    let (backup, limit, history) = catalog.select(request, catalog.history.clone()).await?;
    let (archive, backup, repository) = (catalog.archive(backup, &history)?, backup.clone(), repository.clone());
    Ok(Plan { repository, backup, archive, history, limit })
}

/// The plan of a restore that was interrupted.
pub(super) async fn resume(repository: &Repository, journal: &Journal) -> Result<Plan, RestoreError> {
    let catalog = Catalog::read(repository, &journal.request).await?;
    let backup =
        catalog.backup(&journal.backup).map_err(|_| RestoreError::BackupGone { id: journal.backup.clone() })?;
    let history = catalog.history_up_to(journal.timeline)?;
    let (archive, backup, repository) = (catalog.archive(backup, &history)?, backup.clone(), repository.clone());
    Ok(Plan { repository, backup, archive, history, limit: journal.limit })
}

impl<'a> Catalog<'a> {
    pub async fn read(repository: &'a Repository, request: &Request) -> Result<Self, RestoreError> {
        let Listing { readable: mut backups, mut unreadable } = repository.backups().await?;
        let damage = unreadable.pop();
        backups.sort_by_key(|backup| backup.at.lsn);
        let newest = backups.iter().max_by_key(|backup| backup.history.len());
        let Some(newest) = newest else {
            let (url, system_id) = (repository.url().to_owned(), repository.system_id());
            let mut others = Repository::clusters(&url).await?;
            others.retain(|other| *other != system_id);
            return Err(damage.map_or(RestoreError::NoBackup { url, system_id, others }, RestoreError::from));
        };
        // A backup may be newer than the archive, or there may be no archive.
        let archive = match &request.archive_of {
            Some(node) => repository.clone().below(node.as_str()),
            None => repository.clone(),
        };
        let archived = match archive.history(None).await {
            Err(RepositoryError::Missing { .. }) => match &request.archive_of {
                Some(node) => {
                    return Err(RestoreError::NoArchiveOf { node: node.clone(), url: repository.url().to_owned() });
                }
                None => Vec::new(),
            },
            archived => archived?,
        };
        let history = if archived.len() > newest.history.len() { archived } else { newest.history.clone() };
        let copied = repository.clone();
        let received = run_blocking(move || ReceivedWal::find(&copied)).await;
        let received = received.map_err(RestoreError::Received)?.map(Arc::new);
        Ok(Self { repository, archive, backups, history, received })
    }

    pub fn oldest(&self) -> &BackupManifest {
        &self.backups[0]
    }

    pub fn latest(&self) -> TimelineId {
        self.history.last().map(|entry| entry.switch.timeline).unwrap_or_default()
    }

    fn history_up_to(&self, asked: TimelineId) -> Result<Vec<HistoryEntry>, RestoreError> {
        let position = self.history.iter().position(|entry| entry.switch.timeline == asked);
        let last = position.ok_or(RestoreError::UnknownTimeline { asked, latest: self.latest() })?;
        Ok(self.history[..=last].to_vec())
    }

    /// The positions after which a restore may need WAL, how much of it, and along which timelines.
    pub async fn range(&self, request: &Request) -> Result<(Vec<Lsn>, Limit, Archive), RestoreError> {
        let history = match request.timeline {
            FollowedTimeline::Numbered(timeline) => self.history_up_to(timeline)?,
            FollowedTimeline::Latest | FollowedTimeline::Current => self.history.clone(),
        };
        if matches!(request.target, Target::Name(_) | Target::RequestId(_)) {
            // Only the WAL shows where it is.
            let backups = self.backups_on(&history)?;
            let starts = backups.iter().map(|backup| backup.at.lsn).collect();
            return Ok((starts, Limit::NONE, self.archive(self.oldest(), &history)?));
        }
        let limit = self.limit(request, &history).await?;
        let backup = self.newest_before(limit, request, &history)?;
        let is_current = request.timeline == FollowedTimeline::Current;
        let history = if is_current { backup.history.clone() } else { history };
        Ok((vec![backup.at.lsn], limit, self.archive(backup, &history)?))
    }

    /// The newest backup on `history` before the target, and the limit of the replay.
    async fn select(
        &self,
        request: &Request,
        history: Vec<HistoryEntry>,
    ) -> Result<(&BackupManifest, Limit, Vec<HistoryEntry>), RestoreError> {
        let limit = self.limit(request, &history).await?;
        Ok((self.newest_before(limit, request, &history)?, limit, history))
    }

    fn timelines(&self, history: &[HistoryEntry]) -> Result<TimelineHistory, RestoreError> {
        let url = self.repository.url().to_owned();
        timeline_history(history).map_err(|error| RestoreError::History { url, reason: error.to_string() })
    }

    pub fn archive(&self, backup: &BackupManifest, history: &[HistoryEntry]) -> Result<Archive, RestoreError> {
        Ok(Archive {
            repository: self.archive.clone(),
            segment_size: backup.segment_size,
            history: Arc::new(self.timelines(history)?),
            all: Arc::new(self.timelines(&self.history)?),
            received: self.received.clone(),
        })
    }

    fn backup(&self, id: &str) -> Result<&BackupManifest, RestoreError> {
        let known = || self.backups.iter().rev().take(5).map(|backup| backup.id.clone()).collect();
        let found = self.backups.iter().find(|backup| backup.id == id);
        found.ok_or_else(|| RestoreError::UnknownBackup { id: id.to_owned(), known: known() })
    }

    /// The backups whose content lies on `history`, the oldest first.
    fn backups_on(&self, history: &[HistoryEntry]) -> Result<Vec<&BackupManifest>, RestoreError> {
        let timelines = self.timelines(history)?;
        let is_on = |backup: &&BackupManifest| {
            backup.at.timeline <= timelines.latest() && timelines.position(backup.at) == backup.at.lsn
        };
        Ok(self.backups.iter().filter(is_on).collect())
    }

    fn newest_before(
        &self,
        limit: Limit,
        request: &Request,
        history: &[HistoryEntry],
    ) -> Result<&BackupManifest, RestoreError> {
        let backups = self.backups_on(history)?;
        let is_before =
            |backup: &&&BackupManifest| backup.at.lsn <= limit.lsn && backup.last_commit_us <= limit.time_us;
        if let Some(found) = backups.iter().rev().find(is_before) {
            return Ok(found);
        }
        let target = request.target.clone();
        // Without a usable backup on these timelines, the oldest one of the others explains why.
        let oldest = backups.first().copied().unwrap_or(self.oldest());
        let from = Reachable { lsn: oldest.at.lsn, time_us: oldest.last_commit_us };
        Err(RestoreError::TooEarly { target, oldest: oldest.id.clone(), from })
    }

    async fn limit(&self, request: &Request, history: &[HistoryEntry]) -> Result<Limit, RestoreError> {
        let exclusive = request.exclusive;
        let wanted = match &request.target {
            Target::End => return Ok(Limit::NONE),
            Target::Time(time_us) => return Ok(Limit::at_time(*time_us, exclusive)),
            Target::Lsn(lsn) => return Ok(Limit::at_lsn(*lsn, exclusive)),
            Target::Backup(id) => return Ok(Limit::at_lsn(self.backup(id)?.at.lsn, false)),
            Target::Name(name) => Wanted::RestorePoint(name.clone()),
            Target::RequestId(id) => Wanted::Commit(*id),
        };
        match self.search(&wanted, history).await? {
            Ok(found) => Ok(Limit::at_lsn(found, exclusive)),
            Err(known) => {
                let (target, oldest) = (request.target.clone(), self.oldest().id.clone());
                Err(RestoreError::NotFound { target, oldest, known })
            }
        }
    }

    /// The end of the last record that is `wanted`. Reads the WAL after the newest backup first. If there is none, returns the
    /// last restore points, if one was wanted.
    async fn search(
        &self,
        wanted: &Wanted,
        history: &[HistoryEntry],
    ) -> Result<Result<Lsn, Vec<RestorePointName>>, RestoreError> {
        let backups = self.backups_on(history)?;
        let (mut until, mut known) = (Lsn::MAX, Vec::new());
        for backup in backups.iter().rev() {
            let archive = self.archive(backup, history)?;
            let stretch = archive.locate(backup.at.lsn).await?.until(until, backup.segment_size);
            let wanted = wanted.clone();
            let mut segments = std::pin::pin!(archive.read(stretch, move |chunk| {
                let (mut found, mut names) = (None, Vec::new());
                for record in chunk.records() {
                    let record = record?;
                    // The rest was read after the newer backup.
                    if record.end > until {
                        break;
                    }
                    found = if wanted.is(&record.record) { Some(record.end) } else { found };
                    if let (Wanted::RestorePoint(_), Record::RestorePoint(name)) = (&wanted, record.record) {
                        names.push(name);
                    }
                }
                Ok((found, names))
            }));
            let (mut last, mut names) = (None, Vec::new());
            while let Some(segment) = segments.next().await {
                let (found, more) = segment?;
                last = found.or(last);
                names.extend(more);
            }
            if let Some(last) = last {
                return Ok(Ok(last));
            }
            until = backup.at.lsn;
            known.extend(names.into_iter().rev());
            known.truncate(RESTORE_POINTS_SHOWN);
        }
        Ok(Err(known))
    }
}

/// Checks that the archive has everything up to `limit`, as far as this is known before the replay.
async fn check_reachable(
    archive: &Archive,
    backup: &BackupManifest,
    stretch: Stretch,
    limit: Limit,
    target: &Target,
) -> Result<(), RestoreError> {
    let has_all = if limit.lsn < Lsn::MAX { stretch.end() >= limit.lsn } else { stretch.missing.is_none() };
    if has_all && limit.time_us == i64::MAX {
        return Ok(());
    }
    let missing = stretch.missing.clone();
    let end = match last_record(archive, backup, stretch).await {
        // The target may lie before the damage. If not, the replay reports it.
        Err(RestoreError::DamagedSegment { .. }) if limit.time_us < i64::MAX => return Ok(()),
        end => end?,
    };
    // More records with the same time may follow, so only a later one proves that none is missing.
    if end.time_us > limit.time_us { Ok(()) } else { Err(unreachable(target, missing, end)) }
}

pub(super) fn unreachable(target: &Target, missing: Option<String>, end: Reachable) -> RestoreError {
    let target = target.clone();
    match missing {
        Some(segment) => RestoreError::Hole { target, segment, end },
        None => RestoreError::TooLate { target, end },
    }
}

/// The last record of `stretch`, or of the backup if there is none after it.
async fn last_record(
    archive: &Archive,
    backup: &BackupManifest,
    mut stretch: Stretch,
) -> Result<Reachable, RestoreError> {
    let last = stretch.segments.len().saturating_sub(1);
    stretch.segments.drain(..last);
    let mut reading = std::pin::pin!(archive.read(stretch, |chunk| {
        chunk
            .records()
            .try_fold(None, |_, record| record.map(Some))
            .map(|last| last.map(|record| (record.end, record.time_us)))
    }));
    let found = reading.next().await.transpose()?.flatten();
    let (lsn, time_us) = found.unwrap_or((backup.at.lsn, backup.last_commit_us));
    Ok(Reachable { lsn, time_us })
}
