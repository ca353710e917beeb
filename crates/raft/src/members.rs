//! Changes of Raft's membership: voters, and learners, which only receive the log.
//!
//! The agent on the leader decides on a change with [`understudy_rules::members::membership`] and makes it here. After a lost
//! call or a timeout, the agent decides again from the membership of that moment.
//!
//! Voters always change through a joint membership, which the library would skip for a single voter. [`crate::recall`] needs it
//! (INV-NO-REVERT): while a change is not committed, the old voters may still decide, so its entry must name them too.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::NodeNotFound;
use openraft::{BasicNode, ChangeMembers, EntryPayload, Precondition};
use tokio::time::timeout;
use understudy_rules::members::membership::RaftMembers;
use understudy_types::NodeId;

use crate::control::Control;
use crate::error::ControlError;
use crate::timing;
use crate::wire::{Membership, Metrics};

/// A learner that lacks at most this many entries counts as caught up, because it receives them before a change is
/// committed.
const CAUGHT_UP_ENTRIES: u64 = 16;

impl Control {
    /// Voters and learners, as this node knows them. Only the leader knows which learners have caught up.
    pub fn members(&self) -> RaftMembers {
        members_of(&self.core.raft.metrics().borrow_watched())
    }

    /// Starts to send the log to `node`. Works only on the leader, and returns when the change is committed. After an
    /// error the change may still happen: check [`Control::members`] and call again.
    pub async fn add_learner(&self, node: NodeId, address: String) -> Result<(), ControlError> {
        self.change("add a learner", self.core.raft.add_learner(node.get(), BasicNode::new(address), false)).await
    }

    /// Makes `voters` the voters of Raft. A present voter that is not among them leaves. Otherwise like
    /// [`Control::add_learner`].
    pub async fn set_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), ControlError> {
        let voters: BTreeSet<u64> = voters.into_iter().map(NodeId::get).collect();
        self.change("change the voters", self.step_to(&voters)).await
    }

    async fn step_to(&self, voters: &BTreeSet<u64>) -> Result<(), Box<dyn Error + Send + Sync>> {
        let stored = self.core.raft.metrics().borrow_watched().membership_config.clone();
        let (mut membership, mut log_id) = (stored.membership().clone(), *stored.log_id());
        loop {
            membership = next_membership(&membership, voters)?;
            let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: log_id };
            let written =
                self.core.raft.append_membership(membership.clone(), EntryPayload::Blank, [unchanged]).await?;
            if membership.get_joint_config().len() == 1 {
                return Ok(());
            }
            log_id = Some(written.log_id);
        }
    }

    /// Stops sending the log to `nodes`, which must not be voters. Otherwise like [`Control::add_learner`].
    pub async fn forget(&self, nodes: BTreeSet<NodeId>) -> Result<(), ControlError> {
        let gone = ChangeMembers::RemoveNodes(nodes.into_iter().map(NodeId::get).collect());
        self.change("remove learners", self.core.raft.change_membership(gone, true)).await
    }

    async fn change<T, E: std::fmt::Display>(
        &self,
        action: &'static str,
        change: impl Future<Output = Result<T, E>>,
    ) -> Result<(), ControlError> {
        let after = timing::PROPOSE_TIMEOUT;
        let changing = async {
            let _no_handover = self.core.handover_lock.read().await;
            change.await
        };
        let changed = timeout(after, changing).await.map_err(|_| ControlError::TimedOut { action, after })?;
        changed.map(drop).map_err(|error| ControlError::Membership { why: error.to_string() })
    }
}

/// The next step toward `voters`. Learners stay, and a voter that is in no set any more leaves.
fn next_membership(present: &Membership, voters: &BTreeSet<u64>) -> Result<Membership, NodeNotFound<u64>> {
    let before = present.get_joint_config();
    let old = before.last().filter(|_| !before.contains(voters));
    let after: Vec<BTreeSet<u64>> = old.into_iter().chain([voters]).cloned().collect();
    let votes = |sets: &[BTreeSet<u64>], node| sets.iter().any(|set| set.contains(node));
    let staying = present.nodes().filter(|(id, _)| votes(&after, *id) || !votes(before, *id));
    let nodes: BTreeMap<u64, BasicNode> = staying.map(|(id, node)| (*id, node.clone())).collect();
    Membership::new(after, nodes)
}

fn members_of(metrics: &Metrics) -> RaftMembers {
    let membership = metrics.membership_config.membership();
    let learners: BTreeSet<NodeId> = membership.non_write_voter_ids().map(NodeId::new).collect();
    let last = metrics.last_log_index.unwrap_or(0);
    let matching = |node: &NodeId| {
        let targets = metrics.replication.as_ref()?;
        targets.get(&node.get()).copied().flatten().map(|log_id| log_id.index)
    };
    let has_caught_up = |node: &NodeId| matching(node).is_some_and(|index| index + CAUGHT_UP_ENTRIES >= last);
    RaftMembers {
        voters: membership.voter_ids().map(NodeId::new).collect(),
        is_joint: membership.get_joint_config().len() > 1,
        caught_up: learners.iter().copied().filter(has_caught_up).collect(),
        learners,
    }
}

#[cfg(test)]
mod tests {
    use understudy_testkit::wait::until_value;
    use understudy_types::WatchExt;

    use super::*;
    use crate::test_cluster::TestCluster;

    fn membership(sets: &[&[u64]], nodes: &[u64]) -> Membership {
        let sets = sets.iter().map(|set| set.iter().copied().collect()).collect();
        Membership::new_with_defaults(sets, nodes.iter().copied())
    }

    #[test]
    fn each_step_keeps_a_set_of_voters_and_the_learners() {
        let next = |present: &Membership, voters: &[u64]| next_membership(present, &voters.iter().copied().collect());
        let joint = next(&membership(&[&[1, 2, 3]], &[4, 5]), &[1, 2, 4]).unwrap();
        assert_eq!(joint, membership(&[&[1, 2, 3], &[1, 2, 4]], &[5]));
        assert_eq!(next(&joint, &[1, 2, 4]), Ok(membership(&[&[1, 2, 4]], &[5])));
        assert_eq!(next(&joint, &[1, 2, 3]), Ok(membership(&[&[1, 2, 3]], &[5])));
        assert_eq!(next(&joint, &[1, 2, 5]), Ok(membership(&[&[1, 2, 4], &[1, 2, 5]], &[])));
        assert!(next(&joint, &[1, 2, 6]).is_err());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_change_of_one_voter_takes_a_joint_entry_too() {
        let cluster = TestCluster::bootstrapped(3).await;
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        let control = &cluster.nodes[&leader].control;
        let before = control.stored().get().last_index();
        control.set_voters([leader, follower].into()).await.unwrap();
        assert_eq!(control.stored().get().last_index(), before + 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_next_leader_completes_a_change_that_has_only_its_joint_entry() {
        let mut cluster = TestCluster::bootstrapped(3).await;
        let lost = cluster.leader().await;
        let staying: BTreeSet<NodeId> = cluster.nodes.keys().copied().filter(|node| *node != lost).collect();
        let raft = &cluster.nodes[&lost].control.core.raft;
        let present = raft.metrics().borrow_watched().membership_config.clone();
        let joint = next_membership(present.membership(), &staying.iter().map(|node| node.get()).collect()).unwrap();
        let written = raft.append_membership(joint, EntryPayload::Blank, []).await.unwrap().log_id.index;
        cluster.stop(lost).await;

        let control = &cluster.nodes[&cluster.leader().await].control;
        until_value("the leader's first entry", &mut control.leadership(), |seen| seen.last_applied > written).await;
        assert!(control.members().is_joint);
        control.set_voters(staying.clone()).await.unwrap();
        until_value("the new voters", &mut control.leadership(), |seen| seen.voters == staying).await;
        assert!(!control.members().is_joint);
    }
}
