//! Finds out whether this node could use the encrypted repository, before it has to as the primary.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use understudy_backup::repository::{Repository, RepositoryError};
use understudy_rules::state::ClusterState;
use understudy_types::WatchReceiverExt;

use crate::node::NodeHandles;
use crate::tasks::Task;

/// The key file is read again each time, so an operator can mend it without a restart.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it is dropped.
pub(crate) async fn keep_checked(node: Arc<NodeHandles>) {
    let subject = |state: &ClusterState| (state.settings.archive_url.clone(), state.settings.archive_encryption);
    let mut states = node.control.state();
    loop {
        let applied = states.get_and_update();
        let pause = match check(&node, &applied.state).await {
            Ok(()) => {
                node.problems.clear(Task::ArchiveKey);
                CHECK_INTERVAL
            }
            Err(RepositoryError::Key(error)) => {
                node.problems.set(Task::ArchiveKey, format!("the repository cannot be used: {error}"));
                RETRY_INTERVAL
            }
            // The primary reports a repository that is away.
            Err(_) => CHECK_INTERVAL,
        };

        let checked = subject(&applied.state);
        let changed = async { states.wait_for(|now| subject(&now.state) != checked).await.map(drop) };
        if let Ok(Err(_)) = timeout(pause, changed).await {
            return;
        }
    }
}

async fn check(node: &NodeHandles, state: &ClusterState) -> Result<(), RepositoryError> {
    if !state.settings.archive_encryption || state.settings.archive_url.is_empty() {
        return Ok(());
    }
    Repository::of_settings(&state.settings, state.system_id, node.config.archive_key_file.as_deref())?
        .check_key()
        .await
}
