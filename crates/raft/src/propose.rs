//! Sends commands to the Raft leader.
//!
//! The leader writes a command into its log. Any other node sends it once to the leader that it knows. If no answer
//! arrives, the command may or may not have been carried out. The caller then reads the cluster state and plans again.
//! A repeated command does no harm, because it carries its generation.

use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{ClientWriteError, ForwardReason, RaftError};
use tokio::time::{Instant, timeout};
use tonic::{Code, Request, Status};
use understudy_api::internal::ProposeRequest;
use understudy_rules::state::command::{Command, Outcome, Rejection, apply};
use understudy_types::{NodeId, WatchExt, unix_ms};

use crate::control::Core;
use crate::error::ProposeError;
use crate::leadership::Leadership;
use crate::timing;
use crate::wire::{LEADER_KEY, Metrics, WriteResult, decode, encode};

impl Core {
    /// Runs the command, here or on the leader.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        if !self.peer_filter.is_trusted() {
            return Err(ProposeError::NoLeader);
        }
        command.check_version(self.applied.get().state.version)?;
        let command = Command::At { time_ms: unix_ms(), command: Box::new(command) };
        let leader = Leadership::of(&self.raft.metrics().borrow_watched()).leader.ok_or(ProposeError::NoLeader)?;
        if leader == self.me {
            return self.write(command).await;
        }

        let outcome = self.forward(leader, &command).await?;
        self.catch_up_with(&outcome).await;
        Ok(outcome)
    }

    /// A distant node gets the answer before the new state. Its caller would propose against the old state again, and each
    /// rejected entry would delay the commands of an election by a round trip.
    async fn catch_up_with(&self, outcome: &Outcome) {
        if let Outcome::Applied { generation }
        | Outcome::Rejected { reason: Rejection::Stale { present: generation, .. } } = outcome
        {
            let mut applied = self.applied.clone();
            let limit = self.network.round_trip_max() * timing::CATCH_UP_ROUND_TRIPS;
            drop(timeout(limit, applied.wait_for(|applied| applied.state.generation >= *generation)).await);
        }
    }

    /// Writes the command into the log. Works only on the leader.
    pub(crate) async fn write(&self, command: Command) -> Result<Outcome, ProposeError> {
        let Ok(_slot) = self.proposals.try_acquire() else {
            let why = "too many commands are waiting; try again later".to_owned();
            return Err(ProposeError::Refused { leader: self.me, why });
        };
        let state = &self.applied.get().state;
        let is_rise = state.is_bootstrapped() && command.new_version() > Some(state.version);
        let writing = async {
            if is_rise {
                let _alone = self.handover_lock.write().await;
                self.append_if_accepted(&command).await
            } else {
                let _no_handover = self.handover_lock.read().await;
                self.append(&command).await
            }
        };
        timeout(timing::PROPOSE_TIMEOUT, writing).await.map_err(|_| ProposeError::Unknown {
            why: format!(
                "not committed within {:?}; check that a majority of voters is running",
                timing::PROPOSE_TIMEOUT
            ),
        })?
    }

    /// Keeps a command out of the log if it would be rejected. No other command may be written meanwhile.
    ///
    /// A node that stores a rise of the cluster version closes its log to older binaries, before it knows whether the rise is applied.
    async fn append_if_accepted(&self, command: &Command) -> Result<Outcome, ProposeError> {
        let mut metrics = self.raft.metrics();
        while !has_applied_all(&metrics.borrow_watched()) {
            metrics.changed().await.map_err(|_| ProposeError::NoLeader)?;
        }
        match apply(&mut self.applied.get().state.clone(), command) {
            Outcome::Applied { .. } => self.append(command).await,
            rejected @ Outcome::Rejected { .. } => Ok(rejected),
        }
    }

    async fn append(&self, command: &Command) -> Result<Outcome, ProposeError> {
        let began = Instant::now();
        let written = loop {
            let written = self.raft.client_write(command.clone()).await;
            if !lacks_lease(&written) || began.elapsed() > self.network.round_trip_max() {
                break written;
            }
            tokio::time::sleep(timing::LEASE_RETRY_INTERVAL).await;
        };

        let unknown = |why: String| ProposeError::Unknown { why };
        match written {
            Ok(response) => Ok(response.data),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(ProposeError::NotLeader { leader: forward.leader_id.map(NodeId::new) })
            }
            Err(RaftError::APIError(error)) => Err(unknown(error.to_string())),
            Err(RaftError::Fatal(fatal)) => Err(unknown(fatal.to_string())),
        }
    }

    async fn forward(&self, leader: NodeId, command: &Command) -> Result<Outcome, ProposeError> {
        let refused = |why: String| ProposeError::Refused { leader, why };
        let address = self.address_of(leader).ok_or(ProposeError::NoLeader)?;
        let mut client =
            self.network.client(leader, &address).map_err(|status| refused(status.message().to_owned()))?;
        let request = Request::new(ProposeRequest {
            source_node_id: self.me.get(),
            target_node_id: leader.get(),
            command: encode(command),
        });
        // The time limit of the leader, plus the way there and back.
        let limit = timing::PROPOSE_TIMEOUT + self.network.round_trip_max();
        let answer = timeout(limit, client.propose(request)).await;
        let answer = answer.map_err(|_| ProposeError::Unknown {
            why: format!("raft leader {leader} at {address} did not answer within {limit:?}"),
        })?;
        let response = answer.map_err(|status| error_from_status(leader, &status))?.into_inner();
        decode(&response.outcome)
            .map_err(|error| ProposeError::Unknown { why: format!("cannot parse the answer: {error}") })
    }
}

fn has_applied_all(metrics: &Metrics) -> bool {
    metrics.last_applied.map(|log_id| log_id.index) == metrics.last_log_index
}

/// Whether the command was refused because no majority has answered this leader recently. This happens in the first
/// moments after its election, and after a pause of the network.
fn lacks_lease(written: &WriteResult) -> bool {
    let Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) = written else { return false };
    forward.reason == ForwardReason::LeaseExpired
}

/// Converts the status that the leader returned. Only a refusal means that nothing was proposed.
fn error_from_status(leader: NodeId, status: &Status) -> ProposeError {
    let leader_header = status.metadata().get(LEADER_KEY);
    if status.code() == Code::FailedPrecondition
        && let Some(known) = leader_header
    {
        return ProposeError::NotLeader { leader: known.to_str().ok().and_then(|text| text.parse().ok()) };
    }
    let definite = matches!(
        status.code(),
        Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::PermissionDenied
            | Code::Unauthenticated
    );
    if definite {
        return ProposeError::Refused { leader, why: status.message().to_owned() };
    }
    ProposeError::Unknown { why: format!("raft leader {leader}: {}: {}", status.code(), status.message()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_is_definite() {
        let leader = NodeId::new(7);
        let mut deposed = Status::failed_precondition("not the leader");
        deposed.metadata_mut().insert(LEADER_KEY, "0000000000000008".parse().expect("ascii"));
        assert!(matches!(
            error_from_status(leader, &deposed),
            ProposeError::NotLeader { leader: Some(id) } if id == NodeId::new(8)
        ));
        let wrong_node = Status::failed_precondition("another node");
        assert!(matches!(error_from_status(leader, &wrong_node), ProposeError::Refused { .. }));
        for status in
            [Status::unavailable(""), Status::unknown(""), Status::deadline_exceeded(""), Status::internal("")]
        {
            assert!(matches!(error_from_status(leader, &status), ProposeError::Unknown { .. }), "{status}");
        }
    }
}
