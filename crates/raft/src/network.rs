//! The connections to the other nodes.
//!
//! One gRPC connection per node, made when it is first needed and made again by itself: replication, votes,
//! snapshots and proposals all go over it. Raft's messages are small and rare, so they share it; WAL has connections of
//! its own.

mod peer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::{Code, Status};
use understudy_api::internal::raft_client::RaftClient;
use understudy_net::{DialError, Dialer, MemberChannel, Tuning};
use understudy_types::{NodeId, NodeName, WatchExt};

use crate::peer_filter::PeerFilter;
use crate::state_machine::AppliedState;
use crate::timing;
use crate::wire::{BallotRequest, LogId};

/// The connections of one node to all others.
#[derive(Clone)]
pub(crate) struct Network {
    shared: Arc<Shared>,
}

struct Shared {
    me: NodeId,
    dialer: Dialer,
    peer_filter: Arc<dyn PeerFilter>,
    /// This node supports no candidate with a shorter log; see [`crate::recall`].
    required_log: Mutex<Option<LogId>>,
    applied: watch::Receiver<Arc<AppliedState>>,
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
    channel: MemberChannel,
}

impl Network {
    pub(crate) fn new(
        me: NodeId,
        dialer: Dialer,
        peer_filter: Arc<dyn PeerFilter>,
        applied: watch::Receiver<Arc<AppliedState>>,
    ) -> Self {
        let (required_log, channels, redirects, refusals, is_closed) = Default::default();
        Self {
            shared: Arc::new(Shared {
                me,
                dialer,
                peer_filter,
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
        *self.shared.required_log.lock() = last;
    }

    pub(crate) fn required_log(&self) -> Option<LogId> {
        *self.shared.required_log.lock()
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
        let mut redirects = self.shared.redirects.lock();
        redirects.retain(|moved, (old, _)| *moved != node || *old == known);
        Some(redirects.get(&node).map_or(known, |(_, new)| new.clone()))
    }

    pub(crate) fn redirect(&self, node: NodeId, old: String, new: String) {
        self.shared.redirects.lock().insert(node, (old, new));
    }

    /// A client on the connection to `target`, which is made now if there is none to this address.
    ///
    /// # Errors
    /// When the text is not an address.
    pub(crate) fn client(&self, target: NodeId, address: &str) -> Result<RaftClient<MemberChannel>, Status> {
        let channel = self.channel(target, address).map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(client_on(channel))
    }

    fn channel(&self, target: NodeId, address: &str) -> Result<MemberChannel, DialError> {
        let name = self.certified_name_of(target);
        let mut channels = self.shared.channels.lock();
        if let Some(opened) = channels.get(&target).filter(|opened| opened.address == address && opened.name == name) {
            return Ok(opened.channel.clone());
        }
        let dialer = name
            .as_ref()
            .map_or_else(|| self.shared.dialer.to_node(target), |name| self.shared.dialer.to_member(target, name));
        let channel = MemberChannel::new(&dialer, address, &Tuning::PEER)?;
        channels.insert(target, Opened { address: address.to_owned(), name, channel: channel.clone() });
        Ok(channel)
    }

    /// The name in the certificate of `node`; `None` without TLS, and if the cluster state does not have the node.
    pub(crate) fn certified_name_of(&self, node: NodeId) -> Option<NodeName> {
        self.shared.dialer.tls()?;
        let state = &self.shared.applied.get().state;
        state.members.get(&node).map(|member| &member.name).or_else(|| state.former_members.get(&node)).cloned()
    }

    fn is_non_voter(&self, node: NodeId) -> bool {
        self.shared.applied.with(|applied| applied.state.is_non_voter(node))
    }

    fn note_refusal(&self, target: NodeId, address: &str, status: &Status) {
        let mut refusals = self.shared.refusals.lock();
        if !matches!(status.code(), Code::FailedPrecondition | Code::PermissionDenied | Code::Unauthenticated) {
            return;
        }
        if refusals.get(&target).is_none_or(|text| text != status.message()) {
            tracing::warn!(%target, address, why = status.message(), "raft message refused");
            refusals.insert(target, status.message().to_owned());
        }
    }

    fn note_answer(&self, target: NodeId) {
        self.shared.refusals.lock().remove(&target);
    }
}

fn client_on(channel: MemberChannel) -> RaftClient<MemberChannel> {
    RaftClient::new(channel)
        .max_decoding_message_size(timing::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(timing::MESSAGE_BYTES_MAX)
}
