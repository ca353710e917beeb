//! Heartbeats: the messages by which nodes monitor each other and confirm the primary.
//!
//! Every node opens one stream to every other node and sends its heartbeats there. Each heartbeat is answered. If
//! connections are possible in one direction only, the single stream carries the heartbeats of both nodes
//! ([`exchange`]). A heartbeat is sent every [`HEARTBEAT_INTERVAL`], and immediately after an urgent change of the
//! node's report or when the primary needs a confirmation for a read. Non-voters get fewer heartbeats (`schedule`).
//!
//! The answer to a heartbeat says whether the answering node still confirms the sender as the primary, and can also
//! grant a read lease. The answer depends on [`VoterState`], which changes after a seal is on disk and before the seal
//! is reported (INV-SEALED, INV-LINEAR). The seal is checked and the lease is recorded in one atomic step.
//!
//! The mesh only transports messages, and leaves the conclusions to the agent. A received report goes to the agent as a
//! [`MeshEvent`], if the [`PeerFilter`] accepts the sending process as the member that it claims to be.
//!
//! | module | what it does |
//! |---|---|
//! | [`bootstrap`], [`join`] | creates a new cluster, or joins an existing one |
//! | [`admission`] | checks that this process may act as its member: the process is no copy, and its disk has not gone back |
//! | `upgrade` | raises a cluster of an earlier release to the oldest supported version |
//! | [`confirmer`] | asks a majority of voters whether this node is still the primary |
//! | [`freshness`] | provides the age of this node's data to reads that limit that age |
//! | [`foreign`] | notices another cluster that expects a member at the address of this node |
//! | `distance` | adapts the time limits between nodes to `primary_timeout` |

pub mod admission;
pub mod bootstrap;
pub mod confirmer;
pub mod convert;
mod dial;
pub(crate) mod distance;
mod exchange;
pub mod foreign;
pub mod freshness;
pub mod join;
mod schedule;
mod service;
pub(crate) mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use understudy_rules::health::observation::{FetchOrder, NodeReport};
use understudy_rules::health::silence::HEARTBEAT_MS;
use understudy_rules::lifecycle::{Successor, SuccessorKind};
use understudy_rules::reads::read_lease::Grants;
use understudy_rules::state::ClusterState;
use understudy_types::{Incarnation, NodeId, SystemId, TimelineId};

use crate::lifecycle::KnownSuccessors;
use crate::machine::Machine;
use crate::mesh::admission::PeerFilter;
use crate::mesh::foreign::ForeignHeartbeats;
use crate::mesh::freshness::{LastConfirmation, ReceivedClaims, boot_ms};
use crate::node::NodeObserver;

pub use dial::spawn_dialer;
pub use service::{Identify, MeshService};

/// The time between two heartbeats when nothing happens.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(HEARTBEAT_MS);
/// The header that marks the refusal of a heartbeat whose sender is not a member any more.
const REMOVED_HEADER: &str = "understudy-removed";
/// The header with which a node names its own cluster when it refuses a removed sender. The header is set only if that
/// cluster was recovered from the sender's cluster.
const SUCCESSOR_HEADER: &str = "understudy-successor";
/// The maximum number of [`MeshEvent`]s that wait for the agent.
pub const EVENTS_MAX: usize = 1024;

/// What the heartbeat streams tell the agent.
#[derive(Debug)]
pub enum MeshEvent {
    /// The report of another node has arrived.
    Report {
        from: NodeId,
        report: Box<NodeReport>,
        /// Only the Raft leader sends a fetch order.
        fetch_order: Option<FetchOrder>,
        /// When the report arrived.
        at: Instant,
        /// Whether the report came on a stream that the sender has opened.
        is_inbound: bool,
    },
    /// Another node has opened its heartbeat stream to this node.
    Opened { from: NodeId },
    /// The heartbeat stream of another node has ended.
    Closed { from: NodeId },
    /// This node's own heartbeat stream to another node has changed its state.
    Link { to: NodeId, link: Link },
}

impl MeshEvent {
    /// The other node that the event is about.
    pub fn node(&self) -> NodeId {
        match self {
            Self::Report { from, .. } | Self::Opened { from } | Self::Closed { from } => *from,
            Self::Link { to, .. } => *to,
        }
    }
}

/// The state of this node's own heartbeat stream to another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Link {
    /// The other node answers heartbeats.
    Up,
    /// The connection was refused: no server is listening at the address.
    Refused,
    /// The other node says that this node is not a member any more.
    Removed { why: String },
    /// The stream has failed for any other reason.
    Down { why: String },
}

/// The content of this node's heartbeats. The agent and the confirmer write the content, and every stream sends it.
#[derive(Debug, Clone, Default)]
pub struct OutgoingHeartbeat {
    /// The number of the confirmer's current round of heartbeats. The number never decreases.
    pub round: u64,
    /// The timeline for which this primary needs confirmation; zero on other nodes.
    pub confirm_timeline: TimelineId,
    /// The length of the lease that the primary asks each voter for, in milliseconds; zero for none.
    pub lease_ms: u64,
    /// The generation of the last change of the voters that this node has applied.
    pub voters_version: u64,
    /// The sequence number of `report`, which increases with every new report.
    pub report_seq: u64,
    /// This node's newest report; `None` until the agent has made the first one.
    pub report: Option<Arc<NodeReport>>,
    /// The order to the winner of an election to fetch missing WAL. Only the Raft leader sets an order.
    pub fetch_order: Option<FetchOrder>,
    /// The least time between two heartbeats, for each node that does not get every one.
    pub spacings: Arc<BTreeMap<NodeId, Duration>>,
}

impl OutgoingHeartbeat {
    fn spacing_to(&self, peer: NodeId) -> Duration {
        self.spacings.get(&peer).copied().unwrap_or_default()
    }
}

/// The state from which this node answers heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VoterState {
    /// The cluster of this node; zero until the node belongs to one.
    pub system_id: SystemId,
    /// The persisted seal: the node confirms no primary of a timeline below this one.
    pub sealed: TimelineId,
    /// The generation of the last change of the voters that this node has applied. The node confirms only a primary
    /// that uses the same voters, and no primary at all while this field is `None`.
    pub voters_version: Option<u64>,
    /// The read leases that this node has granted.
    pub grants: Grants,
}

/// The answer of another node to a heartbeat, for the confirmer.
#[derive(Debug, Clone, Copy)]
pub struct Answer {
    pub from: NodeId,
    /// The round of the heartbeat.
    pub round: u64,
    /// The timeline for which the heartbeat asked confirmation.
    pub timeline: TimelineId,
    /// Whether the other node confirms this node as the primary of `timeline`.
    pub confirmed: bool,
    /// When the heartbeat was sent, by the boot-time clock.
    pub sent_at_ms: u64,
    /// The length of the granted lease, in milliseconds; zero for none.
    pub lease_ms: u64,
}

/// The node and the process in which this code runs.
#[derive(Debug, Clone, Copy)]
pub struct LocalNode {
    pub node_id: NodeId,
    pub incarnation: Incarnation,
}

/// The nodes that were removed or replaced, also by `recover`. Their heartbeats are refused.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RemovedNodes {
    nodes: BTreeSet<NodeId>,
    /// The cluster whose state lists `nodes` as former members.
    cluster: SystemId,
    /// Whether `cluster` is only a copy of another cluster. The members of the original then keep running, and are not
    /// told that they were removed.
    is_copy: bool,
}

impl RemovedNodes {
    pub(crate) fn of(state: &ClusterState) -> Self {
        let is_copy = state.predecessor.as_ref().is_some_and(|predecessor| predecessor.successor_kind.is_none());
        Self { nodes: state.former_members.keys().copied().collect(), cluster: state.system_id, is_copy }
    }
}

/// What the heartbeat streams share with each other, the agent and the confirmer.
#[derive(Clone)]
pub struct MeshHandles {
    pub me: LocalNode,
    pub machine: Machine,
    pub peer_filter: Arc<PeerFilter>,
    pub outgoing: watch::Receiver<OutgoingHeartbeat>,
    pub voter_state: watch::Sender<VoterState>,
    /// The former members, which the agent takes from the cluster state.
    pub removed: watch::Sender<RemovedNodes>,
    /// The clusters that are known to be made from this one.
    pub lifecycle: Arc<KnownSuccessors>,
    /// The queue to the agent.
    pub events: mpsc::Sender<MeshEvent>,
    /// The queue to the confirmer.
    pub answers: mpsc::Sender<Answer>,
    /// The last confirmation of this node as the primary; `None` without one. Standbys derive the age of their data
    /// from this confirmation.
    pub confirmed: watch::Receiver<Option<LastConfirmation>>,
    /// The confirmations that other nodes have reported as primaries.
    pub heard: Arc<ReceivedClaims>,
    pub last_replies: Arc<LastReplies>,
    /// Why this node does not take part in the cluster yet. The answers to heartbeats contain this reason.
    pub waiting_for: watch::Sender<Option<String>>,
    pub foreign_heartbeats: ForeignHeartbeats,
    /// `host:port` at which other nodes reach this one.
    pub address: Arc<str>,
    pub observer: Option<Arc<dyn NodeObserver>>,
}

impl MeshHandles {
    /// Fences this node, because the server at a member's `address` belongs to a cluster that was recovered from this one.
    fn note_recovered(&self, system_id: SystemId, address: &str) {
        let source = format!("the server at {address}");
        self.lifecycle.learn([&Successor { system_id, successor_kind: SuccessorKind::Recovered, source }]);
    }

    fn boot_ms(&self) -> u64 {
        boot_ms(&*self.machine.clock)
    }
}

/// The last answer of each node on the heartbeat stream that this node has opened to it.
#[derive(Debug, Default)]
pub struct LastReplies(Mutex<BTreeMap<NodeId, LastReply>>);

#[derive(Debug)]
struct LastReply {
    /// When the answer arrived, plus the pause that is planned before the next heartbeat.
    at: Instant,
    /// Why the answering node does not take part in the cluster yet; empty if the node takes part.
    waiting_for: String,
}

impl LastReplies {
    /// A stream counts as broken after this time without an answer.
    const TIMEOUT: Duration = HEARTBEAT_INTERVAL.saturating_mul(3);
    /// After this time without an answer, a node counts as unreachable, and no longer as [waiting](Self::waiting).
    const WAIT_TIMEOUT: Duration = HEARTBEAT_INTERVAL.saturating_mul(10);

    fn record(&self, peer: NodeId, waiting_for: String, spacing: Duration) {
        self.0.lock().insert(peer, LastReply { at: Instant::now() + spacing, waiting_for });
    }

    /// The nodes that answer heartbeats but make no reports yet, each with its reason.
    pub(crate) fn waiting(&self) -> BTreeMap<NodeId, String> {
        let replies = self.0.lock();
        replies
            .iter()
            .filter(|(_, reply)| !reply.waiting_for.is_empty() && reply.at.elapsed() < Self::WAIT_TIMEOUT)
            .map(|(node, reply)| (*node, reply.waiting_for.clone()))
            .collect()
    }

    /// Whether `peer` has answered recently, so that this node's own stream to `peer` works.
    fn is_recent(&self, peer: NodeId) -> bool {
        let replies = self.0.lock();
        replies.get(&peer).is_some_and(|reply| reply.at.elapsed() < Self::TIMEOUT)
    }
}
