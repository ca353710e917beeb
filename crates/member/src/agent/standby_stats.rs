//! Statistics of the replication streams to the standbys, for monitoring only.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use understudy_rules::sync::{AckPosition, ConnectionId, Lag, LagTracker};
use understudy_types::{Lsn, NodeId};

/// The statistics of one timeline.
#[derive(Default)]
pub struct StandbyStats {
    /// The last connection of each node, kept after it has ended.
    by_node: BTreeMap<NodeId, Stream>,
}

struct Stream {
    connection: ConnectionId,
    address: Option<SocketAddr>,
    since_ms: i64,
    sent: Lsn,
    reply_time_ms: Option<i64>,
    lag: LagTracker,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StreamStats {
    /// From where the standby has connected; `None` if the transport does not tell.
    pub address: Option<SocketAddr>,
    /// When the connection began, Unix time in milliseconds.
    pub since_ms: i64,
    /// The end of the WAL that was sent.
    pub sent: Lsn,
    /// When the last acknowledgement arrived, Unix time in milliseconds; `None` if there was none.
    pub reply_time_ms: Option<i64>,
    pub lag: Lag,
}

impl StandbyStats {
    pub fn connected(&mut self, connection: ConnectionId, node: NodeId, address: Option<SocketAddr>, since_ms: i64) {
        let (sent, reply_time_ms, lag) = (Lsn::INVALID, None, LagTracker::default());
        self.by_node.insert(node, Stream { connection, address, since_ms, sent, reply_time_ms, lag });
    }

    fn stream(&mut self, connection: ConnectionId) -> Option<&mut Stream> {
        self.by_node.values_mut().find(|stream| stream.connection == connection)
    }

    /// All WAL up to `sent` was sent. `now_us` is a monotonic clock of the caller.
    pub fn sent(&mut self, connection: ConnectionId, sent: Lsn, now_us: u64) {
        if let Some(stream) = self.stream(connection) {
            stream.sent = stream.sent.max(sent);
            stream.lag.sent(sent, now_us);
        }
    }

    /// The standby has acknowledged `ack`. `now_us` is the same clock as in [`StandbyStats::sent`].
    pub fn acked(&mut self, connection: ConnectionId, ack: AckPosition, now_us: u64, unix_ms: i64) {
        if let Some(stream) = self.stream(connection) {
            // The standby may already have had more WAL when it connected than was sent since.
            stream.sent = stream.sent.max(ack.write);
            stream.reply_time_ms = Some(unix_ms);
            stream.lag.acked(ack, now_us);
        }
    }

    /// The statistics of the last connection of `node`; `None` if it was never connected.
    pub fn of(&self, node: NodeId, now_us: u64) -> Option<StreamStats> {
        self.by_node.get(&node).map(|stream| StreamStats {
            address: stream.address,
            since_ms: stream.since_ms,
            sent: stream.sent,
            reply_time_ms: stream.reply_time_ms,
            lag: stream.lag.lag(now_us),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_connection_of_a_node_counts() {
        let (node, ack) =
            (NodeId::new(2), AckPosition { write: Lsn::new(90), flush: Lsn::new(80), apply: Lsn::new(70) });
        let mut stats = StandbyStats::default();
        assert_eq!(stats.of(node, 0), None);
        stats.connected(ConnectionId::new(1), node, None, 1_000);
        stats.connected(ConnectionId::new(2), node, None, 2_000);
        stats.sent(ConnectionId::new(1), Lsn::new(500), 10);
        stats.sent(ConnectionId::new(2), Lsn::new(90), 10);
        stats.acked(ConnectionId::new(2), ack, 25, 2_015);
        let lag = Lag { write_us: Some(15), flush_us: Some(20), apply_us: Some(20) };
        let expected =
            StreamStats { address: None, since_ms: 2_000, sent: Lsn::new(90), reply_time_ms: Some(2_015), lag };
        assert_eq!(stats.of(node, 30), Some(expected));
    }
}
