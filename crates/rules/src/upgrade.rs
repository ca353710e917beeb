//! When the cluster version rises.
//!
//! The rise ends the way back to the release before. So each member first runs its new binary for a trial period, and reports
//! how much of that is left. The Raft leader raises the version when no member has any left. An operator may do so earlier.

use std::collections::BTreeSet;

use understudy_types::{ClusterVersion, NodeId};

use crate::health::assess::Assessment;
use crate::state::ClusterState;
use crate::state::command::Command;

/// An upgrade in which at least one member supports a newer cluster version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Upgrade {
    /// These members run an old binary, or may come back with one, because they are down or stopping.
    Incomplete { missing: BTreeSet<NodeId> },
    /// Every member supports `version`. `left_ms` is the longest rest of their trial periods.
    OnTrial { version: ClusterVersion, left_ms: u64 },
}

/// `None` if no member is known to support a newer version than the cluster has.
pub fn pending(state: &ClusterState, nodes: &Assessment) -> Option<Upgrade> {
    let upgraded = |node: &NodeId| {
        let report = &nodes.running(*node)?.report;
        (report.newest_version > state.version && !report.is_stopping).then_some(report)
    };
    let reports = || state.members.keys().filter_map(upgraded);
    let version = reports().map(|report| report.newest_version).min()?;
    let left_ms = reports().map(|report| report.trial_left_ms).max()?;

    let missing: BTreeSet<NodeId> = state.members.keys().filter(|node| upgraded(node).is_none()).copied().collect();
    Some(if missing.is_empty() { Upgrade::OnTrial { version, left_ms } } else { Upgrade::Incomplete { missing } })
}

/// The command that finishes an upgrade whose trial is over.
///
/// If a member is killed at this very moment and an older binary is started in its data directory, that binary refuses to run,
/// and no other member is affected.
pub(crate) fn finish_when_due(state: &ClusterState, nodes: &Assessment) -> Option<Command> {
    let Upgrade::OnTrial { version, left_ms: 0 } = pending(state, nodes)? else { return None };
    Some(Command::RaiseVersion { generation: state.generation, version })
}
