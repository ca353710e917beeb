//! When the cluster version rises.

use understudy_types::NodeId;

use crate::health::assess::Assessment;
use crate::state::ClusterState;
use crate::state::command::Command;

/// Raises the cluster version when every member has recently reported that it supports a newer one.
///
/// A member that is down prevents this, because it may come back with its old program, which could not decode the
/// command. If a member is stopped at this very moment and an older program is started in its data directory, that
/// program refuses to run, and no other member is affected.
pub(super) fn raise_version(state: &ClusterState, nodes: &Assessment) -> Option<Command> {
    let supported = |node: &NodeId| Some(nodes.running(*node)?.report.newest_version);
    let all: Option<Vec<_>> = state.members.keys().map(supported).collect();
    let version = all?.into_iter().min()?;
    (version > state.version).then_some(Command::RaiseVersion { generation: state.generation, version })
}
