//! Each node finds out whether it could use the encrypted repository. The primary also pins the repository's key in the cluster
//! state, and stores it again when it is lost.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use understudy_backup::repository::poll::{HOURLY, Poll, WatchedObject};
use understudy_backup::repository::{KeyError, Repository, RepositoryError};
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::Command;
use understudy_types::{Backoff, WatchExt};

use crate::node::NodeHandles;
use crate::tasks::Task;
use crate::view::NodeView;

/// The key file is read again each time, so an operator can mend it without a restart.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Nothing tells the primary of a `rekey`. Its pause begins short, because a new repository gets its key soon.
const PIN_BACKOFF: Backoff = Backoff::from_millis(250, 10_000);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it is dropped.
pub(crate) async fn keep_checked(node: Arc<NodeHandles>) {
    let pins = |view: &NodeView| view.primary_of.is_some();
    let subject = |view: &NodeView| {
        let settings = &view.cluster.settings;
        (settings.archive_url.clone(), settings.archive_encryption, pins(view))
    };
    let mut views = node.view.subscribe();
    let mut backoff = PIN_BACKOFF;
    let mut poll = Poll::default();
    loop {
        let (checked, is_pinning) = views.with(|view| (subject(view), pins(view)));
        let applied = node.control.state().get();
        let mut pause = if is_pinning { backoff.next_pause() } else { CHECK_INTERVAL };
        match Box::pin(check(&node, &applied.state, is_pinning, &mut poll)).await.inspect_err(|_| poll.reset()) {
            Ok(()) => node.problems.clear(Task::ArchiveKey),
            Err(error @ RepositoryError::Key(_)) => {
                node.problems.set(Task::ArchiveKey, error.problem().context("the repository cannot be used"));
                pause = RETRY_INTERVAL;
            }
            // The primary reports a repository that is away.
            Err(_) => {}
        }

        let changed = async { views.wait_for(|view| subject(view) != checked).await.map(drop) };
        match timeout(pause, changed).await {
            Ok(Ok(())) => (backoff, poll) = (PIN_BACKOFF, Poll::default()),
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

async fn check(
    node: &NodeHandles,
    state: &ClusterState,
    is_pinning: bool,
    poll: &mut Poll,
) -> Result<(), RepositoryError> {
    if !state.settings.archive_encryption || state.settings.archive_url.is_empty() {
        return Ok(());
    }
    let repository = Repository::of_state(state, node.config.archive_key_file.as_deref())?;
    if let Some(pinned) = state.archive_key()
        && repository.opens(pinned).await
        && !poll.is_due(&repository, &[WatchedObject::Key(pinned.number)], HOURLY).await
    {
        return Ok(());
    }
    if !is_pinning {
        return repository.check_key().await;
    }

    match (repository.key_to_pin(&state.settings.archive_url).await, state.archive_key()) {
        (Ok(Some(key)), pinned) if pinned != Some(&key) => {
            // After a failure, the next check proposes the key again.
            poll.reset();
            let outcome = node.control.propose(Command::PinKey { generation: state.generation, key }).await;
            tracing::debug!(?outcome, "proposed the key of the repository");
            Ok(())
        }
        (Err(RepositoryError::Key(KeyError::NoKey { .. } | KeyError::Lost { .. })), Some(pinned)) => {
            // A deposed primary may remember a wrapping for keys that are retired.
            if matches!(timeout(RETRY_INTERVAL, node.confirmer.confirm(state.timeline())).await, Ok(Ok(()))) {
                repository.restore_key(pinned).await?;
            }
            repository.check_key().await
        }
        (found, _) => found.map(drop),
    }
}
