//! When the Raft leader transfers leadership to another node.
//!
//! Raft leadership is kept off the primary, and with nodes that hear from the primary. So when the primary fails, a
//! leader is already there to react, and when the leader fails, the primary is not affected. Leadership is not
//! transferred during an election, except away from a disk that hangs.

use std::cmp::Reverse;

use understudy_types::NodeId;

use super::is_majority;
use crate::health::assess::{Assessment, Handicap, Health};
use crate::state::ClusterState;

/// The Raft leader is unfit after it has heard no majority of the voters for `primary_timeout` times this number.
const LEADER_TIMEOUTS_MAX: u64 = 3;

/// Whether the observing node hears a majority of the voters. Without one it could decide nothing as the Raft leader. A node
/// that leads already has more time, so that a short interruption does not move leadership.
pub fn is_fit_to_lead(state: &ClusterState, nodes: &Assessment) -> bool {
    let timeouts = if nodes.raft_leader == Some(nodes.me) { LEADER_TIMEOUTS_MAX } else { 1 };
    let limit_ms = state.settings.primary_timeout_ms.saturating_mul(timeouts);
    let heard = state.present_voters().into_iter().filter_map(|voter| nodes.of(voter));
    is_majority(state, heard.filter(|voter| voter.age_ms <= limit_ms).count())
}

/// The node that should lead Raft instead of the observing leader; `None` if the leader should stay.
///
/// - If the leader is leaving the voters: like the next one, or else the primary.
/// - If the leader is the open and confirmed primary: a node that hears from the primary and from a majority of voters.
/// - If the leader has not heard from the primary for half of `primary_timeout`, while a majority of voters heard from
///   it within a quarter: one of these voters. The distance between the two limits excludes a primary that froze for
///   all nodes.
///
/// A new leader keeps leadership for at least `primary_timeout`. So does any leader during a swap, after which only one node can
/// lead. Of several nodes, the one that is least likely to be
/// the next primary is chosen: a node that is not eligible, then the smallest failover_priority, then one on another
/// site than the primary, then the largest node id.
pub(super) fn better_leader(state: &ClusterState, nodes: &Assessment, leading_ms: u64) -> Option<NodeId> {
    let timeout_ms = state.settings.primary_timeout_ms;
    let (primary, mine) = (state.primary()?, &nodes.of(nodes.me)?.report);
    if leading_ms < timeout_ms || (state.is_swapping && state.leaving.is_none()) {
        return None;
    }
    let voters = state.present_voters();
    let hears_primary = |node: NodeId, within_ms: u64| {
        nodes.running(node).is_some_and(|health| {
            let unheard_ms = health.report.peers.primary_heard_ms_ago.saturating_add(health.age_ms);
            node == primary.node || (health.report.generation >= state.generation && unheard_ms <= within_ms)
        })
    };
    let is_leaving = state.leaving == Some(nodes.me);
    let within_ms = if is_leaving {
        timeout_ms / 2
    } else if nodes.me == primary.node {
        let is_open = mine.incarnation == primary.incarnation && mine.has_opened(primary.switch.timeline);
        (is_open && mine.confirmed).then_some(timeout_ms / 2)?
    } else {
        // The primary counts for itself, also if only the others can tell that it runs.
        let is_heard = voters.iter().any(|voter| nodes.hears(*voter, primary.node));
        let hears = |voter: NodeId| if voter == primary.node { is_heard } else { hears_primary(voter, timeout_ms / 4) };
        let hearing = voters.iter().filter(|voter| hears(**voter)).count();
        let is_lost = mine.peers.primary_heard_ms_ago > timeout_ms / 2 && is_majority(state, hearing);
        is_lost.then_some(timeout_ms / 4)?
    };
    let is_better = |node: &NodeId| {
        (*node != primary.node || is_leaving)
            && state.leaving != Some(*node)
            && hears_primary(*node, within_ms)
            && is_majority(state, voters.iter().filter(|voter| nodes.hears(*node, **voter)).count())
    };
    successors(state, nodes).into_iter().find(is_better)
}

/// The node that should lead Raft instead of an observing leader whose disk hangs. Such a leader cannot write to the
/// Raft log, so nothing can be decided while it leads. This applies in every state, also during an election.
pub(super) fn leader_with_working_disk(state: &ClusterState, nodes: &Assessment) -> Option<NodeId> {
    nodes.of(nodes.me).filter(|mine| mine.has(Handicap::DiskHangs))?;
    successors(state, nodes).into_iter().next()
}

/// The other voters that can lead Raft now, the best first.
fn successors(state: &ClusterState, nodes: &Assessment) -> Vec<NodeId> {
    let stuck_ms_max = state.settings.primary_timeout_ms / 2;
    let can_lead = |health: &Health| {
        let follows_raft = health.gravest(|effects| effects.no_raft).is_none();
        health.is_responsive && follows_raft && health.report.health.flush_stuck_ms < stuck_ms_max
    };
    let others = state.present_voters().into_iter().filter(|node| *node != nodes.me);
    let mut able: Vec<NodeId> = others.filter(|node| nodes.of(*node).is_some_and(can_lead)).collect();
    let primary = state.primary().map(|primary| primary.node);
    able.sort_by_key(|node| {
        let rank = state.members.get(node).map(|member| (member.is_eligible(), member.tags.failover_priority));
        (Some(*node) == primary, rank, state.is_on_primary_site(*node), Reverse(*node))
    });
    able
}
