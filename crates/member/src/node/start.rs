//! What a node checks and decides at its start, from its configuration and its data directory.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use understudy_backup::new_cluster;
use understudy_backup::private;
use understudy_backup::repository::Repository;
use understudy_backup::repository::lineage::followed_by;
use understudy_net::Dialer;
use understudy_raft::{Control, ControlConfig};
use understudy_rules::state::ClusterState;
use understudy_rules::state::rewind::{Cause, Rewind};
use understudy_types::data_dir::{CHECKPOINTS, RAFT, State};
use understudy_types::{FileError, SystemId, WatchExt};

use super::{NodeConfig, NodeError};
use crate::directory::identity::DataDirError;
use crate::directory::lost_raft_state::Loss;
use crate::directory::start::{DataDir, state_of};
use crate::exposure::Unprotected;
use crate::mesh::admission::PeerFilter;
use crate::restored::StandbyOf;
use crate::view::RecoveryState;

const REPOSITORY_TIMEOUT: Duration = Duration::from_secs(10);

/// Restored data becomes a new cluster with one member, so the node cannot start as a member of another one. With
/// `restore_from` or `survivor`, the other initial members expect this, and join. A recovered spare starts with its old command.
pub(super) fn check_starts_alone(config: &NodeConfig) -> Result<(), NodeError> {
    let has_others = config.initial_cluster.keys().any(|name| *name != config.name);
    let is_expected = config.auto_join.as_ref().is_some_and(|auto| auto.is_survivor || auto.restore.is_some());
    let flag = match () {
        () if !config.join.is_empty() && !is_recovered(config) => "--join",
        () if has_others && !is_expected => "--initial-cluster",
        () => return Ok(()),
    };
    if !matches!(state_of(&config.data_dir)?, State::Converting | State::Restored | State::Restoring) {
        return Ok(());
    }
    Err(NodeError::StartsAlone { path: config.data_dir.clone(), flag, address: config.address.clone() })
}

fn is_recovered(config: &NodeConfig) -> bool {
    let cluster = new_cluster::find(&config.data_dir).ok().flatten();
    cluster.and_then(|cluster| cluster.rewind).is_some_and(|rewind| rewind.cause == Cause::Recovery)
}

/// A promoted standby starts with its old command, so its `standby_of` is dropped. Any other member would accept writes
/// while its operator takes it for a copy, and is refused (INV-IDENTITY).
pub(super) async fn settle_standby_of(
    config: &mut NodeConfig,
    data_dir: &DataDir,
    control: &Control,
) -> Result<(), NodeError> {
    let is_member = data_dir.identity().system_id != SystemId::default()
        || data_dir.new_cluster().is_some()
        || !control.is_pristine();
    let Some(StandbyOf { url, system_id, .. }) = config.standby_of.take_if(|_| is_member) else { return Ok(()) };

    // The first timeline of the new cluster may not be open yet.
    let applied = control.state().get();
    let (history, pending) = match data_dir.new_cluster() {
        Some(new) => (&new.history, Rewind::of(new.rewind.as_ref(), &new.reason)),
        None => (&applied.state.history, applied.state.pending_rewind()),
    };
    let me = data_dir.identity().node_id;
    let mut timelines: Vec<_> = history.iter().filter_map(|entry| Some((entry.node, entry.rewind()?))).collect();
    timelines.extend(pending.map(|rewind| (me, rewind)));

    let has_followed = match (followed_by(me, &timelines), system_id) {
        (None, _) => false,
        (Some((_, followed)), Some(wanted)) => wanted == followed,
        (Some((old_url, followed)), None) => {
            url == old_url || has_moved_to(&url, followed, applied.state.system_id).await
        }
    };
    if !has_followed {
        let cluster = system_id.map_or_else(|| "the cluster".to_owned(), |id| format!("cluster {id}"));
        return Err(NodeError::NeverFollowed { path: config.data_dir.clone(), wanted: format!("{cluster} in {url}") });
    }
    tracing::info!(url, "--standby-of has no effect any more, because this server is a member of its own cluster");
    Ok(())
}

/// Whether the repository of `followed` is at `url` now, and has no other cluster that `standby_of` could mean.
async fn has_moved_to(url: &str, followed: SystemId, own: SystemId) -> bool {
    let Ok(Ok(clusters)) = tokio::time::timeout(REPOSITORY_TIMEOUT, Repository::clusters(url)).await else {
        return false;
    };
    clusters.into_iter().filter(|cluster| *cluster != own).eq([followed])
}

/// Whether the node has restored data that belongs to no cluster yet, or begins to fetch it from an archive.
pub(super) fn recovery_state(config: &NodeConfig, data_dir: &DataDir) -> Option<RecoveryState> {
    let restored = data_dir.recovery();
    let is_paused = config.standby_of.is_none() && restored?.is_paused();
    let url = config.standby_of.as_ref().map(|archive| archive.url.clone());
    let url = url.or_else(|| Some(restored?.url().to_owned()))?;
    let has_restore_command = config.standby_of.as_ref().is_some_and(|archive| archive.restore_command.is_some());
    Some(RecoveryState { url, is_paused, has_restore_command, problem: None, last_seen_ms: None, claim: None })
}

/// The directory that contains the Raft log of this process.
pub(super) fn raft_parent(config: &NodeConfig, loss: Option<&Loss>) -> PathBuf {
    match loss {
        Some(Loss::RaftLog(_)) => config.data_dir.join(CHECKPOINTS),
        Some(Loss::Promises(_)) | None => config.data_dir.clone(),
    }
}

/// Goes by what the node knows of its users before it has asked anybody. `stored` is the cluster state in its Raft log.
fn check_exposure(config: &NodeConfig, data_dir: &DataDir, stored: &ClusterState) -> Result<(), Unprotected> {
    if stored.members.contains_key(&data_dir.identity().node_id) {
        return config.exposure.check(&stored.access, stored.members.len() > 1);
    }

    let has_peers = !config.join.is_empty() || config.initial_cluster.len() > 1;
    match data_dir.new_cluster() {
        _ if config.initial_admin.is_some() && !stored.is_bootstrapped() => config.exposure.check_peer_port(has_peers),
        Some(restored) => config.exposure.check(&restored.access, has_peers),
        None => Ok(()),
    }
}

pub(super) async fn start_raft(
    config: &NodeConfig,
    loss: Option<&Loss>,
    data_dir: &DataDir,
    dialer: &Dialer,
    peer_filter: Arc<PeerFilter>,
) -> Result<Control, NodeError> {
    let control = Control::start(ControlConfig {
        node_id: data_dir.identity().node_id,
        data_dir: raft_parent(config, loss),
        address: config.address.clone(),
        dialer: dialer.clone(),
        peer_filter,
    })
    .await?;
    // The log has the password hashes and the key for tokens, and an older binary may have created the data directory for all to read.
    let path = raft_parent(config, loss).join(RAFT);
    private::restrict(&path).map_err(FileError::of("protect", &path)).map_err(DataDirError::from)?;
    let is_new = data_dir.identity().system_id == SystemId::default();
    check_exposure(config, data_dir, &control.state().get().state)?;
    // Without its data a node plans no elections. A new cluster has nothing to plan yet.
    control.set_fit_to_lead(is_new);
    Ok(control)
}
