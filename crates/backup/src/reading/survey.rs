//! Finds out what a repository can restore along the latest timeline.

use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;
use understudy_rules::settings::ArchiveMode;
use understudy_types::{Lsn, NodeName, Position, RestorePointName};
use understudy_wal::{DecodedRecord, Record};

use super::archive::{Archive, Stretch};
use super::catalog::Catalog;
use super::scan::Scanned;
use crate::repository::{BackupManifest, Listing, Repository};
use crate::restore::error::{Reachable, RestoreError};

/// The search for restore points ends when it has found this many.
const RESTORE_POINTS_MAX: usize = 1_000;
/// Without time for a search, only these are downloaded: the last segment of a span, and one more if that is damaged.
const SEGMENTS_FOR_THE_END: usize = 2;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Survey {
    /// The oldest first. Missing or damaged WAL lies between them.
    pub spans: Vec<Span>,
    /// The oldest first.
    pub restore_points: Vec<RestorePoint>,
    /// Not all WAL was read, so there may be more restore points, and more damage.
    pub is_partial: bool,
    /// The node whose archive was read; `None` if the cluster has one archive.
    pub archive_of: Option<NodeName>,
}

/// Every moment from a backup to the end of the uninterrupted WAL after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    pub from: Reachable,
    pub until: Reachable,
    /// Why it ends; `None` at the end of the archive.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePoint {
    pub name: RestorePointName,
    pub position: Position,
    pub time_us: i64,
}

/// `backups` are those in `repository`. Only the WAL shows restore points: the newest is read first, for `search_time`.
pub async fn survey(
    repository: &Repository,
    backups: Vec<BackupManifest>,
    search_time: Duration,
) -> Result<Survey, RestoreError> {
    let Some(newest) = backups.iter().max_by_key(|backup| backup.at) else { return Ok(Survey::default()) };
    let has_own_archive = newest.settings.archive_mode == ArchiveMode::Always
        && repository.clone().below(newest.node.as_str()).check_archive().await.is_ok();
    let mut survey = Survey { archive_of: has_own_archive.then(|| newest.node.clone()), ..Survey::default() };
    let listing = Listing { readable: backups, unreadable: Vec::new() };
    let catalog = Catalog::of(repository, listing, survey.archive_of.as_ref()).await?;
    let (archive, began) = (catalog.archive(&catalog.history)?, Instant::now());
    for backup in catalog.backups_on(&catalog.history)? {
        if survey.spans.last().is_none_or(|span| span.until.lsn < backup.at.lsn) {
            survey.add_span(&archive, backup, search_time.saturating_sub(began.elapsed())).await?;
        }
    }
    if let Some(last) = survey.spans.last_mut().filter(|last| last.problem.is_none()) {
        last.problem = catalog.unusable_wal.map(|why| format!("the end of the archive cannot be used: {why}"));
    }
    Ok(survey)
}

impl Survey {
    async fn add_span(
        &mut self,
        archive: &Archive,
        backup: &BackupManifest,
        search_time: Duration,
    ) -> Result<(), RestoreError> {
        let began = Instant::now();
        let mut stretch = archive.locate(backup.at.lsn).await?;
        let damaged = archive.end_at_known_damage(&mut stretch).await?;
        let Stretch { from, mut segments, missing } = stretch;
        let missing = missing.map(|segment| format!("WAL segment {segment} is missing"));
        let mut problem = damaged.map(|segment| format!("WAL segment {segment} is damaged")).or(missing);

        let (mut unread, mut until, mut points) = (segments.len(), None, Vec::new());
        segments.reverse();
        if search_time.is_zero() {
            segments.truncate(SEGMENTS_FOR_THE_END);
        }
        let mut newest_first = std::pin::pin!(archive.scan(Stretch { from, segments, missing: None }, Lsn::MAX, point));
        while let Some(Scanned { found, last, damage }) = newest_first.next().await.transpose()? {
            unread -= 1;
            if let Some(damage) = damage {
                // What follows cannot be restored from this backup.
                (until, points, problem) = (None, Vec::new(), Some(damage.without_advice()));
            }
            until = until.or(last);
            points.extend(found.into_iter().rev());
            if until.is_some() && (began.elapsed() >= search_time || points.len() >= RESTORE_POINTS_MAX) {
                break;
            }
        }
        self.is_partial |= unread > 0 || points.len() > RESTORE_POINTS_MAX;
        self.restore_points.extend(points.into_iter().take(RESTORE_POINTS_MAX).rev());
        let from = Reachable::of(backup);
        self.spans.push(Span { from, until: until.unwrap_or(from), problem });
        Ok(())
    }
}

fn point(record: DecodedRecord) -> Option<RestorePoint> {
    let (position, time_us) = (record.position(), record.time_us);
    let Record::RestorePoint(name) = record.record else { return None };
    Some(RestorePoint { name, position, time_us })
}
