//! Refuses a restore that would silently give abandoned data, or mix two histories; see [`crate::own_history`].

use understudy_types::TimelineId;
use understudy_wal::segment::{parse_segment_file_name, segment_file_name_at};

use super::error::RestoreError;
use super::plan::Plan;
use super::target::Target;
use super::{FollowedTimeline, Request};
use crate::new_cluster::NewCluster;
use crate::own_history::contradicts;
use crate::reading::Index;
use crate::repository::{Conflict, RepositoryError, latest_of};

/// `paused` is the data from which the restore continues instead of a backup.
pub(super) async fn check(
    plan: &Plan,
    index: &Index,
    request: &Request,
    paused: Option<&NewCluster>,
) -> Result<(), RestoreError> {
    let url = || plan.repository.url().to_owned();
    if let Some(conflict) = paused.and_then(|data| Conflict::between(&plan.history, &data.history)) {
        return Err(RestoreError::OtherHistory { url: url(), conflict });
    }
    // A backup is consistent without any WAL, and the user has named it.
    if matches!(request.target, Target::Backup(_)) {
        return Ok(());
    }
    let archived = index.wal().stored_history();
    let conflict = Conflict::between(archived, &plan.history).or(Conflict::between(archived, &plan.backup.history));
    if conflict.is_some() || (paused.is_none() && is_contradicted(plan).await?) {
        return Err(RestoreError::ForeignBackup { url: url(), id: plan.backup.id.clone() });
    }
    if matches!(request.timeline, FollowedTimeline::Numbered(_)) {
        return Ok(());
    }
    match plan.repository.check_one_history(&plan.history, &index.backups).await {
        Err(why @ (RepositoryError::Disputed { .. } | RepositoryError::Mixed { .. })) => {
            Err(RestoreError::TwoHistories { why: Box::new(why), timeline: latest_of(&plan.history) })
        }
        checked => Ok(checked?),
    }
}

/// Whether the archived segment in which the backup ends begins with other commits than the backup has.
async fn is_contradicted(plan: &Plan) -> Result<bool, RepositoryError> {
    let Plan { archive, backup, .. } = plan;
    if backup.wal_prefix.is_none() {
        return Ok(false);
    }
    let name = segment_file_name_at(&archive.history, backup.at.lsn, archive.segment_size);
    let timeline =
        parse_segment_file_name(&name, archive.segment_size).map_or(TimelineId::NONE, |(timeline, _)| timeline);
    match archive.repository.get_segment(timeline, &name).await {
        Ok(Some(segment)) => Ok(contradicts(backup, segment, &archive.history).await),
        // The replay reports damage.
        Ok(None) | Err(RepositoryError::Damaged { .. }) => Ok(false),
        Err(error) if error.is_unread() && plan.limit.lsn <= backup.at.lsn => Ok(false),
        Err(error) => Err(error),
    }
}
