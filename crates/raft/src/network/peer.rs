//! Messages of the consensus library to one other node.
//!
//! A message that was refused, or that did not get out, makes the library pause before the next (`Unreachable`);
//! one that was lost on the way is repeated at once (`Network`).

use std::time::Duration;

use bytes::Bytes;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::{BasicNode, RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use tonic::{Code, Request, Response, Status};
use understudy_api::internal::RaftMessage;
use understudy_net::DialError;
use understudy_types::{NodeId, WatchExt};

use super::{Network, client_on};
use crate::heartbeats::Heartbeats;
use crate::timing;
use crate::wire::{
    AppendReply, AppendRequest, AppendResult, BallotReply, BallotRequest, Snapshot, SnapshotHead, SnapshotReply,
    TransferReply, TransferRequest, TypeConfig, Vote, decode, encode,
};

type RpcError = RPCError<TypeConfig>;

/// A message did not bring an answer.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error(transparent)]
    Address(#[from] DialError),
    #[error("{} bytes are more than a message may have ({})", .0, timing::MESSAGE_BYTES_MAX)]
    TooLarge(usize),
    #[error("{}: {}", .0.code(), .0.message())]
    Status(Box<Status>),
    #[error("node {0} answered in the place of the one that was asked")]
    Impostor(NodeId),
    #[error("the answer does not parse: {0}")]
    Malformed(serde_json::Error),
    #[error("the answer is a conflict, although no earlier entry was expected")]
    BaselessConflict,
    #[error("no answer has arrived in time")]
    Late,
    /// This node, or the process that answered, takes no part.
    #[error("{0}")]
    Barred(String),
}

impl CallError {
    /// Whether to pause before the next message.
    fn is_lasting(&self) -> bool {
        match self {
            Self::Status(status) => !matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded | Code::Aborted),
            Self::Late => false,
            Self::BaselessConflict
            | Self::Address(_)
            | Self::TooLarge(_)
            | Self::Impostor(_)
            | Self::Malformed(_)
            | Self::Barred(_) => true,
        }
    }
}

impl From<CallError> for RpcError {
    fn from(error: CallError) -> Self {
        if error.is_lasting() { Unreachable::new(&error).into() } else { NetworkError::new(&error).into() }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        let line = PeerLink { network: self.clone(), target: NodeId::new(target), address: node.addr.clone() };
        Peer { line, heartbeats: None }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        Peer { heartbeats: Some(Heartbeats::default()), ..self.new_client(target, node).await }
    }
}

/// What one task of the library uses to talk to another node.
pub(crate) struct Peer {
    line: PeerLink,
    /// Set if all appends are heartbeats.
    heartbeats: Option<Heartbeats<CallError>>,
}

/// The way to one other node.
#[derive(Clone)]
struct PeerLink {
    network: Network,
    target: NodeId,
    /// The address at which it joined Raft.
    address: String,
}

/// Those of the service's methods that take one message.
#[derive(Clone, Copy)]
enum Method {
    AppendEntries,
    Vote,
    PreVote,
    TransferLeadership,
}

impl PeerLink {
    /// The address in the cluster state, because a member may have moved since it joined Raft.
    fn address(&self) -> String {
        self.network.address_of(self.target).unwrap_or_else(|| self.address.clone())
    }

    fn message(&self, payload: Bytes) -> Result<RaftMessage, CallError> {
        let shared = &self.network.shared;
        let applied = shared.applied.get();
        Ok(RaftMessage {
            system_id: applied.state.system_id.get(),
            cluster_version: applied.state.version.get(),
            source_node_id: shared.me.get(),
            target_node_id: self.target.get(),
            payload,
            greeting: shared.peer_filter.greet(self.target).map_err(CallError::Barred)?,
        })
    }

    async fn call<A: DeserializeOwned>(
        &self,
        method: Method,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<A, CallError> {
        if payload.len() > timing::MESSAGE_BYTES_MAX {
            return Err(CallError::TooLarge(payload.len()));
        }
        let mut request = Request::new(self.message(payload)?);
        request.set_timeout(timeout);
        let mut client = client_on(self.network.channel(self.target, &self.address())?);
        let answer = async {
            match method {
                Method::AppendEntries => client.append_entries(request).await,
                Method::Vote => client.vote(request).await,
                Method::PreVote => client.pre_vote(request).await,
                Method::TransferLeadership => client.transfer_leadership(request).await,
            }
        };
        let mut is_closed = self.network.shared.is_closed.subscribe();
        tokio::select! {
            // The limit of the request does not include the wait for a connection.
            answer = tokio::time::timeout(timeout, answer) => self.answer(answer.map_err(|_| CallError::Late)?),
            _ = is_closed.wait_for(|is_closed| *is_closed) => Err(CallError::Barred("this node stops".to_owned())),
        }
    }

    /// The answer, if it comes from the node that was asked.
    fn answer<A: DeserializeOwned>(&self, answer: Result<Response<RaftMessage>, Status>) -> Result<A, CallError> {
        let message = answer.map_err(|status| {
            self.network.note_refusal(self.target, &self.address(), &status);
            CallError::Status(Box::new(status))
        })?;
        let message = message.into_inner();
        if message.source_node_id != self.target.get() {
            return Err(CallError::Impostor(NodeId::new(message.source_node_id)));
        }
        self.network.shared.peer_filter.check(message.greeting.as_ref(), true).map_err(CallError::Barred)?;
        self.network.note_answer(self.target);
        decode(&message.payload).map_err(CallError::Malformed)
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        timeout: Duration,
    ) -> Result<SnapshotReply, CallError> {
        let Snapshot { meta, snapshot: data } = snapshot;
        let data_bytes = u64::try_from(data.len()).expect("a length fits into 64 bits");
        let mut messages = vec![self.message(encode(&SnapshotHead { vote, meta, data_bytes }))?];
        let data = Bytes::from(data);
        let pieces = (0..data.len()).step_by(timing::SNAPSHOT_PIECE_BYTES);
        messages.extend(pieces.map(|at| {
            let end = data.len().min(at + timing::SNAPSHOT_PIECE_BYTES);
            RaftMessage { payload: data.slice(at..end), ..RaftMessage::default() }
        }));
        let mut request = Request::new(futures::stream::iter(messages));
        request.set_timeout(timeout);
        let mut client = client_on(self.network.channel(self.target, &self.address())?);
        self.answer(client.install_snapshot(request).await)
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(&mut self, mut request: AppendRequest, _: RPCOption) -> Result<AppendResult, RpcError> {
        let mut payload = encode(&request);
        while payload.len() > timing::MESSAGE_BYTES_MAX && request.entries.len() > 1 {
            request.entries.truncate(request.entries.len() / 2);
            payload = encode(&request);
        }
        let line = self.line.clone();
        let call = async move { line.call(Method::AppendEntries, payload, line.network.answer_timeout()).await };
        let reply: AppendReply = match &mut self.heartbeats {
            Some(heartbeats) => heartbeats.send(request.prev_log_id, call).await.ok_or(CallError::Late)??,
            None => call.await?,
        };
        let last = request.entries.last().map(|last| last.log_id);
        Ok(reply.into_result(request.prev_log_id, last).ok_or(CallError::BaselessConflict)?)
    }

    async fn vote(&mut self, request: BallotRequest, option: RPCOption) -> Result<BallotReply, RpcError> {
        self.line.network.check_candidate(&request).map_err(CallError::Barred)?;
        Ok(self.line.call(Method::Vote, encode(&request), option.hard_ttl()).await?)
    }

    async fn pre_vote(&mut self, request: BallotRequest, option: RPCOption) -> Result<BallotReply, RpcError> {
        self.line.network.check_candidate(&request).map_err(CallError::Barred)?;
        Ok(self.line.call(Method::PreVote, encode(&request), option.hard_ttl()).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotReply, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            reply = self.line.send_snapshot(vote, snapshot, option.hard_ttl()) => Ok(reply.map_err(RpcError::from)?),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferRequest,
        option: RPCOption,
    ) -> Result<TransferReply, RpcError> {
        Ok(self.line.call(Method::TransferLeadership, encode(&request), option.hard_ttl()).await?)
    }

    fn backoff(&self) -> Option<Backoff> {
        let PeerLink { network, target, .. } = self.line.clone();
        let mut growing = timing::NON_VOTER_BACKOFF;
        let pause = move || if network.is_non_voter(target) { growing.next_pause() } else { timing::BACKOFF };
        Some(Backoff::new(std::iter::repeat_with(pause)))
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use tonic::transport::server::TcpIncoming;

    use super::*;
    use crate::test_cluster::{TIMEOUT, TestCluster, id};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_shutdown_ends_a_call_to_a_frozen_node() {
        let cluster = TestCluster::start(1).await;
        let control = &cluster.nodes[&id(1)].control;
        let mut frozen = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let node = BasicNode::new(frozen.local_addr().unwrap());
        let mut peer = control.core.network.clone().new_client(2, &node).await;
        let stop = async {
            let connection = frozen.next().await;
            control.shutdown().await.unwrap();
            connection
        };
        let call = peer.vote(BallotRequest::new(Vote::new(9, 1), None), RPCOption::new(TIMEOUT));
        let (answer, _connection) = tokio::join!(call, stop);
        let error = answer.unwrap_err().to_string();
        assert!(error.contains("this node stops"), "{error}");
    }
}
