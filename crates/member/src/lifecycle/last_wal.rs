//! A primary that stops without a successor first gives its last WAL to the connected standbys and to the archive.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use understudy_rules::lifecycle::Fence;
use understudy_types::{Lsn, NodeId, WatchExt};

use super::ending::{archive_before_stop, must_archive, until};
use crate::node::NodeHandles;
use crate::view::NodeView;

/// How long the standbys get. With the other steps of a stop, that fits into the 30 seconds that a command waits by default.
const SENDING_MAX: Duration = Duration::from_secs(20);
/// They are given up when none has received anything for `primary_timeout` times this number.
const STALLED_TIMEOUTS: u32 = 3;
const FENCING_MAX: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(5);

/// The WAL that only the disk of a stopped server may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeftBehind {
    pub unarchived_bytes: u64,
    /// The connected standby that has got most, and the bytes that it lacks. `None` if one has all, or none was connected.
    pub unsent: Option<(NodeId, u64)>,
}

/// A server that restarts keeps accepting commits meanwhile, and archives them when it is back.
pub async fn hand_out(node: &NodeHandles, restarts: bool) -> LeftBehind {
    if restarts {
        return LeftBehind { unarchived_bytes: 0, unsent: send(node, wal_end(node)).await };
    }

    if node.view.with(|view| must_archive(view)) || !connected(node).is_empty() {
        timeout(FENCING_MAX, end_commits(node)).await.ok();
    }
    // What the archive adds to end its segment is no commit.
    let (unsent, unarchived_bytes) = tokio::join!(send(node, wal_end(node)), archive_before_stop(node));
    LeftBehind { unarchived_bytes, unsent }
}

/// Returns when the last commit is in the WAL.
async fn end_commits(node: &NodeHandles) {
    node.mesh.lifecycle.own_fence.send_replace(Some(Fence::Stopping));
    until(node, |view| view.fence.is_some() || view.primary_of.is_none()).await;
    while node.view.get().engine.as_ref().is_some_and(|engine| engine.is_appending()) {
        sleep(POLL).await;
    }
}

fn wal_end(node: &NodeHandles) -> Lsn {
    node.view.with(|view| view.engine.as_ref().map_or(Lsn::INVALID, |engine| engine.wal().end().lsn))
}

/// The standbys that stream from this primary, with the WAL that each has flushed.
fn connected(node: &NodeHandles) -> BTreeMap<NodeId, Lsn> {
    let standbys = node.upstream.sync().map(|sync| sync.status().standbys).unwrap_or_default();
    standbys.into_iter().filter(|(_, it)| it.connection.is_some()).map(|(id, it)| (id, it.ack.flush)).collect()
}

/// Waits while connected standbys get closer to `end`. Returns [`LeftBehind::unsent`].
async fn send(node: &NodeHandles, end: Lsn) -> Option<(NodeId, u64)> {
    let began = Instant::now();
    let mut flushed = BTreeMap::new();
    let mut progress = Vec::new();
    let mut progressed_at = began;
    loop {
        let view = node.view.get();
        let connected = connected(node);
        let behind = connected.iter().filter(|(id, lsn)| **lsn < end && view.health.runs(**id));
        let present: Vec<_> = behind.map(|(id, lsn)| (*lsn, received_bytes(&view, *id))).collect();
        flushed.extend(connected);
        if present != progress {
            progress = present;
            progressed_at = Instant::now();
        }

        let stalled_after = Duration::from_millis(view.cluster.settings.primary_timeout_ms) * STALLED_TIMEOUTS;
        if progress.is_empty() || progressed_at.elapsed() >= stalled_after || began.elapsed() >= SENDING_MAX {
            break;
        }
        sleep(POLL).await;
    }

    let (standby, lsn) = flushed.into_iter().max_by_key(|(_, lsn)| *lsn).filter(|(_, lsn)| *lsn < end)?;
    let bytes = end.saturating_since(lsn);
    let name = node.view.with(|view| view.cluster.name_of(standby));
    tracing::warn!(best = %name, bytes, "stopping although no standby has the last wal");
    Some((standby, bytes))
}

/// On a thin link, this grows long before a large record is complete.
fn received_bytes(view: &NodeView, standby: NodeId) -> Option<u64> {
    view.health.of(standby)?.report.wal.received_bytes
}
