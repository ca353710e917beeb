//! Notices that a member cannot use its Raft log or its promises (INV-ONE-FAULT), and keeps the addresses that it then needs.
//!
//! The finding stays in memory until the [admission](crate::mesh::admission) has a proof, because the fault may go away.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use understudy_raft::{ControlError, check_log, read_state};
use understudy_types::data_dir::{PEERS, RAFT};
use understudy_types::{NodeId, WatchReceiverExt, run_blocking};
use understudy_wal::files::{Files, RealFiles};
use understudy_wal::small_file::{self, FileState};

use super::identity::DataDirError;
use super::moves;
use super::promises::PromiseFile;
use crate::mesh::admission::Revert;
use crate::node::{NodeConfig, NodeError, NodeHandles};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What is damaged or unreadable, and still in its place, with the finding.
#[derive(Debug, Clone)]
pub(crate) enum Loss {
    /// Raft runs with an empty log in `checkpoints/`, only to ask the other voters.
    RaftLog(String),
    Promises(String),
}

impl Loss {
    /// Blocks on IO.
    pub fn lasts(&self, dir: &Path) -> bool {
        match self {
            Self::RaftLog(_) => check_log(dir).is_err(),
            Self::Promises(_) => PromiseFile::open(Arc::new(RealFiles), dir, true).is_err(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct LostRaftState {
    pub loss: Option<Loss>,
    /// Raft starts with an empty log, so the node knows no users.
    pub has_lost_raft: bool,
}

/// Without another voter, a loss is an error. Blocks on IO.
pub(crate) fn check(config: &NodeConfig, files: &Arc<dyn Files>, me: NodeId) -> Result<LostRaftState, NodeError> {
    let dir = &config.data_dir;
    let has_peers = !other_voters(config).is_empty();
    let given_up = Revert::read(dir, me)?.filter(|revert| revert.has_lost_raft);
    match &given_up {
        Some(revert) => moves::clear_raft_log(dir, revert)?,
        None => match check_log(dir) {
            Err(ControlError::Damaged { what, .. }) if has_peers => {
                let loss = Loss::RaftLog(format!("its Raft log does not open: {what}"));
                return Ok(LostRaftState { loss: Some(loss), has_lost_raft: true });
            }
            Err(ControlError::Damaged { what, .. }) => {
                return Err(NodeError::RaftLogLost { path: dir.join(RAFT), what });
            }
            checked => checked?,
        },
    }

    let loss = match PromiseFile::open(Arc::clone(files), dir, true) {
        Ok(_) => None,
        Err(DataDirError::PromisesLost { why, .. }) if has_peers || read_state(dir, me)?.present_voters().len() > 1 => {
            Some(Loss::Promises(format!("its file promises is lost: {why}")))
        }
        Err(error) => return Err(error.into()),
    };
    Ok(LostRaftState { loss, has_lost_raft: given_up.is_some() })
}

/// Without the file, those that the settings name. Blocks on IO.
pub(crate) fn other_voters(config: &NodeConfig) -> BTreeSet<String> {
    let stored = small_file::read(&RealFiles, &config.data_dir.join(PEERS)).ok().and_then(FileState::intact);
    stored.unwrap_or_else(|| {
        let initial = config.initial_cluster.iter().filter(|(name, _)| **name != config.name);
        initial.map(|(_, address)| address).chain(&config.join).cloned().collect()
    })
}

/// Keeps the file `peers` of a member current.
pub(crate) async fn keep_peers(node: Arc<NodeHandles>) {
    let mut states = node.control.state();
    let mut written = None;
    loop {
        let applied = states.get_and_update();
        let others = applied.state.members.iter().filter(|(id, member)| member.voter && **id != node.me.node_id);
        let peers: BTreeSet<String> = others.map(|(_, member)| member.address.clone()).collect();

        if written.as_ref() != Some(&peers) {
            let files = Arc::clone(&node.machine.files);
            let path = node.config.data_dir.join(PEERS);
            let stored = run_blocking(move || small_file::write(&*files, &path, &peers).map(|()| peers)).await;
            written =
                stored.inspect_err(|error| tracing::info!(%error, "cannot store the addresses of the voters")).ok();
        }
        if written.is_none() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if states.changed().await.is_err() {
            return;
        }
    }
}
