//! Whether this node reaches a majority of the voters, without which the cluster state cannot change.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use understudy_api::error::RpcError;
use understudy_member::view::NodeView;
use understudy_types::{NodeId, WatchExt};

/// A node that has just started hears the others within this time, or within one exchange if that is longer.
const MAJORITY_WAIT: Duration = Duration::from_secs(2);

/// What is left to do if the missing voters never come back.
pub const LOST_FOR_GOOD: &str = "if they are lost permanently, a survivor can become a new cluster: a running spare with promote --replace, or a stopped \
     member with understudy recover --replace";

/// Which voters are missing if too few are left for a majority. `None` on a node that does not take part, because it may know
/// only the members of the past.
pub fn missing_majority(view: &NodeView) -> Option<String> {
    let mut running = view.cluster.count_voters(|voter| view.health.runs(voter));
    if let Some(node) = voter_of_raft_only(view).filter(|_| running.is_majority()) {
        if view.health.runs(node) {
            running.found += 1;
        } else {
            running.missing.push(node);
        }
    }
    if running.is_majority() || running.all() == 0 || view.waiting_for.is_some() {
        return None;
    }

    let name =
        |id: &_| view.cluster.name_of(*id) + if view.waiting.contains_key(id) { " (runs, but waits)" } else { "" };
    let missing = Vec::from_iter(running.missing.iter().map(name)).join(", ");
    if running.all() == 1 {
        return Some(format!("the only voter cannot be reached: bring back {missing}"));
    }

    let left = running.found;
    let needed = running.needed();
    Some(format!(
        "{left} of {} voters can be reached, and {needed} are needed: bring back {} of {missing}",
        running.all(),
        needed - left
    ))
}

/// The joining or leaving member, while Raft counts its vote and the cluster state does not. Raft's majority may be the larger one.
pub fn voter_of_raft_only(view: &NodeView) -> Option<NodeId> {
    let moving = view.cluster.joining.or(view.cluster.leaving)?;
    (view.leadership.voters.contains(&moving) && !view.cluster.present_voters().contains(&moving)).then_some(moving)
}

/// Fails if this node is cut off from the majority. A change that it began could then take effect at any later time.
pub async fn require_majority(mut views: watch::Receiver<Arc<NodeView>>, what: &str) -> Result<(), RpcError> {
    let limit = MAJORITY_WAIT.max(super::exchange_max(&views.get()));
    let is_back = timeout(limit, views.wait_for(|view| missing_majority(view).is_none())).await.is_ok();
    let missing = missing_majority(&views.get()).filter(|_| !is_back);
    missing.map_or(Ok(()), |why| Err(RpcError::not_ready(what, &why)))
}

#[cfg(test)]
mod tests {
    use understudy_rules::health::assess::assess;
    use understudy_rules::health::observation::{NodeObservation, Observations};
    use understudy_rules::state::{ClusterState, Member, MemberKind, Tags};

    use super::*;

    #[test]
    fn only_a_node_that_takes_part_knows_that_the_majority_is_missing() {
        let member = |name: &str| Member {
            name: name.parse().expect("a name"),
            address: String::new(),
            voter: true,
            kind: MemberKind::Regular,
            tags: Tags { failover_priority: 1, ..Tags::default() },
        };
        let members = [(1, "a"), (2, "b"), (3, "c")].map(|(id, name)| (NodeId::new(id), member(name)));
        let running = |view: &NodeView, count: u64| {
            let nodes = (1..=count).map(|id| (NodeId::new(id), NodeObservation::own(Arc::default(), 0))).collect();
            Arc::new(assess(&view.cluster, &Observations { me: view.me, phase_since_ms: 0, nodes }, 0))
        };
        let mut view = NodeView::starting(NodeId::new(1));
        view.cluster = Arc::new(ClusterState { members: members.into(), ..ClusterState::default() });
        view.health = running(&view, 1);
        assert_eq!(missing_majority(&view), None, "it may have been removed");
        view.waiting_for = None;
        let missing = missing_majority(&view).expect("two of three are missing");
        assert_eq!(missing, "1 of 3 voters can be reached, and 2 are needed: bring back 1 of b, c");
        view.health = running(&view, 2);
        assert_eq!(missing_majority(&view), None);

        // b is getting its vote.
        let b = NodeId::new(2);
        let members = [(NodeId::new(1), member("a")), (b, Member { voter: false, ..member("b") })];
        view.cluster = Arc::new(ClusterState { members: members.into(), joining: Some(b), ..ClusterState::default() });
        view.health = running(&view, 0);
        assert_eq!(missing_majority(&view).unwrap(), "the only voter cannot be reached: bring back a");
        view.health = running(&view, 1);
        assert_eq!(missing_majority(&view), None);
        view.leadership.voters = [view.me, b].into();
        assert_eq!(
            missing_majority(&view).unwrap(),
            "1 of 2 voters can be reached, and 2 are needed: bring back 1 of b"
        );
    }
}
