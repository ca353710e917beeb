//! An election that has lasted `primary_timeout` no longer waits for a fetch that it can do without. On a thin link, a fetch
//! may take minutes, in which the cluster has no primary.

use understudy_types::{Lsn, NodeId};

use super::{
    BlockedElection, Criterion, Decision, NotWinner, Reports, decide_without, decide_without_unreachable, may_promote,
    primary_padding, promote_without_fetch,
};
use crate::health::assess::Assessment;
use crate::state::{ClusterState, Member};

/// Like [`decide_without_unreachable`], but avoids a fetch in one of two ways, if it can:
///
/// 1. An equally healthy candidate that has all WAL wins. That loses nothing.
/// 2. The WAL to fetch is given up, if the other nodes qualify without it. It then has no commit that was acknowledged at
///    `remote_write` or above.
pub fn decide_late(
    state: &ClusterState,
    reports: &Reports<'_>,
    primary_end: Option<Lsn>,
    nodes: &Assessment,
) -> Result<Decision, BlockedElection> {
    let decision = decide_without_unreachable(state, reports, primary_end, nodes)?;
    let Decision::Fetch { order, ranking } = &decision else { return Ok(decision) };

    // The criteria from the priority on are preferences. Those before it concern health, or an operator's request.
    let is_equally_fit = |node: NodeId| {
        let is_preference = |why: &NotWinner| matches!(why, NotWinner::Outranked { by } if *by >= Criterion::Priority);
        let is_last_resort = state.leaving == Some(node) || !state.members.get(&node).is_some_and(Member::is_eligible);
        !is_last_resort && ranking.rejected.iter().any(|(rejected, why)| *rejected == node && is_preference(why))
    };
    if let Some(Decision::Promote(promotion)) = promote_without_fetch(state, reports, primary_end, nodes)
        && promotion.switch_lsn == order.until
        && is_equally_fit(promotion.node)
    {
        return Ok(Decision::Promote(promotion));
    }

    let Ok(qualified) = may_promote(state, reports, primary_end, &primary_padding(state, nodes)) else {
        return Ok(decision);
    };
    let is_source = |node: NodeId| qualified.positions.get(&node).is_some_and(|position| *position >= order.until);

    // Where ordinary commits wait for no standby, this WAL has acknowledged ones. A primary that is stopped in order waits
    // until it has handed all of its WAL over.
    if state.may_lose_commits() || reports.iter().any(|(node, report)| is_source(*node) && report.is_stopping) {
        return Ok(decision);
    }

    let decide = |state: &_, reports: &Reports<'_>| decide_late(state, reports, primary_end, nodes);
    Ok(decide_without(is_source, state, reports, decide).unwrap_or(decision))
}

#[cfg(test)]
mod tests {
    use understudy_types::DurabilityLevel;

    use understudy_types::SyncMode;

    use super::*;
    use crate::access::{Access, User};
    use crate::failover::election::fixture::{Scenario, id};

    fn late(cluster: &Scenario) -> String {
        match decide_late(&cluster.state, &cluster.reports(), None, &cluster.assessment()).unwrap() {
            Decision::Promote(promotion) => format!("n{} at {}", promotion.node.get(), promotion.switch_lsn.get()),
            Decision::Fetch { order, .. } => format!("n{} fetches up to {}", order.winner.get(), order.until.get()),
        }
    }

    /// An operator has asked for n2, and only the old primary has the WAL from 400 to 500.
    fn failover() -> Scenario {
        let mut cluster = Scenario::new(3).sealed(1, 500).sealed(2, 400).sealed(3, 400);
        cluster.state.election.as_mut().unwrap().preferred = Some(id(2));
        cluster
    }

    #[test]
    fn an_equally_healthy_candidate_with_all_wal_wins() {
        let cluster = Scenario::new(3).sealed(2, 400).sealed(3, 500);
        assert_eq!(cluster.decide(), "n2 fetches from n3 up to 500");
        assert_eq!(late(&cluster), "n3 at 500");
        assert_eq!(late(&cluster.clone().mode(SyncMode::Async)), "n3 at 500");

        let mut leaving = cluster.clone();
        leaving.state.leaving = Some(id(3));
        assert_eq!(late(&leaving), "n2 fetches up to 500");

        let unhealthy = cluster.report(3, |n3| n3.health.space.refuses_writes = true);
        assert_eq!(late(&unhealthy), "n2 fetches up to 500");
    }

    #[test]
    fn wal_that_the_others_qualify_without_is_given_up() {
        assert_eq!(failover().decide(), "n2 fetches from n1 up to 500");
        assert_eq!(late(&failover()), "n2 at 400");
        assert_eq!(late(&failover().sealed(3, 450)), "n2 fetches up to 450");
    }

    #[test]
    fn wal_that_may_have_acknowledged_commits_is_fetched_however_long_that_takes() {
        let mut local = failover();
        local.state.settings.default_durability = DurabilityLevel::Local;
        let stopping = failover().report(1, |n1| n1.is_stopping = true);

        let mut local_user = failover();
        let user = User { default_durability: Some(DurabilityLevel::Local), ..User::default() };
        let users = [("shop".parse().unwrap(), user)].into();
        local_user.state.access = Access { enabled: true, users, ..Access::default() }.into();

        for cluster in [failover().list(&[], 0), failover().mode(SyncMode::Async), local, local_user, stopping] {
            assert_eq!(late(&cluster), "n2 fetches up to 500", "{:?}", cluster.state.sync);
        }
    }
}
