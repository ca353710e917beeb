//! The inputs of a walreceiver, and the actions that it requests from its caller.

use bytes::Bytes;
use understudy_rules::settings::Settings;
use understudy_types::{Incarnation, Lsn, NodeId, SystemId, TimelineHistory, TimelineId};

use crate::message::{FetchRange, Start, WalFormat};

/// The standby, and the primary that it follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiverConfig {
    pub system_id: SystemId,
    pub format: WalFormat,
    /// The standby.
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// How often the standby's WAL was marked as damaged.
    pub damage_epoch: u64,
    /// The timeline of the primary to follow. Ignored during a fetch.
    pub timeline: TimelineId,
    /// The timeline for which the standby has sealed; zero without a seal.
    pub sealed: TimelineId,
    /// Set for the winner of an election, which fetches WAL from a sealed node.
    pub fetch: Option<FetchRange>,
    pub timing: ReceiverTiming,
}

/// The timeouts and intervals of a walreceiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiverTiming {
    /// `wal_receiver_timeout`: the connection is closed after this time without a byte. Zero disables the timeout.
    pub timeout_ms: u64,
    /// `wal_receiver_status_interval`: the longest time between two acknowledgements. If it is zero, acknowledgements
    /// are sent only when a position has moved.
    pub status_interval_ms: u64,
    /// The time limit for connecting, including the upstream's answer.
    pub connect_timeout_ms: u64,
    /// The pause after the first failed attempt. It doubles with every further failure.
    pub pause_min_ms: u64,
    pub pause_max_ms: u64,
}

impl From<&Settings> for ReceiverTiming {
    fn from(settings: &Settings) -> Self {
        Self {
            timeout_ms: settings.wal_receiver_timeout_ms,
            status_interval_ms: settings.wal_receiver_status_interval_ms,
            // This takes three round trips with TLS, and few bytes. The upper limit suits the longest supported round trip.
            connect_timeout_ms: settings.primary_timeout_ms.clamp(3_000, 10_000),
            // Commits may wait for this standby.
            pause_min_ms: 4,
            pause_max_ms: 1_000,
        }
    }
}

impl Default for ReceiverTiming {
    fn default() -> Self {
        Self::from(&Settings::default())
    }
}

/// The positions of the standby's own WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPositions {
    /// The timeline of the last record, or a later one that was begun at the end of the WAL.
    pub timeline: TimelineId,
    /// The end of the WAL in memory.
    pub end: Lsn,
    /// The end of the WAL that is written to files.
    pub written: Lsn,
    pub flushed: Lsn,
    pub applied: Lsn,
}

/// What the caller must do. The order matters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Open a stream with this first message, over the existing connection if there is one.
    Connect(Start),
    /// Close the stream and the connection.
    Disconnect,
    /// Append whole records to the standby's WAL, then call [`super::WalReceiver::appended`] or
    /// [`super::WalReceiver::log_failed`]. `start` is the end of the WAL.
    Append { start: Lsn, bytes: Bytes },
    /// Raise the safe LSN.
    AdvanceSafe(Lsn),
    /// Begin the latest timeline of this history at the end of the standby's WAL, then call
    /// [`super::WalReceiver::switched`] or [`super::WalReceiver::log_failed`].
    SwitchTimeline(TimelineHistory),
}
