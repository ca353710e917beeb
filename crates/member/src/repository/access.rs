//! Each standby that could become the primary finds out whether it could continue the archive.
//!
//! Only the primary uses the repository all the time. Without this check, a directory that is not shared, or missing credentials,
//! would show only after a failover.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use understudy_backup::archive::ArchiveLocation;
use understudy_backup::problem::Problem;
use understudy_backup::repository::RepositoryError;
use understudy_backup::repository::poll::{HOURLY, Poll, WatchedObject};
use understudy_rules::settings::ArchiveMode;
use understudy_types::{Backoff, TimelineId, WatchExt};

use crate::node::NodeHandles;
use crate::tasks::Task;
use crate::view::NodeView;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Backoff = Backoff::from_millis(500, 10_000);

/// Runs until it is dropped.
pub(crate) async fn keep_checked(node: Arc<NodeHandles>) {
    let mut views = node.view.subscribe();
    let mut backoff = RETRY_BACKOFF;
    let mut poll = Poll::default();
    loop {
        // A view keeps the engine open, so none is held while the repository may hang.
        let (checked, location) = views.with(|view| (archive_to_continue(view), own_location(view)));
        let location = location.filter(|location| Some(location.id()) == checked);
        let pause = match Box::pin(check(location, &mut poll)).await {
            Ok(()) => {
                node.problems.clear(Task::RepositoryAccess);
                backoff = RETRY_BACKOFF;
                CHECK_INTERVAL
            }
            Err(error) => {
                node.problems.set(Task::RepositoryAccess, problem_of(&error));
                poll.reset();
                backoff.next_pause()
            }
        };

        let changed = async { views.wait_for(|view| archive_to_continue(view) != checked).await.map(drop) };
        if let Ok(Err(_)) = timeout(pause, changed).await {
            return;
        }
    }
}

/// The id of the archive that this standby would continue as the primary, once that archive has begun. With
/// `archive_mode=always`, its own archiver reports every problem.
fn archive_to_continue(view: &NodeView) -> Option<u64> {
    let is_candidate = view.primary_of.is_none() && view.cluster.members.get(&view.me)?.can_be_promoted();
    if !is_candidate || view.cluster.settings.archive_mode == ArchiveMode::Always {
        return None;
    }
    Some(view.archive.as_ref()?.1.progress?.archive)
}

fn own_location(view: &NodeView) -> Option<ArchiveLocation> {
    view.archive_location(&view.cluster.members.get(&view.me)?.name)
}

/// A command cannot be tried, and [`super::key`] checks the key.
async fn check(location: Option<ArchiveLocation>, poll: &mut Poll) -> Result<(), RepositoryError> {
    let Some(repository) = location.and_then(|location| location.repository()).transpose()? else { return Ok(()) };
    if !poll.is_due(&repository, &[WatchedObject::History(TimelineId::FIRST)], HOURLY).await {
        return Ok(());
    }

    let usable = async {
        repository.check_archive().await?;
        repository.check_writable().await
    };
    repository.impatiently(usable).await
}

fn problem_of(error: &RepositoryError) -> Problem {
    let mut problem = error.problem();
    if let RepositoryError::NoArchive { url } = error {
        problem.text = format!("{url} lacks the archive of this cluster; all nodes must share that place");
    }
    problem.context("archiving would stop after a failover")
}
