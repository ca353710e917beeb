//! An operator's order to replace the data of one member.
//!
//! 1. Reseed stores the order, so it survives restarts and failovers.
//! 2. The primary takes the member off the sync list. Until then the member works as before (INV-DURABLE).
//! 3. The member is seeded. It sets its old data aside when the copy is complete (INV-REPAIR).
//! 4. The member's ClearDamage ends the order.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use understudy_types::{Generation, NodeId, command_for};

use super::verification::{Verdict, pair};
use crate::health::assess::{Assessment, Health};
use crate::state::ClusterState;
use crate::sync::StandbysNeeded;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reseed {
    /// Identifies the order.
    pub ordered_at: Generation,
    pub node: NodeId,
    /// The data comes from one of these members, and from no other.
    pub sources: BTreeSet<NodeId>,
}

impl Reseed {
    pub fn describe(&self, state: &ClusterState) -> String {
        format!("{} is seeded again from {}", state.name_of(self.node), state.names_of(&self.sources).join(" or "))
    }
}

impl ClusterState {
    pub fn reseed_of(&self, node: NodeId) -> Option<&Reseed> {
        self.reseed.as_ref().filter(|order| order.node == node)
    }
}

/// A seed that may be ordered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub sources: BTreeSet<NodeId>,
    /// Set if the member is the primary: the source that has to take over first.
    pub successor: Option<NodeId>,
}

/// Checks that the cluster can do without the data of `node`. `store_bytes` is the expected size of the copy. The error says what to do.
pub fn plan(
    state: &ClusterState,
    nodes: &Assessment,
    node: NodeId,
    from: Option<NodeId>,
    store_bytes: u64,
) -> Result<Plan, String> {
    let name = state.name_of(node);
    if let Some(order) = &state.reseed {
        let cancel = command_for(state.system_id, format!("members reseed {} --cancel", state.name_of(order.node)));
        return Err(format!("{}; wait, or run: {cancel}", order.describe(state)));
    }
    if state.members.get(&node).is_none_or(|member| !member.kind.has_data()) {
        return Err(format!("{name} is a witness, which has no data"));
    }
    let Some(health) = nodes.running(node) else {
        return Err(format!("{name} is unreachable or waits; bring it back first"));
    };
    let space = health.report.health.space;
    let needed_bytes = store_bytes.saturating_add(space.reserve_bytes);
    if space.free_bytes < needed_bytes {
        return Err(format!(
            "{name} keeps its old data, so it needs {} MiB of free space",
            needed_bytes.div_ceil(1 << 20)
        ));
    }

    let sources = sources(state, nodes, node, from)?;
    let primary = state.primary().map_or(node, |entry| entry.node);
    let mut successor = None;
    if primary == node {
        let eligible = sources.iter().copied().filter(|source| state.members[source].is_eligible());
        let best = eligible
            .max_by_key(|source| (state.members[source].tags.failover_priority, state.is_on_primary_site(*source)));
        successor = Some(best.ok_or_else(|| {
            format!(
                "{name} is the primary, and no source can take over; first run: {}",
                command_for(state.system_id, "switchover")
            )
        })?);
    }

    let works = |other: &NodeId| *other != node && has_current_data(state, nodes, *other);
    if !StandbysNeeded::of(state, successor.unwrap_or(primary)).is_met(works) {
        return Err(format!("commits would wait for {name}; start another standby, or {}", state.how_to_go_on_alone()));
    }
    Ok(Plan { sources, successor })
}

fn sources(
    state: &ClusterState,
    nodes: &Assessment,
    node: NodeId,
    from: Option<NodeId>,
) -> Result<BTreeSet<NodeId>, String> {
    let mut sources = match (from, Verdict::of(state)) {
        (Some(from), _) => BTreeSet::from([from]),
        (None, Some(verdict)) if verdict.majority.is_empty() => {
            return Err(format!("{}; name the member with the right data in --from", verdict.problem(state)));
        }
        (None, Some(verdict)) => verdict.majority,
        (None, None) => state.members.keys().copied().collect(),
    };

    sources.retain(|source| *source != node && has_current_data(state, nodes, *source));
    if sources.is_empty() {
        return Err("there is no source: it must be another healthy member with data and without a delay; see understudy status".to_owned());
    }
    Ok(sources)
}

fn has_current_data(state: &ClusterState, nodes: &Assessment, node: NodeId) -> bool {
    let has_data = state.members.get(&node).is_some_and(|member| member.kind.has_data());
    has_data && !state.is_delayed(node) && state.leaving != Some(node) && nodes.of(node).is_some_and(Health::takes_wal)
}

/// Ends the order of `node`, which has its new data. It now differs from the members that its sources differ from.
pub(crate) fn finish(state: &mut ClusterState, node: NodeId) {
    let Some(order) = state.reseed.take_if(|order| order.node == node) else { return };
    let Some(last) = &mut state.verification else { return };

    last.compared.remove(&node);
    last.missed.insert(node);
    for other in state.members.keys().filter(|other| **other != node) {
        if order.sources.iter().all(|source| last.differing.contains(&pair(*source, *other))) {
            last.differing.insert(pair(node, *other));
        } else {
            last.differing.remove(&pair(node, *other));
        }
    }
}

/// Ends an order whose member was promoted or removed, or whose sources were all removed.
pub(crate) fn end_if_impossible(state: &mut ClusterState) {
    let Some(order) = &state.reseed else { return };
    let is_member = |node: &NodeId| state.members.contains_key(node);
    let is_primary = state.primary().is_some_and(|entry| entry.node == order.node);
    if is_primary || !is_member(&order.node) || !order.sources.iter().any(is_member) {
        state.reseed = None;
    }
}

#[cfg(test)]
mod tests {
    use understudy_types::SyncMode;

    use super::*;
    use crate::failover::election::fixture::{Scenario, id, ids};
    use crate::members::verification::Verification;
    use crate::state::MemberKind;

    /// n1 is the primary.
    fn cluster(nodes: u64, pairs: &[(u64, u64)]) -> Scenario {
        let mut cluster = (1..=nodes).fold(Scenario::new(nodes), |cluster, number| cluster.sealed(number, 500));
        let differing = pairs.iter().map(|(one, other)| pair(id(*one), id(*other))).collect();
        cluster.state.verification = Some(Verification { differing, ..Verification::default() });
        cluster
    }

    fn ordered(mut cluster: Scenario, node: u64, source: u64) -> Scenario {
        cluster.state.reseed = Some(Reseed { ordered_at: Generation::new(1), node: id(node), sources: ids(&[source]) });
        cluster
    }

    fn planned(cluster: &Scenario, node: u64, from: Option<u64>) -> Result<Plan, String> {
        plan(&cluster.state, &cluster.assessment(), id(node), from.map(id), 1 << 20)
    }

    #[test]
    fn the_data_comes_from_the_majority_unless_a_source_is_named() {
        let cluster = cluster(4, &[(1, 3), (2, 3)]);
        assert_eq!(planned(&cluster, 3, None), Ok(Plan { sources: ids(&[1, 2]), successor: None }));
        assert_eq!(planned(&cluster, 1, Some(3)), Ok(Plan { sources: ids(&[3]), successor: Some(id(3)) }));
    }

    #[test]
    fn a_seed_that_could_do_harm_is_refused() {
        let two = || cluster(2, &[]);
        for (cluster, node, expected) in [
            (cluster(1, &[]), 1, "no source"),
            (two().report(1, |n1| n1.health.damaged = true), 2, "no source"),
            (two().member(2, |n2| n2.tags.apply_delay_ms = 1), 1, "no source"),
            (two().member(2, |n2| n2.kind = MemberKind::Witness), 2, "witness"),
            (two().member(2, |n2| n2.tags.failover_priority = 0), 1, "take over"),
            (two().report(2, |n2| n2.health.space.free_bytes = 1), 2, "free space"),
            (two().mode(SyncMode::Required), 2, "commits would wait"),
            (cluster(2, &[(1, 2)]), 2, "--from"),
            (ordered(cluster(3, &[]), 3, 1), 2, "--cancel"),
        ] {
            let why = planned(&cluster, node, None).expect_err(expected);
            assert!(why.contains(expected), "{why}");
        }
        assert!(planned(&cluster(3, &[]).mode(SyncMode::Required), 1, None).is_ok());
    }

    #[test]
    fn a_seeded_member_has_the_differences_of_its_source() {
        let suspects_after = |node, source| {
            let mut state = ordered(cluster(3, &[(1, 3), (2, 3)]), node, source).state;
            finish(&mut state, id(node));
            Verdict::of(&state).map(|verdict| verdict.suspects)
        };
        assert_eq!(suspects_after(3, 2), None);
        assert_eq!(suspects_after(2, 3), Some(ids(&[1])));
    }

    #[test]
    fn an_order_needs_a_standby_and_a_source() {
        for (node, source, stays) in [(2, 3, true), (1, 3, false), (9, 3, false), (2, 9, false)] {
            let mut state = ordered(cluster(3, &[]), node, source).state;
            end_if_impossible(&mut state);
            assert_eq!(state.reseed.is_some(), stays, "{node} from {source}");
        }
    }
}
