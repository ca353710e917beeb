//! Why a requested move of the primary did not happen.
//!
//! Only the Raft leader that decides an election knows the cause: a moment later, the requested node may look healthy. It sends
//! the cause with its heartbeats to the node that answers the operator.

use understudy_types::{NodeId, TimelineId};

use crate::failover::election::{NotWinner, Ranking};
use crate::health::assess::Assessment;
use crate::health::observation::PassedOver;
use crate::state::ClusterState;

/// `None` if the open election has no requested node, or if that node wins.
pub(super) fn passed_over(state: &ClusterState, nodes: &Assessment, ranking: &Ranking) -> Option<PassedOver> {
    let election = state.election.as_ref()?;
    let (node, why) = ranking.rejected.iter().find(|(node, _)| Some(*node) == election.preferred)?;
    let why = if !nodes.of(*node).is_some_and(|health| health.is_responsive) {
        "it stopped responding to the Raft leader during the election".to_owned()
    } else if *why == NotWinner::NotSealed {
        format!(
            "it runs, but did not seal within primary_timeout ({} ms); check its disk and its network, or raise primary_timeout",
            state.settings.primary_timeout_ms
        )
    } else {
        why.to_string()
    };
    Some(PassedOver { timeline: election.timeline, node: *node, why })
}

/// Why `wanted` is not the primary, although it was asked for on timeline `from`. `None` if it is the primary.
pub fn why_missed(state: &ClusterState, nodes: &Assessment, from: TimelineId, wanted: NodeId) -> Option<String> {
    let last = state.primary().filter(|last| last.node != wanted)?;
    let name = state.name_of(wanted);
    if state.history.iter().any(|entry| entry.switch.timeline > from && entry.node == wanted) {
        return Some(format!("{name} was promoted, but another election followed: {}", last.reason));
    }

    let mut reported = state.members.keys().filter_map(|node| nodes.of(*node)?.report.passed_over.as_ref());
    Some(match reported.find(|passed| passed.timeline > from && passed.node == wanted) {
        Some(passed) => format!("{name} was not promoted: {}", passed.why),
        // Another election came first.
        None => format!("{name} was not promoted: the election ({}) chose {}", last.reason, state.name_of(last.node)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::election::fixture::{Scenario, entry, id};

    fn why(winners: &[u64], reported_for: u32) -> Option<String> {
        let passed = PassedOver { timeline: TimelineId::new(reported_for), node: id(2), why: "a cause".to_owned() };
        let mut cluster = Scenario::new(3).sealed(3, 500).report(3, |n3| n3.passed_over = Some(passed));
        cluster.state.history.extend((2..).zip(winners).map(|(timeline, node)| entry(timeline, *node, 500)));
        why_missed(&cluster.state, &cluster.assessment(), TimelineId::FIRST, id(2))
    }

    #[test]
    fn only_a_cause_from_after_the_request_is_told() {
        assert_eq!(why(&[2], 2), None);
        assert_eq!(why(&[1], 2).unwrap(), "n2 was not promoted: a cause");
        assert_eq!(why(&[1], 1).unwrap(), "n2 was not promoted: the election (a test) chose n1");
        assert_eq!(why(&[2, 3], 1).unwrap(), "n2 was promoted, but another election followed: a test");
    }
}
