//! The answer to `ListBackups`. The command line builds it, too, when it reads a repository without a server.

use std::time::Duration;

use understudy_api::convert::timestamp_from_micros;
use understudy_api::v1;
use understudy_backup::base_backup::BackupError;
use understudy_backup::reading::Index;
use understudy_backup::reading::survey::{RestorePoint, Span, Survey, survey};
use understudy_backup::repository::Repository;
use understudy_backup::repository::lineage::ClusterSummary;
use understudy_types::text::with_causes;

use super::wire::backup_info;

/// With a `search_time`, the list also says what can be restored.
pub async fn backup_list(
    repository: &Repository,
    search_time: Option<Duration>,
) -> Result<v1::ListBackupsResponse, BackupError> {
    let mut index = Index::of_backups(repository).await?;
    let mut list = v1::ListBackupsResponse {
        backups: index.backups.iter().map(backup_info).collect(),
        url: repository.url().to_owned(),
        unreadable: index.unreadable.iter().map(ToString::to_string).collect(),
        restorable: None,
        exposed_directories: exposed(repository).await.into_iter().collect(),
    };
    if let Some(search_time) = search_time {
        index.list_contents(&[]).await?;
        for (backup, info) in index.backups.iter().zip(&mut list.backups) {
            info.problem = index.flaw_of(backup).unwrap_or_default();
        }
        list.restorable = Some(restorable(repository, &index, search_time).await);
    }
    Ok(list)
}

pub(super) async fn exposed(repository: &Repository) -> Option<String> {
    Some(repository.exposed_directory().await?.display().to_string())
}

/// An error here must not hide the backups.
async fn restorable(repository: &Repository, index: &Index, search_time: Duration) -> v1::Restorable {
    let (found, problem) = match survey(index, search_time).await {
        Ok(found) => (found, String::new()),
        Err(error) => (Survey::default(), with_causes(&error)),
    };
    // The credentials may allow only the directory of this cluster.
    let clusters = repository.summaries().await.unwrap_or_default();
    v1::Restorable {
        system_id: repository.system_id().to_string(),
        spans: found.spans.into_iter().map(span).collect(),
        restore_points: found.restore_points.into_iter().map(restore_point).collect(),
        partial: found.is_partial,
        archive_of: found.archive_of.map(|node| node.to_string()).unwrap_or_default(),
        problem,
        clusters: clusters.into_iter().map(cluster).collect(),
    }
}

pub(super) fn span(Span { from, until, problem }: Span) -> v1::RestorableSpan {
    // More commits with the time of the last record may follow it.
    let until_us = until.time_us.saturating_sub(i64::from(until.time_us != from.time_us));
    v1::RestorableSpan {
        from_lsn: from.lsn.get(),
        from_time: Some(timestamp_from_micros(from.time_us)),
        until_lsn: until.lsn.get(),
        until_time: Some(timestamp_from_micros(until_us)),
        problem: problem.unwrap_or_default(),
    }
}

fn restore_point(RestorePoint { name, position, time_us }: RestorePoint) -> v1::ArchivedRestorePoint {
    let time = Some(timestamp_from_micros(time_us));
    v1::ArchivedRestorePoint { name: name.to_string(), position: Some(position.into()), time }
}

fn cluster(ClusterSummary { system_id, newest_backup, parent }: ClusterSummary) -> v1::ArchivedCluster {
    v1::ArchivedCluster {
        system_id: system_id.to_string(),
        newest_backup_time: newest_backup.map(|time| timestamp_from_micros(time.timestamp_micros())),
        parent_system_id: parent.map(|parent| parent.system_id.to_string()).unwrap_or_default(),
        parent_position: parent.map(|parent| parent.at.into()),
    }
}
