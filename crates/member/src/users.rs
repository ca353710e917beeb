//! Keeps the users of the cluster in the repository, and in force while the agent publishes no view.

pub mod regain;

use std::sync::Arc;
use std::time::Duration;

use understudy_backup::own_history::{CheckedHistory, OwnHistory};
use understudy_backup::repository::poll::{HOURLY, Poll, WatchedObject};
use understudy_backup::repository::{Encryption, Repository, RepositoryError};
use understudy_backup::restore::users;
use understudy_raft::Control;
use understudy_rules::access::{Access, Secret};
use understudy_rules::state::ClusterState;
use understudy_types::{Backoff, WatchExt, WatchReceiverExt};

use crate::directory::identity::{DataDirError, random_u64};
use crate::directory::start::DataDir;
use crate::facts::security_of;
use crate::node::{NodeConfig, NodeHandles};
use crate::restored::StandbyOf;
use crate::tasks::Task;
use crate::view::NodeView;

const BACKOFF: Backoff = Backoff::from_millis(500, 15_000);
/// A failure becomes a problem when the pause has grown to this, because a new archive takes a moment to begin.
const RETRY_REPORTED: Duration = Duration::from_secs(8);
/// How often a stored copy is checked, and replaced if it is missing or damaged.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long a new standby of an archive delays its first answer to read the users.
const FIRST_READ_MAX: Duration = Duration::from_secs(5);

/// A random key for signing tokens.
pub fn new_token_key() -> Result<Secret, DataDirError> {
    let parts = (0..4).map(|_| random_u64().map(|part| format!("{part:016x}")));
    Ok(Secret::new(parts.collect::<Result<_, _>>()?))
}

/// Restored users with a key of their own, so that no token of the old cluster is valid.
pub(crate) fn with_new_key(access: Access) -> Result<Access, DataDirError> {
    let token_key = if access.is_unused() { None } else { Some(new_token_key()?) };
    Ok(Access { token_key, ..access })
}

/// The users that are in force from the first answer of this process on.
pub(crate) async fn at_start(
    config: &NodeConfig,
    dir: &DataDir,
    control: &Control,
) -> Result<Arc<Access>, DataDirError> {
    let applied = control.state().get();
    if applied.state.is_bootstrapped() {
        return Ok(Arc::clone(&applied.state.access));
    }
    let admin = config.initial_admin.as_ref();
    let restored = match (dir.new_cluster(), dir.recovery(), &config.standby_of) {
        (Some(new), ..) => new.access.clone(),
        (None, Some(recovery), _) => recovery.access(),
        (None, None, Some(StandbyOf { url, system_id, .. })) => {
            let encryption = Encryption::with_key_file(config.archive_key_file.as_deref());
            let reading = async { users::newest(&Repository::of_cluster(url, *system_id, encryption).await?).await };
            // Without the archive the server gets no data either, and its task reports the error.
            tokio::time::timeout(FIRST_READ_MAX, reading).await.ok().and_then(Result::ok).unwrap_or_default()
        }
        // There is no key, because the cluster would refuse the tokens. A login waits for the cluster.
        (None, None, None) => return Ok(Arc::new(Access::default().with_admin(admin))),
    };
    if let Some(admin) = admin.filter(|admin| restored.keeps_removed(admin)) {
        tracing::warn!(user = %admin.name, "initial_admin names a removed user, who stays removed; log in as another admin");
    }
    with_new_key(restored.with_admin(admin)).map(Arc::new)
}

/// The users for the first command of a cluster; `None` without an initial admin.
pub(crate) fn initial(config: &NodeConfig, dir: &DataDir) -> Result<Option<Box<Access>>, DataDirError> {
    let Some(admin) = &config.initial_admin else { return Ok(None) };
    let restored = dir.new_cluster().map(|new| new.access.clone()).unwrap_or_default();
    Ok(Some(Box::new(with_new_key(restored.with_admin(Some(admin)))?)))
}

impl NodeHandles {
    /// Whether this node or another member is known to have TLS, so that a certificate can prove a user.
    pub fn accepts_certificates(&self) -> bool {
        let view = self.view.get();
        let mut members = view.cluster.members.keys().filter_map(|id| security_of(&view, *id));
        self.machine.dialer.tls().is_some() || members.any(|security| !security.certificates.is_empty())
    }

    pub(crate) fn change_view(&self, change: impl FnOnce(&mut NodeView)) {
        self.view.send_modify(|view| {
            let view = Arc::make_mut(view);
            change(view);
            view.lift_gate();
        });
    }

    /// Changes the users in the view, and nothing else.
    pub(crate) fn publish_access(&self, access: &Arc<Access>) {
        if !self.view.with(|view| Arc::ptr_eq(&view.cluster.access, access)) {
            self.change_view(|view| Arc::make_mut(&mut view.cluster).access = Arc::clone(access));
        }
    }
}

/// Stores each change of the users in the repository, until the node stops. Every node with data does so, because users also
/// change while there is no primary.
pub(crate) async fn keep_stored(node: Arc<NodeHandles>) {
    let (mut states, mut backoff) = (node.control.state(), BACKOFF);
    let subject = |state: &ClusterState| (state.access.revision, state.settings.archive_url.clone());
    let mut poll = Poll::default();
    let keeping = async {
        loop {
            let applied = states.get_and_update();
            let stored = subject(&applied.state);
            let storing = store_if_due(&node, &applied.state, &mut poll);
            let outcome = tokio::select! {
                outcome = storing => outcome,
                // A repository that hangs does not delay the next one.
                Ok(()) = async { states.wait_for(|now| now.state.settings.archive_url != stored.1).await.map(drop) } => continue,
            };
            let wait = match outcome {
                Ok(()) => {
                    node.problems.clear(Task::Users);
                    backoff = BACKOFF;
                    CHECK_INTERVAL
                }
                Err(error) => {
                    let pause = backoff.next_pause();
                    if pause >= RETRY_REPORTED {
                        let problem =
                            error.problem().context("the users cannot be stored, so a restore may get older ones");
                        node.problems.set(Task::Users, problem);
                    }
                    pause
                }
            };
            let changed = async { states.wait_for(|now| subject(&now.state) != stored).await.map(drop) };
            if let Ok(Err(_)) = tokio::time::timeout(wait, changed).await {
                return;
            }
        }
    };
    node.stop_serving.run_until_cancelled(keeping).await;
}

async fn store_if_due(node: &NodeHandles, state: &ClusterState, poll: &mut Poll) -> Result<(), RepositoryError> {
    if state.access.is_unused() || state.settings.archive_url.is_empty() {
        return Ok(());
    }
    // After a failure or a cancellation, the next attempt is due.
    let mut attempt = std::mem::take(poll);
    if attempt
        .is_due(&Repository::of_state(state, None)?, &[WatchedObject::Access(state.access.revision)], HOURLY)
        .await
    {
        store(node, state).await?;
    }
    *poll = attempt;
    Ok(())
}

pub(crate) async fn store(node: &NodeHandles, state: &ClusterState) -> Result<(), RepositoryError> {
    let archive = node.config.archive_location(state);
    let archive = archive.filter(|_| !state.access.is_unused()).and_then(|place| place.repository());
    let (Some(archive), Some(segment_size)) = (archive.transpose()?, state.segment_size) else { return Ok(()) };
    // Neither the directory below a missing mount nor the repository of a cluster of which this one is a clone gets the users.
    archive.check_archive().await?;
    let own = OwnHistory { history: &state.history, wal: None, segment_size, is_primary: false };
    own.check(&archive, &mut CheckedHistory::default()).await?;
    let key_file = node.config.archive_key_file.as_deref();
    Repository::of_state(state, key_file)?.put_access(&state.access).await
}
