//! Brings a cluster of an earlier release to [`ClusterVersion::OLDEST`], and keeps this binary apart from older ones.
//!
//! This binary writes only the formats of that version and newer ones. So below it, a node opens no data and makes no report. It
//! only takes part in Raft, until a majority of the voters can read these formats and the version has risen.
//!
//! An old server stops itself when it learns of a higher version. The new server is therefore the one that gives way: if an old
//! member runs when it starts, it ends with advice, and the old cluster goes on without it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use understudy_api::internal::IdentifyResponse;
use understudy_rules::state::command::Command;
use understudy_rules::state::{ClusterState, majority};
use understudy_types::text::shown;
use understudy_types::{ClusterVersion, NodeId, OldRelease, WatchExt};

use crate::error::NodeError;
use crate::mesh::bootstrap::identify;
use crate::node::NodeHandles;

const ATTEMPT_INTERVAL: Duration = Duration::from_millis(200);

/// Fails if the server that has given `answer` is too old to run beside this one.
pub(crate) fn check_release(answer: &IdentifyResponse) -> Result<(), OldRelease> {
    ClusterVersion::new(answer.newest_version).check_peer(|| shown(&answer.name))
}

/// Fails if an old server runs in the cluster that this node is about to join, create or raise. In a cluster that has risen, it
/// is the old server that has to go.
pub(crate) async fn check_at_start(node: &NodeHandles) -> Result<(), NodeError> {
    let applied = node.control.state().get();
    let state = &applied.state;
    if state.version >= ClusterVersion::OLDEST {
        return Ok(());
    }

    let addresses: BTreeSet<&String> = if state.is_bootstrapped() {
        state.members.values().map(|member| &member.address).collect()
    } else {
        node.config.initial_cluster.values().chain(&node.config.join).collect()
    };
    let answers = join_all(addresses.into_iter().map(|address| identify(&node.machine.dialer, address))).await;
    Ok(answers.iter().flatten().try_for_each(check_release)?)
}

/// Returns when the cluster has [`ClusterVersion::OLDEST`] or a newer one. It waits for no member that a majority can do without.
pub(crate) async fn raise_to_oldest(node: &NodeHandles) {
    loop {
        let applied = node.control.state().get();
        let state = &applied.state;
        if state.version >= ClusterVersion::OLDEST {
            return;
        }

        let voters = state.present_voters();
        let missing = not_upgraded(node, state, &voters).await;
        if voters.len() - missing.len() < majority(voters.len()) {
            node.report_waiting_to_join(format!(
                "the cluster has version {}, and this binary needs {}; start it on a majority of the voters (missing: {})",
                state.version,
                ClusterVersion::OLDEST,
                state.names_of(&missing).join(", ")
            ));
        } else {
            let command = Command::RaiseVersion { generation: state.generation, version: ClusterVersion::OLDEST };
            if let Err(error) = node.control.propose(command).await {
                tracing::debug!(%error, "cannot raise the cluster version yet");
            }
        }

        let mut states = node.control.state();
        let risen = states.wait_for(|applied| applied.state.version >= ClusterVersion::OLDEST);
        drop(tokio::time::timeout(ATTEMPT_INTERVAL, risen).await);
    }
}

/// Counts the trial period of this binary while the cluster has an older version than the newest one.
pub(crate) async fn count_trial(node: Arc<NodeHandles>) {
    let has_risen = || node.control.state().with(|applied| applied.state.version >= ClusterVersion::NEWEST);
    node.stop.run_until_cancelled(Arc::clone(&node.trial).count(has_risen)).await;
}

/// The `voters` that do not answer, or that run an old release.
async fn not_upgraded(node: &NodeHandles, state: &ClusterState, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let ask = async |voter: NodeId| {
        let answer = identify(&node.machine.dialer, &state.members[&voter].address).await;
        let is_upgraded = answer.is_some_and(|it| it.node_id == voter.get() && check_release(&it).is_ok());
        (!is_upgraded).then_some(voter)
    };
    let others = voters.iter().copied().filter(|voter| *voter != node.me.node_id);
    join_all(others.map(ask)).await.into_iter().flatten().collect()
}
