//! The gRPC service `understudy.internal.v1.Raft`, which receives Raft messages from the other nodes.
//!
//! Each message names its target node. If the data directory at an address was emptied, a new node runs there. It must
//! not answer, vote or count for the old one, so it refuses the message with an explanation. A message from another
//! cluster is refused, too. Every call into the library has a time limit.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::RaftError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};
use understudy_api::internal::raft_server::{Raft, RaftServer};
use understudy_api::internal::{ProposeRequest, ProposeResponse, RaftMessage, RecallRequest, RecallResponse};
use understudy_net::peer_identity::PeerIdentity;
use understudy_rules::state::command::Command;
use understudy_types::text::KEEP_OLD_DIRECTORY;
use understudy_types::{ClusterVersion, NodeId, SystemId, WatchExt};

use crate::control::Core;
use crate::error::ProposeError;
use crate::timing;
use crate::wire::{
    AppendReply, AppendRequest, BallotRequest, LEADER_KEY, Snapshot, SnapshotHead, TransferRequest, TypeConfig, decode,
    encode,
};

#[derive(Clone)]
pub struct RaftService {
    core: Arc<Core>,
}

impl RaftService {
    pub(crate) fn server(core: Arc<Core>) -> RaftServer<Self> {
        RaftServer::new(Self { core })
            .max_decoding_message_size(timing::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(timing::MESSAGE_BYTES_MAX)
    }

    fn check_target(&self, source: u64, target: u64) -> Result<(), Status> {
        let (me, source, target) = (self.core.me, NodeId::new(source), NodeId::new(target));
        if target == me {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "node {source} sent a message for node {target}, but node {me} runs at {}; if node {target} lost its data \
             directory, run `understudy members replace` with the name of node {me}",
            self.core.address,
        )))
    }

    /// A removed or replaced node may still run. It must not disturb the others by standing for election.
    fn check_source(&self, source: u64) -> Result<(), Status> {
        let source = NodeId::new(source);
        match self.core.applied.get().state.former_members.get(&source) {
            None => Ok(()),
            Some(name) => Err(Status::failed_precondition(format!(
                "node {source} ({name}) was removed or replaced; stop it, and use it again only with a new data \
                 directory; {KEEP_OLD_DIRECTORY}"
            ))),
        }
    }

    fn check_envelope(&self, peer_identity: &PeerIdentity, message: &RaftMessage) -> Result<(), Status> {
        peer_identity.check(NodeId::new(message.source_node_id))?;
        message.greeting.as_ref().map_or(Ok(()), |greeting| peer_identity.check(NodeId::new(greeting.node_id)))?;
        self.check_target(message.source_node_id, message.target_node_id)?;
        self.check_source(message.source_node_id)?;
        let theirs = SystemId::new(message.system_id);
        let mine = self.core.system_id();
        let none = SystemId::default();
        if theirs == none {
            return self.check_greeting(message);
        }
        if theirs == mine || mine == none {
            self.check_version(ClusterVersion::new(message.cluster_version))?;
            return self.check_greeting(message);
        }
        Err(Status::failed_precondition(format!(
            "node {} belongs to cluster {theirs}, but node {} to cluster {mine}; correct the addresses",
            NodeId::new(message.source_node_id),
            self.core.me,
        )))
    }

    fn check_greeting(&self, message: &RaftMessage) -> Result<(), Status> {
        self.core.peer_filter.check(message.greeting.as_ref(), false).map_err(Status::unavailable)
    }

    /// The messages of a cluster with a newer version may contain what this program cannot read, so the node stops.
    fn check_version(&self, cluster: ClusterVersion) -> Result<(), Status> {
        cluster.check_supported().map_err(|error| {
            let status = Status::failed_precondition(format!("node {} stops: {error}", self.core.me));
            self.core.failure.send_replace(Some(Arc::new(error.into())));
            status
        })
    }

    fn reply<T: Serialize>(&self, to: &RaftMessage, reply: &T) -> Result<Response<RaftMessage>, Status> {
        let applied = self.core.applied.get();
        Ok(Response::new(RaftMessage {
            system_id: applied.state.system_id.get(),
            cluster_version: applied.state.version.get(),
            source_node_id: self.core.me.get(),
            target_node_id: to.source_node_id,
            payload: encode(reply),
            greeting: self.core.peer_filter.greet(NodeId::new(to.source_node_id)).map_err(Status::unavailable)?,
        }))
    }

    /// Checks and decodes a message, calls the handler and encodes the answer.
    async fn handle<Q, A, F>(
        &self,
        request: Request<RaftMessage>,
        limit: Duration,
        handler: impl FnOnce(Q) -> F + Send,
    ) -> Result<Response<RaftMessage>, Status>
    where
        Q: DeserializeOwned,
        A: Serialize,
        F: Future<Output = Result<A, Status>> + Send,
    {
        let (peer_identity, message) = (PeerIdentity::of(&request)?, request.into_inner());
        self.check_envelope(&peer_identity, &message)?;
        let query = decode(&message.payload).map_err(|error| malformed(message.source_node_id, &error))?;
        let answer = timeout(limit, handler(query)).await;
        let answer = answer.map_err(|_| {
            Status::deadline_exceeded(format!("raft on node {} did not answer within {limit:?}", self.core.me))
        })??;
        self.reply(&message, &answer)
    }

    /// Converts an error of the library, which means that Raft has stopped.
    fn unless_stopped<T>(&self, answer: Result<T, RaftError<TypeConfig>>) -> Result<T, Status> {
        answer.map_err(|error| Status::unavailable(format!("raft on node {} stopped: {error}", self.core.me)))
    }

    /// Receives the whole snapshot and passes it to the library.
    async fn receive_snapshot(
        &self,
        request: Request<Streaming<RaftMessage>>,
    ) -> Result<Response<RaftMessage>, Status> {
        let (peer_identity, mut messages) = (PeerIdentity::of(&request)?, request.into_inner());
        let incomplete = || Status::invalid_argument("the snapshot is not complete");
        let first = messages.message().await?.ok_or_else(incomplete)?;
        self.check_envelope(&peer_identity, &first)?;
        let head: SnapshotHead = decode(&first.payload).map_err(|error| malformed(first.source_node_id, &error))?;
        if head.data_bytes > timing::SNAPSHOT_BYTES_MAX {
            let limit = timing::SNAPSHOT_BYTES_MAX;
            return Err(Status::invalid_argument(format!(
                "the snapshot has {} bytes, the limit is {limit}",
                head.data_bytes
            )));
        }
        let mut data = Vec::new();
        let is_complete = |data: &Vec<u8>| u64::try_from(data.len()).is_ok_and(|length| length >= head.data_bytes);
        while !is_complete(&data) {
            data.extend_from_slice(&messages.message().await?.ok_or_else(incomplete)?.payload);
        }
        let snapshot = Snapshot { meta: head.meta, snapshot: data };
        let reply = self
            .unless_stopped(self.core.raft.install_full_snapshot(head.vote, snapshot).await.map_err(RaftError::from))?;
        self.reply(&first, &reply)
    }

    /// Only a refusal means that nothing was proposed.
    fn propose_status(error: &ProposeError) -> Status {
        match error {
            ProposeError::NoLeader => not_leader(error, None),
            ProposeError::NotLeader { leader } => not_leader(error, *leader),
            ProposeError::Refused { why, .. } => Status::invalid_argument(why.clone()),
            ProposeError::NotAllowedYet(error) => Status::invalid_argument(error.to_string()),
            ProposeError::Unknown { .. } => Status::unknown(error.to_string()),
        }
    }
}

fn malformed(source: u64, error: &serde_json::Error) -> Status {
    Status::invalid_argument(format!("cannot parse the message of node {}: {error}", NodeId::new(source)))
}

fn not_leader(error: &ProposeError, leader: Option<NodeId>) -> Status {
    let mut status = Status::failed_precondition(error.to_string());
    let leader = leader.map_or_else(|| "none".to_owned(), |id| id.to_string());
    status.metadata_mut().insert(LEADER_KEY, leader.parse().expect("letters and digits"));
    status
}

#[understudy_macros::grpc_service]
impl Raft for RaftService {
    async fn append_entries(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let handler = |query: AppendRequest| async move {
            let reply = AppendReply::from(self.unless_stopped(self.core.raft.append_entries(query).await)?);
            if !matches!(reply, AppendReply::HigherVote(_)) {
                self.core.record_leader_contact();
            }
            Ok(reply)
        };
        self.handle(request, timing::CALL_TIMEOUT, handler).await
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let handler = |query: BallotRequest| async move {
            self.core.network.check_candidate(&query).map_err(Status::unavailable)?;
            self.unless_stopped(self.core.raft.vote(query).await)
        };
        self.handle(request, timing::CALL_TIMEOUT, handler).await
    }

    async fn pre_vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let handler = |query: BallotRequest| async move {
            self.core.network.check_candidate(&query).map_err(Status::unavailable)?;
            self.unless_stopped(self.core.raft.pre_vote(query).await)
        };
        self.handle(request, timing::CALL_TIMEOUT, handler).await
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<RaftMessage>>,
    ) -> Result<Response<RaftMessage>, Status> {
        let limit = timing::SNAPSHOT_TIMEOUT;
        let received = timeout(limit, self.receive_snapshot(request)).await;
        let reply = received
            .map_err(|_| Status::deadline_exceeded(format!("the snapshot was not installed within {limit:?}")))??;
        self.core.record_leader_contact();
        Ok(reply)
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeResponse>, Status> {
        let (peer_identity, message) = (PeerIdentity::of(&request)?, request.into_inner());
        peer_identity.check(NodeId::new(message.source_node_id))?;
        self.check_target(message.source_node_id, message.target_node_id)?;
        let command: Command = decode(&message.command).map_err(|error| malformed(message.source_node_id, &error))?;
        let outcome = self.core.write(command).await.map_err(|error| Self::propose_status(&error))?;
        Ok(Response::new(ProposeResponse { outcome: encode(&outcome) }))
    }

    async fn recall(&self, _request: Request<RecallRequest>) -> Result<Response<RecallResponse>, Status> {
        Ok(Response::new(RecallResponse { account: encode(&self.core.account()) }))
    }

    async fn transfer_leadership(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let handler = |query: TransferRequest| async move {
            if !self.core.is_fit_to_lead.get() {
                return Err(Status::aborted(format!(
                    "node {} cannot lead now: it does not reach a majority of the voters, or has no data open",
                    self.core.me
                )));
            }
            self.unless_stopped(self.core.raft.handle_transfer_leader(query).await.map_err(RaftError::from))
        };
        self.handle(request, timing::CALL_TIMEOUT, handler).await
    }
}
