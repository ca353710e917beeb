//! What a node knows about the other nodes from their heartbeats: raw facts, from which [`crate::health::assess`] draws the conclusions.
//!
//! Times are milliseconds of the observing node's monotonic clock. They are never compared with times of another node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use understudy_types::{ClusterVersion, Generation, Incarnation, Lsn, NodeId, Position, TimelineId};

use crate::lifecycle::Successors;
use crate::resources::disk::DiskSpace;
use crate::retention::archive::ArchiveReport;
use crate::sync::async_lag::RecentPadding;

/// The input of [`crate::health::assess::assess`], besides the cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Observations {
    /// The observing node.
    pub me: NodeId,
    /// When the observing node applied the last BeginElection or Promote, or its first cluster state after its start.
    pub phase_since_ms: u64,
    /// All nodes that have ever sent a heartbeat, and the observing node itself.
    pub nodes: BTreeMap<NodeId, NodeObservation>,
}

/// The last report of a node, and the connection to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeObservation {
    /// When the last heartbeat arrived, plus the silence that is planned after it. The current time for the observing node.
    pub heard_at_ms: u64,
    /// When the first heartbeat arrived after the last pause or restart of the node.
    pub heard_since_ms: u64,
    /// Whether the observing node has an open heartbeat stream to the node.
    pub connected: bool,
    /// Whether the last connection attempt was refused because no process listens there.
    pub refused: bool,
    pub inbound: InboundStream,
    pub report: Arc<NodeReport>,
}

/// The heartbeat stream that a node opens to the advertised address of the observing process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum InboundStream {
    #[default]
    NotYet,
    Open,
    Closed,
}

impl NodeObservation {
    /// What a node observes of itself.
    pub fn own(report: Arc<NodeReport>, now_ms: u64) -> Self {
        Self {
            heard_at_ms: now_ms,
            heard_since_ms: 0,
            connected: true,
            refused: false,
            inbound: InboundStream::Open,
            report,
        }
    }
}

/// The state that a node sends with every heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeReport {
    pub incarnation: Incarnation,
    /// The newest cluster version that the node's program supports.
    pub newest_version: ClusterVersion,
    /// How much longer the node runs this binary before the cluster may rise to that version ([`crate::upgrade`]).
    pub trial_left_ms: u64,
    pub role: NodeRole,
    /// The timeline that a primary opened, or that a standby follows; zero for none.
    pub timeline: TimelineId,
    /// The generation of the cluster state that the node has applied.
    pub generation: Generation,
    /// The index of the last Raft entry that the node has applied; zero if unknown.
    pub raft_applied: u64,
    /// Whether a majority has confirmed this primary within `primary_timeout`, or the primary opened its timeline less
    /// than that ago ([`crate::reads::confirm::Confirmation::is_confirmed`]). Always true for other nodes.
    pub confirmed: bool,
    /// The node was started with `no_sync`, so the primary keeps it off the sync list. Its tag in the cluster state
    /// changes afterwards ([`crate::state::command::Command::Retag`]). Also set while the node waits to replace unreadable data.
    pub no_sync: bool,
    /// Set after the node sealed for an election: it acknowledges nothing below this timeline (INV-SEALED).
    pub seal: Option<Seal>,
    /// The remaining time of the leases that the node granted as a voter, in milliseconds; zero if none runs
    /// ([`crate::reads::read_lease`]). In a report with a complete seal, the value was read after the seal.
    pub lease_left_ms: u64,
    pub wal: WalReport,
    pub peers: PeerReport,
    pub health: HealthReport,
    pub archive: ArchiveReport,
    pub stream_state: StreamState,
    /// The stream comes from another standby, not from the primary ([`crate::members::cascade`]).
    pub is_relayed: bool,
    /// `None` if the node is not being seeded.
    pub seed: Option<SeedProgress>,
    /// Encoded values that the node reports for display. No rule reads them.
    pub facts: Vec<u8>,
    pub successors: Successors,
    /// The server has begun to stop. It still seals and serves its WAL, but is no candidate.
    pub is_stopping: bool,
    /// From the last promotion that this node has proposed as the Raft leader.
    pub passed_over: Option<PassedOver>,
}

impl NodeReport {
    /// Whether the node is the primary of `timeline` and has opened it.
    pub fn has_opened(&self, timeline: TimelineId) -> bool {
        self.role == NodeRole::Primary && self.timeline == timeline
    }

    /// Whether the node's WAL, if it has one, contains all that the node has acknowledged, and stays as it is. A guard that knows
    /// the cluster asks [`ClusterState::counts_wal_of`](crate::state::ClusterState::counts_wal_of).
    pub fn has_usable_wal(&self) -> bool {
        !self.health.damaged && self.health.stays_out.is_none()
    }

    /// Whether this report differs from the `old` one in something that other nodes may be waiting for.
    pub fn differs_urgently_from(&self, old: &Self) -> bool {
        old.incarnation != self.incarnation
            || old.role != self.role
            || old.timeline != self.timeline
            || old.seal != self.seal
            || old.is_stopping != self.is_stopping
            || old.passed_over != self.passed_over
            || old.health.damaged != self.health.damaged
            || old.peers.lost != self.peers.lost
            || old.peers.exceeded_timeout_ms().is_some() != self.peers.exceeded_timeout_ms().is_some()
            || old.confirmed != self.confirmed
            || old.health.failed_to_open != self.health.failed_to_open
            || old.health.without_standbys != self.health.without_standbys
            || old.health.could_not_fetch != self.health.could_not_fetch
            || old.health.stays_out != self.health.stays_out
            || old.health.unreadable != self.health.unreadable
            || old.health.directory_gone != self.health.directory_gone
            || old.wal.needed_from != self.wal.needed_from
            || old.peers.raft_leader != self.peers.raft_leader
            || (old.lease_left_ms == 0) != (self.lease_left_ms == 0)
            // An election waits until fetched WAL is flushed.
            || (self.seal.is_some_and(|seal| seal.complete)
                && (old.wal.end, old.wal.flush_lsn) != (self.wal.end, self.wal.flush_lsn))
    }
}

/// The positions in a node's WAL. All are zero while its data is not open, and on a witness.
///
/// The fields are read one after the other while the WAL grows, so their order holds for the node, but not within one report. After a
/// complete seal, the WAL stands still unless the node fetches. An LSN can be compared with that of another node only by
/// [`TimelineHistory::position`](understudy_types::TimelineHistory::position), because timelines use LSNs again.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WalReport {
    /// The end of the written WAL and the timeline of its last record. It goes back only when the node gives up WAL that is not
    /// on the timeline history, or is seeded.
    pub end: Position,
    /// The WAL up to here survives a crash, and only this part counts in an election.
    ///
    /// Invariant: at most `end`, and equal to it after a complete seal or fetch.
    pub flush_lsn: Lsn,
    /// Readers of this node see the commits up to here.
    ///
    /// Invariant: at most `safe_lsn` (INV-VISIBLE). If it lies beyond the node's position on the history, the node needs a seed.
    pub apply_lsn: Lsn,
    /// The highest safe LSN that the node knows.
    ///
    /// Invariant: no failover takes WAL up to here back, except in mode `async` or with an accepted loss (INV-DURABLE).
    pub safe_lsn: Lsn,
    /// WAL from this LSN on must be kept for the node, because it is being seeded or does not stream yet after that.
    pub needed_from: Option<Lsn>,
    /// The lowest position at which a scan of the node runs: the primary must keep history from there on.
    pub scans_from: Option<Lsn>,
    /// On the timeline of `end`. Only a primary in mode `async` reports any.
    pub padding: RecentPadding,
    /// Rises while WAL arrives, also within a record, and may begin again at zero. `None` while the data is not open.
    pub received_bytes: Option<u64>,
}

/// Which other nodes a node hears and reaches.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PeerReport {
    /// The nodes whose heartbeats arrived within `primary_timeout`.
    pub hears: BTreeSet<NodeId>,
    /// The nodes to which this node has lost its connection and cannot reconnect. Their heartbeats may still arrive.
    pub lost: BTreeSet<NodeId>,
    /// The time since the last heartbeat or WAL from the current primary, in milliseconds. Without any, the time since the
    /// node's start or since the promotion, whichever is later. Zero for the primary itself. The current primary is
    /// that of [`NodeReport::generation`].
    pub primary_heard_ms_ago: u64,
    /// The silence after which this node suspects the primary, if that is less than `primary_timeout` ([`crate::health::silence`]).
    pub short_timeout_ms: Option<u64>,
    /// The Raft leader that the node knows.
    pub raft_leader: Option<NodeId>,
    /// On the Raft leader: the members that have not answered its messages for [`crate::health::assess::raft_silence_ms`].
    pub raft_silent: BTreeSet<NodeId>,
}

impl PeerReport {
    /// The short timeout, if the primary has been silent for so long.
    pub fn exceeded_timeout_ms(&self) -> Option<u64> {
        self.short_timeout_ms.filter(|timeout_ms| self.primary_heard_ms_ago >= *timeout_ms)
    }
}

/// What is wrong with a node's data and its disk.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HealthReport {
    /// The node's WAL may lack something that the node acknowledged.
    pub damaged: bool,
    /// How often the node was marked as damaged.
    pub damage_epoch: u64,
    /// Why the node is out of service until it is repaired or seeded; `None` if it is in service.
    pub stays_out: Option<String>,
    /// The last timeline that the node was promoted to, if it failed to open it.
    pub failed_to_open: Option<TimelineId>,
    /// The election in which the node was told to fetch WAL and failed at least once.
    pub could_not_fetch: Option<TimelineId>,
    pub space: DiskSpace,
    /// How long WAL has been waiting without any flush, in milliseconds. A high value means that the disk hangs.
    pub flush_stuck_ms: u64,
    /// How long safe commits have been waiting without any being applied, in milliseconds.
    pub apply_stuck_ms: u64,
    /// How long the node has applied no Raft entry although another member has applied more, in milliseconds.
    pub raft_stuck_ms: u64,
    /// The data directory, or a part of it, is no longer at its path.
    pub directory_gone: bool,
    /// A second process of this member runs, and is refused ([`crate::members::roster`]).
    pub has_copy: bool,
    /// The last timeline on which commits waited for long, because too few standbys had a stream from this primary.
    pub without_standbys: Option<TimelineId>,
    /// What the node cannot read. It works with the rest, and its WAL still counts.
    pub unreadable: Option<String>,
    /// The median duration of the last flushes of the WAL; `None` until there were several.
    pub flush_ms: Option<u64>,
    /// The bytes a second that the store asks for; `None` while its compactions keep up.
    pub store_rate: Option<u64>,
    /// The last timeline of this primary, if its disk was [too slow](crate::health::slow_disk) at the end.
    pub slow_disk: Option<TimelineId>,
}

/// The state of a replication stream, like `pg_stat_replication.state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum StreamState {
    /// Not connected, the handshake is not complete, or the upstream is ending the stream.
    #[default]
    Startup,
    /// The standby has not caught up yet.
    Catchup,
    /// The standby has caught up at least once since it connected.
    Streaming,
}

impl StreamState {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Startup => "startup",
            Self::Catchup => "catchup",
            Self::Streaming => "streaming",
        }
    }
}

/// The progress of seeding. Only displayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SeedProgress {
    /// The sending node; `None` between two attempts.
    pub source: Option<NodeId>,
    /// The size of all needed files; zero until it is known.
    pub bytes_total: u64,
    /// The part of `bytes_total` that is present, reused or received.
    pub bytes_done: u64,
    /// The part of `bytes_total` that was already present and need not be sent.
    pub bytes_reused: u64,
}

/// The role that a node has now. Its assigned role is in the cluster state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NodeRole {
    /// It has opened its timeline.
    Primary,
    /// Any other node with data.
    #[default]
    Standby,
    /// It votes, seals and confirms, but holds no data.
    Witness,
}

/// A node's promise not to support any older timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seal {
    /// The node acknowledges, grants and confirms nothing below this timeline. Persisted before it is reported.
    pub timeline: TimelineId,
    /// All WAL written before the seal is flushed and the walreceiver is stopped, so [`WalReport::end`] is final. An incomplete
    /// seal does not count in an election.
    pub complete: bool,
}

/// Why an election did not choose the node that was asked for. Only displayed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PassedOver {
    /// The timeline of the election.
    pub timeline: TimelineId,
    pub node: NodeId,
    pub why: String,
}

/// The Raft leader's order to the winner of an election to fetch missing WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchOrder {
    /// The timeline of the election.
    pub election: TimelineId,
    pub winner: NodeId,
    pub source: NodeId,
    /// The end of the WAL to fetch (S).
    pub until: Lsn,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_is_urgent_only_on_a_sealed_node() {
        for complete in [true, false] {
            let old =
                NodeReport { seal: Some(Seal { timeline: TimelineId::FIRST, complete }), ..NodeReport::default() };
            let flushed = NodeReport { wal: WalReport { flush_lsn: Lsn::new(9), ..old.wal.clone() }, ..old.clone() };
            assert_eq!(flushed.differs_urgently_from(&old), complete);
        }
    }
}
