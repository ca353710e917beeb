//! Messages of the consensus library to the other nodes.
//!
//! One gRPC connection per node, made when it is first needed and made again by itself: replication, votes,
//! snapshots and proposals all go over it. Raft's messages are small and rare, so they share it; WAL has connections of
//! its own.
//!
//! A message that was refused, or that did not get out, makes the library pause before the next (`Unreachable`);
//! one that was lost on the way is repeated at once (`Network`).

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::{BasicNode, RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use understudy_api::internal::RaftMessage;
use understudy_api::internal::raft_client::RaftClient;
use understudy_net::{DialError, Dialer, Tuning};
use understudy_types::{NodeId, NodeName, WatchExt};

use crate::gate::Gate;
use crate::heartbeats::Heartbeats;
use crate::state_machine::Applied;
use crate::timing;
use crate::wire::{
    AppendReply, AppendRequest, AppendResult, Ballot, BallotReply, BallotRequest, LogId, Snapshot, SnapshotHead,
    SnapshotReply, TransferReply, TransferRequest, TypeConfig, Vote, decode, encode,
};

type RpcError = RPCError<TypeConfig>;

/// The connections of one node to all others.
#[derive(Clone)]
pub(crate) struct Network {
    shared: Arc<Shared>,
}

struct Shared {
    me: NodeId,
    dialer: Dialer,
    gate: Arc<dyn Gate>,
    /// This node supports no candidate with a shorter log; see [`crate::recall`].
    required_log: Mutex<Option<LogId>>,
    applied: watch::Receiver<Arc<Applied>>,
    channels: Mutex<BTreeMap<NodeId, Opened>>,
    /// See [`crate::Control::redirect`]: the old and the new address of members.
    redirects: Mutex<BTreeMap<NodeId, (String, String)>>,
    /// The last refusal of each node, so that the log has it once and not with every heartbeat.
    refusals: Mutex<BTreeMap<NodeId, String>>,
    is_closed: watch::Sender<bool>,
}

struct Opened {
    address: String,
    /// The name that the certificate must have; `None` if the target was not in the cluster state yet.
    name: Option<NodeName>,
    channel: Channel,
}

/// A message did not bring an answer.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error(transparent)]
    Address(DialError),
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

impl Network {
    pub(crate) fn new(me: NodeId, dialer: Dialer, gate: Arc<dyn Gate>, applied: watch::Receiver<Arc<Applied>>) -> Self {
        let (required_log, channels, redirects, refusals, is_closed) = Default::default();
        Self {
            shared: Arc::new(Shared {
                me,
                dialer,
                gate,
                required_log,
                applied,
                channels,
                redirects,
                refusals,
                is_closed,
            }),
        }
    }

    /// Ends the calls in flight. The library would wait for their answers, and keep the log open meanwhile.
    pub(crate) fn close(&self) {
        self.shared.is_closed.send_replace(true);
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.shared.dialer
    }

    pub(crate) fn require_log(&self, last: Option<LogId>) {
        *self.shared.required_log.lock().unwrap_or_else(PoisonError::into_inner) = last;
    }

    pub(crate) fn required_log(&self) -> Option<LogId> {
        *self.shared.required_log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks that this node may support a candidate, which may be this node itself.
    pub(crate) fn check_candidate(&self, ballot: &BallotRequest) -> Result<(), String> {
        let refusal = || format!("the candidate lacks entries that node {} may have forgotten", self.shared.me);
        (ballot.last_log_id >= self.required_log()).then_some(()).ok_or_else(refusal)
    }

    pub(crate) fn round_trip_max(&self) -> Duration {
        self.shared.dialer.round_trip_max()
    }

    /// The limit for an answer. The one that the library passes is too short for distant nodes.
    pub(crate) fn answer_timeout(&self) -> Duration {
        self.round_trip_max() * timing::ANSWER_ROUND_TRIPS
    }

    /// Where a member is reached; `None` if the cluster state does not have it.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        let known = self.shared.applied.with(|applied| applied.state.address_of(node))?;
        let mut redirects = self.shared.redirects.lock().unwrap_or_else(PoisonError::into_inner);
        redirects.retain(|moved, (old, _)| *moved != node || *old == known);
        Some(redirects.get(&node).map_or(known, |(_, new)| new.clone()))
    }

    pub(crate) fn redirect(&self, node: NodeId, old: String, new: String) {
        self.shared.redirects.lock().unwrap_or_else(PoisonError::into_inner).insert(node, (old, new));
    }

    /// A client on the connection to `target`, which is made now if there is none to this address.
    ///
    /// # Errors
    /// When the text is not an address.
    pub(crate) fn client(&self, target: NodeId, address: &str) -> Result<RaftClient<Channel>, Status> {
        let channel = self.channel(target, address).map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(client_on(channel))
    }

    fn channel(&self, target: NodeId, address: &str) -> Result<Channel, CallError> {
        let name = self.certified_name_of(target);
        let mut channels = self.shared.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(opened) = channels.get(&target).filter(|opened| opened.address == address && opened.name == name) {
            return Ok(opened.channel.clone());
        }
        let dialer =
            name.as_ref().map_or_else(|| self.shared.dialer.clone(), |name| self.shared.dialer.to_member(name));
        let channel = dialer.channel(address, &Tuning::PEER).map_err(CallError::Address)?;
        channels.insert(target, Opened { address: address.to_owned(), name, channel: channel.clone() });
        Ok(channel)
    }

    /// The name in the certificate of `node`; `None` without TLS, and if the cluster state does not have the node.
    pub(crate) fn certified_name_of(&self, node: NodeId) -> Option<NodeName> {
        self.shared.dialer.tls()?;
        let state = &self.shared.applied.get().state;
        state.members.get(&node).map(|member| &member.name).or_else(|| state.former_members.get(&node)).cloned()
    }

    fn note_refusal(&self, target: NodeId, address: &str, status: &Status) {
        let mut refusals = self.shared.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        if !matches!(status.code(), Code::FailedPrecondition | Code::PermissionDenied | Code::Unauthenticated) {
            return;
        }
        if refusals.get(&target).is_none_or(|text| text != status.message()) {
            tracing::warn!(%target, address, why = status.message(), "raft message refused");
            refusals.insert(target, status.message().to_owned());
        }
    }

    fn note_answer(&self, target: NodeId) {
        self.shared.refusals.lock().unwrap_or_else(PoisonError::into_inner).remove(&target);
    }
}

fn client_on(channel: Channel) -> RaftClient<Channel> {
    RaftClient::new(channel)
        .max_decoding_message_size(timing::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(timing::MESSAGE_BYTES_MAX)
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        let line = Line { network: self.clone(), target: NodeId::new(target), address: node.addr.clone() };
        Peer { line, heartbeats: None }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        Peer { heartbeats: Some(Heartbeats::default()), ..self.new_client(target, node).await }
    }
}

/// What one task of the library uses to talk to another node.
pub(crate) struct Peer {
    line: Line,
    /// Set if all appends are heartbeats.
    heartbeats: Option<Heartbeats<CallError>>,
}

/// The way to one other node.
#[derive(Clone)]
struct Line {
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

impl Line {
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
            greeting: shared.gate.greet(self.target).map_err(CallError::Barred)?,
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
        self.network.shared.gate.check(message.greeting.as_ref(), true).map_err(CallError::Barred)?;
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
        Ok(self.line.call(Method::Vote, encode(&Ballot::from(request)), option.hard_ttl()).await?)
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
        Some(Backoff::new(std::iter::repeat(timing::BACKOFF)))
    }
}

#[cfg(test)]
mod tests;
