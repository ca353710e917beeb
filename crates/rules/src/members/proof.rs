//! When the cluster does not need the data of a node, so that the node may give it up (INV-PROOF).

use std::collections::BTreeSet;

use understudy_types::{NodeId, SyncMode};

use super::seeding::has_healthy_source;
use crate::failover::election::members_needed;
use crate::health::assess::Assessment;
use crate::state::ClusterState;

/// Whether another node is an undamaged, confirmed primary, and the observing node could get a copy of the data now. Such a
/// primary has every acknowledged commit, even if new commits wait.
pub fn has_healthy_primary(state: &ClusterState, nodes: &Assessment) -> bool {
    let timeline = state.timeline();
    let other = state.primary().filter(|primary| primary.node != nodes.me);
    let Some(primary) = other.and_then(|primary| nodes.running(primary.node)) else { return false };

    // A seal tells of an election before Raft does.
    let is_replaced = state.election.is_some()
        || nodes.all_running().any(|(_, health)| health.report.seal.is_some_and(|seal| seal.timeline > timeline));

    !is_replaced
        && primary.report.has_opened(timeline)
        && primary.report.confirmed
        && primary.gravest(|effects| effects.no_wal).is_none()
        && state.members.contains_key(&nodes.me)
        && has_healthy_source(state, nodes, nodes.me)
}

/// Whether an election needs no WAL but that of `nodes`.
pub fn have_all_commits(state: &ClusterState, nodes: &BTreeSet<NodeId>) -> bool {
    if state.primary().is_some_and(|primary| nodes.contains(&primary.node)) {
        return true;
    }
    // The commits of a synchronous spare are of no use without a node that can be promoted.
    let has_voter = nodes.iter().any(|node| state.members.get(node).is_some_and(|member| member.kind.is_relied_on()));
    if !has_voter || state.primary().is_none() || state.sync.mode == SyncMode::Async {
        return has_voter;
    }
    members_needed(&state.sync).is_some_and(|needed| state.sync.members.intersection(nodes).count() >= needed)
}

#[cfg(test)]
mod tests {
    use understudy_types::TimelineId;

    use super::*;
    use crate::failover::election::fixture::{Scenario, id, ids};
    use crate::health::observation::{NodeReport, NodeRole, Seal};
    use crate::state::MemberKind;

    /// n1 is the primary, and n2 observes.
    fn pair() -> Scenario {
        let mut cluster = Scenario::new(2).sealed(1, 500).sealed(2, 0).leader(2);
        cluster.state.election = None;
        cluster.report(2, |n2| n2.seal = None).report(1, |n1| {
            n1.seal = None;
            n1.role = NodeRole::Primary;
            n1.timeline = TimelineId::FIRST;
            n1.confirmed = true;
        })
    }

    fn proves(cluster: &Scenario) -> bool {
        has_healthy_primary(&cluster.state, &cluster.assessment())
    }

    #[test]
    fn only_a_healthy_primary_on_another_node_is_a_proof() {
        // INV-PROOF
        assert!(proves(&pair()));
        assert!(proves(&pair().report(1, |n1| n1.health.without_standbys = Some(TimelineId::FIRST))));
        assert!(!proves(&pair().leader(1)));

        let faults: [fn(&mut NodeReport); 5] = [
            |n1| n1.role = NodeRole::Standby,
            |n1| n1.confirmed = false,
            |n1| n1.health.damaged = true,
            |n1| n1.health.directory_gone = true,
            |n1| n1.health.unreadable = Some("a bad block".to_owned()),
        ];
        for (number, fault) in faults.into_iter().enumerate() {
            assert!(!proves(&pair().report(1, fault)), "fault {number}");
        }

        let later = Some(Seal { timeline: TimelineId::new(2), complete: false });
        assert!(!proves(&pair().report(2, |n2| n2.seal = later)));

        let mut alone = pair();
        alone.reports.remove(&id(1));
        assert!(!proves(&alone));
    }

    #[test]
    fn the_primary_or_enough_of_its_sync_list_have_all_commits() {
        let listed = |members: &[u64], acks| Scenario::new(3).list(members, acks);
        let cases: [(Scenario, &[u64], bool); 8] = [
            (listed(&[2, 3], 1), &[1], true),
            (listed(&[2, 3], 1), &[2, 3], true),
            (listed(&[2, 3], 1), &[2], false),
            (listed(&[2, 3], 2), &[2], true),
            (listed(&[], 0), &[2, 3], false),
            (listed(&[2, 3], 0), &[2, 3], false),
            (listed(&[], 0).mode(SyncMode::Async), &[2], true),
            (listed(&[], 0).mode(SyncMode::Async).member(2, |n2| n2.kind = MemberKind::Witness), &[2], false),
        ];
        for (cluster, nodes, expected) in cases {
            assert_eq!(
                have_all_commits(&cluster.state, &ids(nodes)),
                expected,
                "{nodes:?} of {:?}",
                cluster.state.sync
            );
        }
    }
}
