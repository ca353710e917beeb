//! How many nodes may fail now, whichever they are, and whether certain nodes are enough for writes.

use std::collections::BTreeSet;

use understudy_types::{NodeId, SyncMode, TimelineId};

use crate::failover::election::after_failure;
use crate::health::assess::{Assessment, Health};
use crate::state::{ClusterState, majority};
use crate::sync::StandbysNeeded;
use crate::sync::async_lag::{LagLimit, surviving_rule};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tolerance {
    /// If at most so many nodes fail at the same time, writes go on, after a failover if necessary.
    pub for_writes: usize,
    /// If at most so many nodes are lost with their disks, no acknowledged commit is lost.
    pub for_data: usize,
}

/// A node counts only for what its handicaps allow, and no failure is tolerated unless a rehearsed election would find a sound
/// successor of the primary.
///
/// The next primary must have every acknowledged commit. A commit is on the primary and on `acks` standbys, so that at most
/// `acks` nodes may fail.
pub fn tolerance(state: &ClusterState, nodes: &Assessment) -> Tolerance {
    let acks = usize::try_from(state.sync.acks).unwrap_or(usize::MAX);
    let primary = state.primary().map(|primary| primary.node);
    let is = |node: NodeId, test: fn(&Health) -> bool| nodes.of(node).is_some_and(test);
    let voting = state.count_voters(|voter| is(voter, Health::votes));
    let votes = voting.found.saturating_sub(voting.needed());
    let others = || state.members.iter().filter(|(node, _)| Some(**node) != primary);
    let sound = || others().filter(|(node, member)| member.is_eligible() && is(**node, Health::is_sound));
    let has_successor = after_failure(state, nodes).is_ok_and(|next| is(next.winner, Health::is_sound));
    let candidates = if has_successor { sound().count() } else { 0 };
    let standbys = others().filter(|(node, member)| member.may_be_sync_standby() || state.is_sync_spare(**node));
    let standbys = standbys.filter(|(node, _)| is(**node, Health::takes_wal));
    let primaries = || sound().map(|(node, _)| *node).chain(primary);
    let works = |node: &NodeId| nodes.receives_wal(*node);
    let needs = |next| [StandbysNeeded::of(state, next).count(works), standbys_for_lag(state, next, works)];
    let to_spare = primaries().flat_map(needs).flatten().map(|(able, needed)| able.saturating_sub(needed));
    let to_spare = to_spare.min().unwrap_or(usize::MAX);
    let with_data = if state.sync.mode == SyncMode::Async { candidates } else { acks };
    let for_writes = votes.min(candidates).min(to_spare).min(with_data);

    // A majority that this node does not hear may have changed the sync list.
    let is_list_current = state.has_majority(|voter| nodes.runs(voter));
    let for_data = if is_list_current { acks.min(standbys.count()) } else { 0 };
    Tolerance { for_writes, for_data }
}

/// Whether no commit can have been acknowledged without `node`, which has stopped with `state` and its seal of `sealed`.
///
/// The state may be stale. A standby may have left the sync list since, and a majority of other members may have replaced a primary.
pub fn is_last_writer(state: &ClusterState, node: NodeId, sealed: TimelineId) -> bool {
    let members = state.present_and_future_voters().count();
    let is_primary = state.primary().is_some_and(|primary| primary.node == node);
    let needs_its_seal = majority(members) == members;
    is_primary && (members == 1 || (needs_its_seal && sealed <= state.timeline()))
}

/// How many standbys of `primary` count for `max_async_lag` and work, and how many the limit needs; `None` if it needs none.
pub(crate) fn standbys_for_lag(
    state: &ClusterState,
    primary: NodeId,
    works: impl Fn(&NodeId) -> bool,
) -> Option<(usize, usize)> {
    LagLimit::in_force(state)?;
    let rule = surviving_rule(state, primary);
    let needed = usize::try_from(rule.acks).unwrap_or(usize::MAX);
    (needed > 0).then(|| (rule.members.into_iter().filter(works).count(), needed))
}

/// Why some nodes are not enough for writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    #[error("only {running} of {all} voters would run, and writes need {}", majority(*.all))]
    Voters { running: usize, all: usize },
    #[error("no node could be the primary")]
    Primary,
    #[error("commits would wait for sync standbys (needed: {needed}, running: {running})")]
    Standbys { running: usize, needed: usize },
    #[error("commits would wait for standbys, because max_async_lag is set (needed: {needed}, running: {running})")]
    AsyncLag { running: usize, needed: usize },
}

/// What writes lack if only the nodes of `left` run. If the primary is not among them, it has handed its role over.
pub fn shortage(state: &ClusterState, nodes: &Assessment, left: &BTreeSet<NodeId>) -> Option<Shortage> {
    let running = state.count_voters(|voter| left.contains(&voter) && nodes.of(voter).is_some_and(Health::votes));
    if !running.is_majority() {
        return Some(Shortage::Voters { running: running.found, all: running.all() });
    }
    let works = |node: &NodeId| left.contains(node) && nodes.receives_wal(*node);
    let candidates = state.members.iter().filter(|(node, member)| member.is_eligible() && works(node));
    let primaries: Vec<NodeId> = match state.primary().filter(|primary| works(&primary.node)) {
        Some(primary) => vec![primary.node],
        // The election does not consider the sync rule, so every candidate needs enough standbys.
        None => candidates.map(|(node, _)| *node).collect(),
    };
    if primaries.is_empty() {
        return Some(Shortage::Primary);
    }
    let for_commits = primaries.iter().filter_map(|primary| StandbysNeeded::of(state, *primary).count(works));
    if let Some((running, needed)) = for_commits.filter(|(running, needed)| running < needed).min() {
        return Some(Shortage::Standbys { running, needed });
    }
    let mut for_lag = primaries.into_iter().filter_map(|primary| standbys_for_lag(state, primary, works));
    for_lag.find(|(running, needed)| running < needed).map(|(running, needed)| Shortage::AsyncLag { running, needed })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::election::fixture::Scenario;
    use crate::state::MemberKind;

    fn of(nodes: u64, acks: u32, running: &[u64], change: impl FnOnce(&mut ClusterState)) -> (usize, usize) {
        let others: Vec<u64> = (2..=nodes).collect();
        let mut cluster = running.iter().fold(Scenario::new(nodes), |cluster, node| cluster.sealed(*node, 100));
        cluster = cluster.list(&others, acks);
        change(&mut cluster.state);
        let Tolerance { for_writes, for_data } = tolerance(&cluster.state, &cluster.assessment());
        (for_writes, for_data)
    }

    #[test]
    fn a_majority_and_a_node_with_every_commit_must_remain() {
        assert_eq!(of(3, 1, &[1, 2, 3], |_| {}), (1, 1));
        assert_eq!(of(3, 1, &[1, 2], |_| {}), (0, 1), "the majority needs both");
        assert_eq!(of(3, 1, &[3], |_| {}), (0, 0), "the others may have gone on without n3");
        assert_eq!(of(5, 1, &[1, 2, 3, 4, 5], |_| {}), (1, 1), "a commit may be on two nodes only");
        assert_eq!(of(5, 2, &[1, 2, 3, 4, 5], |_| {}), (2, 2));
        assert_eq!(of(1, 0, &[1], |_| {}), (0, 0));
    }

    #[test]
    fn a_stopped_node_has_every_commit_only_if_the_others_could_not_go_on() {
        let is_last = |members, node, sealed| {
            is_last_writer(&Scenario::new(members).list(&[2], 1).state, NodeId::new(node), TimelineId::new(sealed))
        };
        assert!(is_last(1, 1, 2));
        assert!(is_last(2, 1, 1));
        assert!(!is_last(2, 1, 2), "n2 may have won the election");
        assert!(!is_last(3, 1, 1), "n2 and n3 are a majority");
        assert!(!is_last(3, 2, 1), "n2 may have left the sync list");
    }

    #[test]
    fn witnesses_vote_but_hold_no_data() {
        let with_witness = |state: &mut ClusterState| {
            state.members.get_mut(&crate::failover::election::fixture::id(3)).expect("a member").kind =
                MemberKind::Witness;
            state.sync.members.remove(&crate::failover::election::fixture::id(3));
        };
        assert_eq!(of(3, 1, &[1, 2, 3], with_witness), (1, 1));
        let required = |state: &mut ClusterState| {
            with_witness(state);
            state.settings.sync_mode = SyncMode::Required;
        };
        assert_eq!(of(3, 1, &[1, 2, 3], required), (0, 1), "commits would wait for the lost standby");
    }

    #[test]
    fn a_lag_limit_needs_its_standbys() {
        let check = |has_witness: bool, limit: &str| {
            let cluster = Scenario::new(3).member(3, |member| member.kind = MemberKind::from_flags(has_witness, false));
            let mut cluster =
                (1..=3).fold(cluster, |cluster, node| cluster.sealed(node, 100)).list(&[], 0).mode(SyncMode::Async);
            cluster.state.settings.max_async_lag = limit.to_owned();
            let (state, nodes) = (&cluster.state, cluster.assessment());
            let with = |left: [u64; 2]| shortage(state, &nodes, &left.map(NodeId::new).into());
            (tolerance(state, &nodes).for_writes, [[1, 2], [1, 3], [2, 3]].map(with))
        };
        assert_eq!(check(true, "0"), (1, [None; 3]));
        assert_eq!(check(false, "1MB"), (1, [None; 3]));
        let no_standby = Some(Shortage::AsyncLag { running: 0, needed: 1 });
        assert_eq!(check(true, "1MB"), (0, [None, no_standby, no_standby]));
    }

    #[test]
    fn a_site_with_one_node_may_not_fail_if_commits_wait_for_another_site() {
        let sites = |state: &mut ClusterState| {
            state.settings.sync_mode = SyncMode::Required;
            state.settings.synchronous_standby_names = "ANY 1 (@other_site)".to_owned();
            for (node, member) in &mut state.members {
                member.tags.site = if node.get() == 3 { "east" } else { "west" }.to_owned();
            }
        };
        assert_eq!(of(3, 1, &[1, 2, 3], sites), (0, 1));
        let two_each = |state: &mut ClusterState| {
            sites(state);
            state.members.get_mut(&crate::failover::election::fixture::id(4)).expect("a member").tags.site =
                "east".to_owned();
        };
        assert_eq!(of(4, 1, &[1, 2, 3, 4], two_each), (1, 1));
    }

    #[test]
    fn writes_need_a_majority_a_primary_and_the_required_standbys() {
        let with = |cluster: &Scenario, running: &[u64]| {
            let cluster = running.iter().fold(cluster.clone(), |cluster, node| cluster.sealed(*node, 100));
            shortage(&cluster.state, &cluster.assessment(), &cluster.reports.keys().copied().collect())
        };
        let cluster = Scenario::new(3).member(3, |member| member.kind = MemberKind::Witness);
        assert_eq!([with(&cluster, &[1, 3]), with(&cluster, &[2, 3])], [None; 2]);
        assert_eq!(with(&cluster, &[1]), Some(Shortage::Voters { running: 1, all: 3 }));
        let seeding =
            cluster.clone().sealed(2, 100).report(2, |report| report.health.stays_out = Some("seed".to_owned()));
        assert_eq!(with(&seeding, &[3]), Some(Shortage::Primary));
        let required = cluster.mode(SyncMode::Required);
        assert_eq!(with(&required, &[1, 2]), None);
        let no_standby = Some(Shortage::Standbys { running: 0, needed: 1 });
        assert_eq!([with(&required, &[1, 3]), with(&required, &[2, 3])], [no_standby; 2]);
    }
}
