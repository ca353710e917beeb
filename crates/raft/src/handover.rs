//! Transfers Raft leadership from this node to another one.
//!
//! The leader asks the target to start an election with its permission. The voters then grant their vote although the
//! leader is alive. The library's own [`transfer_leader`](openraft::raft::trigger::Trigger::transfer_leader) is not
//! used, because it stops the leader at once: if the target then refuses or dies, no node leads until an election timeout has passed.
//! Here this node leads until another one is elected.
//!
//! The target needs the complete log. A candidate that lacks an entry cannot win, but its higher term deposes the
//! leader. Therefore no command is written during a handover.

use std::cmp::Reverse;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::network::RPCOption;
use openraft::{Instant, RaftNetworkFactory, RaftNetworkV2};
use tokio::time::timeout;
use understudy_types::{NodeId, WatchExt};

use crate::control::Core;
use crate::error::HandoverError;
use crate::leadership::Leadership;
use crate::timing;
use crate::wire::{Metrics, TransferRequest};

fn has_complete_log(metrics: &Metrics, to: NodeId) -> bool {
    let matching = metrics.replication.as_ref().and_then(|targets| targets.get(&to.get()).copied().flatten());
    matching.map(|log_id| log_id.index) == metrics.last_log_index
}

impl Core {
    /// Transfers leadership to `to` and returns once it is elected.
    pub(crate) async fn transfer_leadership(&self, to: NodeId) -> Result<(), HandoverError> {
        let after = self.handover_step_max();
        let Ok(_no_command) = timeout(after, self.handover_lock.write()).await else { return Err(HandoverError::Busy) };
        let leadership = Leadership::of(&self.raft.metrics().borrow_watched());
        if !leadership.is_leader {
            return Err(HandoverError::NotLeader);
        }
        if !leadership.voters.contains(&to) || to == self.me {
            return Err(HandoverError::NotVoter { to });
        }
        if !self.wait_for_metrics(after, |metrics| has_complete_log(metrics, to)).await {
            return Err(HandoverError::Behind { to, after });
        }
        self.request_takeover(to).await?;
        let is_elected = self.wait_for_metrics(after, |metrics| metrics.current_leader == Some(to.get())).await;
        if is_elected { Ok(()) } else { Err(HandoverError::NotElected { to, after }) }
    }

    fn handover_step_max(&self) -> Duration {
        self.network.round_trip_max() * timing::HANDOVER_ROUND_TRIPS
    }

    /// Waits until the metrics meet a condition. Returns false if they do not within `limit`.
    async fn wait_for_metrics(&self, limit: Duration, is_met: impl Fn(&Metrics) -> bool) -> bool {
        let mut metrics = self.raft.metrics();
        let reached = async {
            while !is_met(&metrics.borrow_and_update()) {
                if metrics.changed().await.is_err() {
                    return false;
                }
            }
            true
        };
        timeout(limit, reached).await.unwrap_or(false)
    }

    async fn request_takeover(&self, to: NodeId) -> Result<(), HandoverError> {
        let refused = |why: String| HandoverError::Refused { to, why };
        let (request, node) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let last_log_id =
                metrics.replication.as_ref().and_then(|targets| targets.get(&to.get()).copied().flatten());
            let node = metrics.membership_config.membership().get_node(&to.get()).cloned();
            (TransferRequest::new(metrics.vote, to.get(), last_log_id), node)
        };
        let node = node.ok_or(HandoverError::NotVoter { to })?;
        let mut peer = self.network.clone().new_client(to.get(), &node).await;
        let answer = peer.transfer_leader(request, RPCOption::new(self.handover_step_max())).await;
        answer.map_err(|error| refused(error.to_string()))?.map_err(|error| refused(error.to_string()))
    }

    /// Transfers leadership to a voter that has the complete log and accepts. Without one, nothing changes.
    pub(crate) async fn give_up_leadership(&self) {
        for to in self.handover_targets() {
            match self.transfer_leadership(to).await {
                Ok(()) => {
                    tracing::info!(%to, "gave up raft leadership");
                    return;
                }
                Err(error) => tracing::debug!(%to, %error, "cannot give up raft leadership"),
            }
        }
    }

    /// See [`crate::Control::silent_members`].
    pub(crate) fn silent_members(&self, limit: Duration) -> Vec<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let others = metrics.heartbeat.iter().flatten().filter(|(node, _)| **node != self.me.get());
        let silent = others.filter(|(_, at)| at.as_ref().is_none_or(|at| at.elapsed() >= limit));
        silent.map(|(node, _)| NodeId::new(*node)).collect()
    }

    /// Voters that have the complete log and answered recently, the most recent answer first, and the primary last.
    fn handover_targets(&self) -> Vec<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let answered = |node: &NodeId| {
            let at = metrics.heartbeat.as_ref()?.get(&node.get())?.as_ref()?;
            (at.elapsed() < self.handover_step_max()).then_some(**at)
        };
        let voters = metrics.membership_config.membership().voter_ids().map(NodeId::new);
        let mut handover_targets: Vec<NodeId> = voters
            .filter(|node| *node != self.me && has_complete_log(&metrics, *node) && answered(node).is_some())
            .collect();
        let primary = self.applied.with(|applied| applied.state.primary().map(|primary| primary.node));
        handover_targets.sort_by_key(|node| (Some(*node) == primary, Reverse(answered(node))));
        handover_targets
    }
}
