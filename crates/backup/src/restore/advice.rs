//! The advice of a restore that cannot reach its target. It leads to all that the repository can give, and says where that ends.

use understudy_rules::replacement::RestoreMethod;
use understudy_types::Lsn;

use super::plan::{Plan, plan};
use super::{ReachableEnd, Request, RestoreError, ShortArchive, Target, time_text};
use crate::reading::node_archives::NodeArchives;
use crate::reading::surviving::has_whole_segment;
use crate::reading::{ArchiveEnd, ArchiveError, Index};
use crate::repository::Repository;

/// The last record up to `lsn` that can be restored without the backups whose ids are in `skipped`, and without those that lack a
/// file. `None` if there is none, or if the repository cannot tell.
pub(super) async fn reachable(
    repository: &Repository,
    request: &Request,
    mut lsn: Lsn,
    skipped: &[String],
) -> Option<ReachableEnd> {
    let index = Index::complete(repository, &[]).await.ok()?;
    let incomplete = index.backups.iter().filter(|backup| index.bad_file_of(backup).is_some());
    let skipped = Vec::from_iter(incomplete.map(|backup| &backup.id).chain(skipped).cloned());

    loop {
        match last_record(repository, request, lsn, &skipped).await {
            Ok(end)
            | Err(
                RestoreError::Hole { end, .. }
                | RestoreError::TooLate { end, .. }
                | RestoreError::UnusableWal { end, .. },
            ) => return Some(end),
            Err(RestoreError::Archive(ArchiveError::DamagedSegment { lsn: intact, .. })) if intact < lsn => {
                lsn = intact
            }
            Err(_) => return None,
        }
    }
}

async fn last_record(
    repository: &Repository,
    request: &Request,
    lsn: Lsn,
    skipped: &[String],
) -> Result<ReachableEnd, RestoreError> {
    let request = Request { target: Target::Lsn(lsn), exclusive: false, ..request.clone() };
    let Plan { archive, backup, .. } = Box::pin(plan(repository, &request, None, skipped)).await?;
    let mut range = archive.locate(backup.at.lsn).await?.until(lsn, archive.segment_size);
    range.segments.drain(..range.segments.len().saturating_sub(1));
    Ok(archive.last_record(&backup, range, lsn).await?)
}

/// Replaces the advice of `error` if another archive or the WAL of a node loses less, or if a server cannot follow it.
pub(super) async fn improve(error: RestoreError, repository: &Repository, request: &Request) -> RestoreError {
    if request.method == RestoreMethod::RestoreFrom {
        return for_server(error, repository, request).await;
    }
    if let RestoreError::Archive(ArchiveError::DamagedSegment { segment, reason, .. }) = &error
        && let Some(dir) = request.surviving_dir(repository)
        && has_whole_segment(dir, segment).await
    {
        let (segment, reason) = (segment.clone(), reason.clone());
        return ArchiveError::SegmentSurvives { segment, reason, dir: dir.to_owned() }.into();
    }
    if request.archive_of.is_some()
        && let Some(end) = error.usable_until()
        && let Some(further) = further_archive(repository, request, end).await
    {
        return RestoreError::ShorterArchive { target: request.target.clone(), end, further };
    }

    let lacks_wal = matches!(error, RestoreError::Hole { .. } | RestoreError::DamagedBackup { earlier: Some(_), .. });
    if lacks_wal
        && request.restore_command.is_none()
        && let Ok(index) = Index::for_restore(repository, None, &[]).await
        && let Some(place) = index.archived_elsewhere()
    {
        return RestoreError::MayBeElsewhere { why: Box::new(error), place };
    }
    error
}

async fn further_archive(repository: &Repository, request: &Request, end: Lsn) -> Option<ArchiveEnd> {
    let index = Index::for_restore(repository, request.archive_of.as_ref(), &[]).await.ok()?;
    let mut archives = NodeArchives::compare(repository, &index.wal().history, index.newest().segment_size, end).await;
    // The names of its segments do not show their damage.
    archives.ends.retain(|other| other.node != request.archive_of);
    archives.beyond(end).cloned()
}

/// `restore_from` has a setting for a time, but none for the other options of the command.
async fn for_server(error: RestoreError, repository: &Repository, request: &Request) -> RestoreError {
    let fault = if let RestoreError::Hole { segment, end, .. } = &error {
        Some((format!("WAL segment {segment} is missing in the archive"), *end))
    } else if let RestoreError::UnusableWal { why, end, .. } = &error {
        Some((format!("the end of the archive cannot be used: {why}"), *end))
    } else if let RestoreError::DamagedBackup { id, damage, earlier: Some(end) } = &error {
        Some((format!("backup {id} cannot be used: {damage}"), *end))
    } else if let RestoreError::Archive(damage @ ArchiveError::DamagedSegment { lsn, .. }) = &error {
        reachable(repository, request, *lsn, &[]).await.map(|end| (damage.without_advice(), end))
    } else {
        None
    };
    if let Some((why, end)) = fault {
        return RestoreError::NeedsEarlierTime {
            target: request.target.clone(),
            why,
            lsn: end.lsn,
            time: time_text(end.time_us),
        };
    }

    let names_option = matches!(
        error,
        RestoreError::WrongClock { .. }
            | RestoreError::TwoHistories { .. }
            | RestoreError::ForeignBackup { .. }
            | RestoreError::ArchiveOfNode { .. }
            | RestoreError::NoSubstitute { .. }
            | RestoreError::TooLate { why: ShortArchive::Elsewhere(_), .. }
            | RestoreError::Archive(ArchiveError::DamagedSegment { .. })
    );
    if names_option { RestoreError::NeedsCommand(Box::new(error)) } else { error }
}
