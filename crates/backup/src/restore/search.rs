//! Finds the position of a target in the WAL.

use std::ops::Range;

use futures::StreamExt;
use understudy_engine::{Clock, SystemClock};
use understudy_rules::replacement::RestoreMethod;
use understudy_rules::state::HistoryEntry;
use understudy_types::Lsn;
use understudy_wal::Record;

use super::error::{ReachableEnd, RestoreError, ShortArchive};
use super::target::{Limit, Target, TargetRecord};
use super::{FollowedTimeline, Request};
use crate::reading::Index;
use crate::reading::archive::Archive;
use crate::reading::moment::{MomentLookup, MomentSearch, Stamp};
use crate::reading::scan::SegmentSummary;
use crate::repository::BackupManifest;

/// In the error about an unknown one.
const RESTORE_POINTS_SHOWN: usize = 5;

impl Index {
    /// How much WAL along `history` is restored. Adds to `warnings` what may have hidden a better answer.
    pub(crate) async fn limit(
        &self,
        request: &Request,
        history: &[HistoryEntry],
        warnings: &mut Vec<String>,
    ) -> Result<Limit, RestoreError> {
        let Request { target, exclusive, .. } = request;
        let wanted = match target {
            Target::End => return Ok(Limit::NONE),
            Target::Time(time_us) => {
                let search = moment_search(*time_us, *exclusive, history);
                return Ok(Limit::at_lsn(self.find_moment(search, request, history, warnings).await?, false));
            }
            Target::Lsn(lsn) => return Ok(Limit::at_lsn(*lsn, *exclusive)),
            Target::Backup(id) => return Ok(Limit::at_lsn(self.backup(id)?.at.lsn, false)),
            Target::Name(name) => TargetRecord::RestorePoint(name.clone()),
            Target::RequestId(id) => TargetRecord::Commit(*id),
        };
        Ok(Limit::at_lsn(self.find_record(&wanted, target, history, warnings).await?, *exclusive))
    }

    /// Like [`Self::newest_before`], but prefers an earlier backup to one that is suspect, if the WAL between them is whole.
    pub(crate) async fn best_before(
        &self,
        limit: Limit,
        target: &Target,
        history: &[HistoryEntry],
        warnings: &mut Vec<String>,
    ) -> Result<&BackupManifest, RestoreError> {
        let newest = self.newest_before(limit, target, history)?;
        let Some(suspicion) = newest.suspicion() else { return Ok(newest) };
        let Some(trusted) = self.substitute_for(newest, history)? else { return Ok(newest) };

        let archive = self.wal().along(history)?;
        let damaged = self.damage_in(&archive.repository).await?;
        let between = archive.locate(trusted.at.lsn).await?.until(newest.at.lsn, archive.segment_size);
        if !between.reaches(newest.at.lsn) || between.segments.iter().any(|segment| damaged.contains(&segment.name)) {
            return Ok(newest);
        }
        warnings.push(format!("{suspicion}; the earlier backup {} and its WAL take its place", trusted.id));
        Ok(trusted)
    }

    /// The earlier backup to prefer if `backup` is suspect. If all are, the oldest one is the most likely to be from before the fault.
    fn substitute_for(
        &self,
        backup: &BackupManifest,
        history: &[HistoryEntry],
    ) -> Result<Option<&BackupManifest>, RestoreError> {
        let backups = self.backups_on(history)?;
        let trusted = backups.iter().rfind(|it| !it.is_suspect && it.at.lsn <= backup.at.lsn).or(backups.first());
        Ok(trusted.copied().filter(|trusted| backup.is_suspect && trusted.id != backup.id))
    }

    /// The newest backup on `history` that a restore up to `limit` can begin with.
    fn newest_before(
        &self,
        limit: Limit,
        target: &Target,
        history: &[HistoryEntry],
    ) -> Result<&BackupManifest, RestoreError> {
        let backups = self.backups_on(history)?;
        let found = backups.iter().rfind(|backup| backup.at.lsn <= limit.lsn);
        found.copied().ok_or_else(|| self.too_early(target, &backups))
    }

    fn too_early(&self, target: &Target, usable: &[&BackupManifest]) -> RestoreError {
        // The backup that is needed may be the one that cannot be read.
        if let Some(error) = self.unreadable.first() {
            return RestoreError::NoUsableBackup { target: target.clone(), why: error.to_string() };
        }

        // Without a usable backup on these timelines, the oldest one of the others explains why.
        let oldest = usable.first().copied().unwrap_or(self.oldest());
        RestoreError::TooEarly { target: target.clone(), oldest: oldest.id.clone(), from: ReachableEnd::of(oldest) }
    }

    /// The parts of the WAL that a restore may read, and along which timelines.
    pub(crate) async fn needed_wal(&self, request: &Request) -> Result<(Vec<Range<Lsn>>, Archive), RestoreError> {
        let mut history = match request.timeline {
            FollowedTimeline::Numbered(timeline) | FollowedTimeline::OfTarget(timeline) => {
                self.wal().history_up_to(timeline)?
            }
            FollowedTimeline::Latest | FollowedTimeline::Current => self.wal().history.clone(),
        };
        let backups = self.backups_on(&history)?;
        let parts = match &request.target {
            // Only the WAL shows where these are.
            Target::Name(_) | Target::RequestId(_) => (0..backups.len()).map(|index| part(&backups, index)).collect(),
            Target::Time(time_us) => {
                let searched = moment_search(*time_us, request.exclusive, &history).parts(&times_of(&backups));
                searched.map(|index| part(&backups, index)).collect()
            }
            Target::End | Target::Lsn(_) | Target::Backup(_) => {
                let limit = self.limit(request, &history, &mut Vec::new()).await?;
                let backup = self.newest_before(limit, &request.target, &history)?;
                if request.timeline == FollowedTimeline::Current {
                    history.clone_from(&backup.history);
                }
                let from_substitute =
                    self.substitute_for(backup, &history)?.map(|earlier| earlier.at.lsn..backup.at.lsn);
                from_substitute.into_iter().chain(std::iter::once(backup.at.lsn..limit.lsn)).collect()
            }
        };
        Ok((parts, self.wal().along(&history)?))
    }

    /// The end of the last record before a moment.
    async fn find_moment(
        &self,
        mut search: MomentSearch<RestoreError>,
        request: &Request,
        history: &[HistoryEntry],
        warnings: &mut Vec<String>,
    ) -> Result<Lsn, RestoreError> {
        let target = &request.target;
        let (backups, archive) = (self.backups_on(history)?, self.wal().along(history)?);
        let mut reached = None;
        for index in search.parts(&times_of(&backups)) {
            let (Range { start, end: until }, backup) = (part(&backups, index), ReachableEnd::of(backups[index]));
            let mut end = reached.filter(|end: &ReachableEnd| end.lsn == start).unwrap_or_else(|| {
                search.add(Stamp::of_backup(backup));
                backup
            });
            let range = archive.locate(start).await?;
            let (missing, mut problem) = (range.missing.clone(), None);
            let mut segments = std::pin::pin!(archive.scan(range, until, |record| Some(Stamp::of(&record))));
            while problem.is_none()
                && let Some(SegmentSummary { found, last, damage }) = segments.next().await.transpose()?
            {
                found.into_iter().for_each(|stamp| search.add(stamp));
                (end, problem) = (last.unwrap_or(end), damage.map(RestoreError::from));
            }
            // A server has no setting for a position, so the exact time of the last record before a fault stands for that record.
            if end.lsn < until && request.method == RestoreMethod::RestoreFrom && *target == Target::Time(end.time_us) {
                warnings
                    .push(format!("no WAL after {end} can be read, so later commits of the same time would be missed"));
                break;
            }
            if end.lsn < until {
                search.interrupt(problem.unwrap_or_else(|| self.unreachable(&archive, target, missing, end)));
            }
            reached = Some(end);
        }
        match search.finish() {
            MomentLookup::At(last) => Ok(last.lsn),
            MomentLookup::Between(first, last) => Err(RestoreError::WrongClock { target: target.clone(), first, last }),
            MomentLookup::TooEarly => Err(self.too_early(target, &backups)),
            MomentLookup::Unreachable(why) => Err(why),
        }
    }

    /// The end of the last record that is `wanted`. Reads the WAL after the newest backup first.
    async fn find_record(
        &self,
        wanted: &TargetRecord,
        target: &Target,
        history: &[HistoryEntry],
        warnings: &mut Vec<String>,
    ) -> Result<Lsn, RestoreError> {
        let (backups, archive) = (self.backups_on(history)?, self.wal().along(history)?);
        let (mut known, mut unsearched) = (Vec::new(), None);
        for index in (0..backups.len()).rev() {
            let Range { start, end: until } = part(&backups, index);
            let range = archive.locate(start).await?;
            let missing = range.missing.clone().filter(|_| range.end() < until);
            let wanted = wanted.clone();
            let mut segments = std::pin::pin!(archive.scan(range, until, move |record| {
                match (wanted.is(&record.record), &wanted, record.record) {
                    (true, _, _) => Some(Ok(record.end)),
                    (false, TargetRecord::RestorePoint(_), Record::RestorePoint(other)) => Some(Err(other)),
                    (false, _, _) => None,
                }
            }));
            let (mut end, mut position, mut others) = (ReachableEnd::of(backups[index]), None, Vec::new());
            let mut problem = None;
            while problem.is_none()
                && let Some(SegmentSummary { found, last, damage }) = segments.next().await.transpose()?
            {
                for found in found {
                    match found {
                        Ok(lsn) => position = Some(lsn),
                        Err(other) => others.push(other),
                    }
                }
                (end, problem) = (last.unwrap_or(end), damage.map(RestoreError::from));
            }
            let hole = missing.map(|segment| RestoreError::Hole { target: target.clone(), segment, end });
            unsearched = unsearched.or(problem.or(hole).map(|why| (end, why)));
            if let Some(position) = position {
                warnings.extend(unsearched.map(|(end, _)| {
                    format!("WAL after {end} is damaged or missing, so a later {target} would not have been found")
                }));
                return Ok(position);
            }
            known.extend(others.into_iter().rev());
            known.truncate(RESTORE_POINTS_SHOWN);
        }
        let not_found = || RestoreError::NotFound { target: target.clone(), oldest: self.oldest().id.clone(), known };
        Err(unsearched.map_or_else(not_found, |(_, why)| why))
    }

    /// Why `target` cannot be restored if the WAL in `archive` ends at `end`. `missing` is the next segment, if later ones
    /// exist.
    pub(crate) fn unreachable(
        &self,
        archive: &Archive,
        target: &Target,
        missing: Option<String>,
        end: ReachableEnd,
    ) -> RestoreError {
        let (target, timeline) = (target.clone(), archive.history.latest());
        let unusable = self.wal().unusable_wal.clone().or_else(|| self.wal().lost_history().map(ToString::to_string));
        let why = match (missing, unusable, &target) {
            // The segment may be there, under the name of the unknown timeline.
            (Some(segment), Some(why), _) => {
                let why = format!("{why}, and WAL segment {segment} is missing");
                return RestoreError::UnusableWal { target, why, end };
            }
            (Some(segment), None, _) => return RestoreError::Hole { target, segment, end },
            (None, Some(why), _) => return RestoreError::UnusableWal { target, why, end },
            (None, None, Target::Time(time_us)) if *time_us > SystemClock.now_us() => ShortArchive::Future,
            (None, None, _) if timeline < self.wal().latest() => ShortArchive::Timeline(timeline),
            (None, None, _) => self.archived_elsewhere().map_or(ShortArchive::NotArchived, ShortArchive::Elsewhere),
        };
        RestoreError::TooLate { target, end, why }
    }

    /// Where the cluster archived its WAL when the newest backup was made, if that is not this repository.
    pub(crate) fn archived_elsewhere(&self) -> Option<String> {
        let settings = &self.newest().settings;
        match (settings.archive_url.trim_end_matches('/'), settings.archive_command.as_str()) {
            ("", "") => None,
            ("", _) => Some("with archive_command; --restore-command fetches that WAL".to_owned()),
            (url, _) => (url != self.repository.url()).then(|| format!("to {url}; --from can name that repository")),
        }
    }
}

fn moment_search(time_us: i64, exclusive: bool, history: &[HistoryEntry]) -> MomentSearch<RestoreError> {
    let created_us = history.first().map_or(0, |entry| entry.time_ms.saturating_mul(1_000));
    MomentSearch::new(time_us.saturating_sub(i64::from(exclusive)), created_us, SystemClock.now_us())
}

fn times_of(backups: &[&BackupManifest]) -> Vec<i64> {
    backups.iter().map(|backup| backup.last_commit_us).collect()
}

/// The WAL from one backup to the next one.
fn part(backups: &[&BackupManifest], index: usize) -> Range<Lsn> {
    backups[index].at.lsn..backups.get(index + 1).map_or(Lsn::MAX, |next| next.at.lsn)
}
