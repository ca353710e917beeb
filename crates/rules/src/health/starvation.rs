//! Finds the standbys that *starve*: WAL is due to them, and they receive nothing.
//!
//! A connection proves little, because a link that drops large packets still passes every handshake. So only bytes count, also
//! those of an unfinished record. The observer keeps the time for each standby, so that neither a new connection nor a restart of
//! the standby resets it.

use std::collections::BTreeMap;

use understudy_types::{Lsn, NodeId, TimelineId};

use crate::health::assess::Health;
use crate::health::observation::NodeReport;
use crate::settings::Settings;

/// What the standbys receive from one primary.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Starvation {
    timeline: TimelineId,
    standbys: BTreeMap<NodeId, Intake>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Intake {
    end: Lsn,
    received_bytes: u64,
    /// Since when WAL is due and nothing has arrived.
    waits_since_ms: Option<u64>,
    starves: bool,
}

impl Starvation {
    pub fn next(
        &self,
        settings: &Settings,
        primary: &NodeReport,
        nodes: &BTreeMap<NodeId, Health>,
        now_ms: u64,
    ) -> Self {
        // Zero means never. A standby is not given up before one of the two ends would give up its stream.
        let limit_ms = match (settings.wal_sender_timeout_ms, settings.wal_receiver_timeout_ms) {
            (0, 0) => u64::MAX,
            (0, timeout_ms) | (timeout_ms, _) => timeout_ms,
        };

        let intake = |node: &NodeId, health: &Health| {
            let wal = &health.report.wal;
            let before = self.standbys.get(node).copied().filter(|_| self.timeline == primary.timeline);
            let before = before.filter(|before| wal.end.lsn <= before.end);
            let Some(received_bytes) = wal.received_bytes else { return before };

            // A standby that waits for its own disk may have stopped reading.
            let is_due = wal.end.lsn < primary.wal.end.lsn && wal.flush_lsn >= wal.end.lsn;
            let unchanged = before.filter(|before| received_bytes <= before.received_bytes);
            let waits_since_ms = is_due.then(|| unchanged.and_then(|before| before.waits_since_ms).unwrap_or(now_ms));

            // An old report says nothing about the time after it.
            let reported_at_ms = now_ms.saturating_sub(health.age_ms);
            let starves = waits_since_ms.is_some_and(|since_ms| reported_at_ms.saturating_sub(since_ms) >= limit_ms);
            Some(Intake { end: wal.end.lsn, received_bytes, waits_since_ms, starves })
        };

        let standbys = nodes.iter().filter_map(|(node, health)| Some((*node, intake(node, health)?))).collect();
        Self { timeline: primary.timeline, standbys }
    }

    /// Each with the end of its WAL.
    pub fn starving(&self) -> impl Iterator<Item = (NodeId, Lsn)> {
        self.standbys.iter().filter(|(_, intake)| intake.starves).map(|(node, intake)| (*node, intake.end))
    }
}
