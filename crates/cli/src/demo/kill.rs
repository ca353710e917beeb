//! One round of the demo: kills the primary under load, waits for the new primary, and restarts the killed node.

use std::time::Instant;

use anyhow::Result;
use serde::Serialize;
use understudy_api::v1::TimelineEntry;
use understudy_types::{Lsn, TimelineId, millis};

use super::cluster::Cluster;
use super::load::Loader;
use super::report::Narrator;
use super::{POLL, WAIT_MAX};

/// Records that must be acknowledged before the kill, so that the kill interrupts a running load.
const RECORDS_BEFORE: usize = 500;
/// Records that must be acknowledged after the kill before the killed node is restarted.
const RECORDS_AFTER: usize = 1_000;

/// The result of one kill, as the JSON report shows it.
#[derive(Debug, Clone, Serialize, PartialEq, Eq)]
pub struct Kill {
    /// The node that was killed.
    pub primary: String,
    pub promoted: String,
    /// The timeline that the new primary opened.
    pub timeline: u32,
    pub switch_lsn: String,
    /// The reason for the election, as the cluster recorded it.
    pub reason: String,
    /// From the last acknowledgement on the old timeline to the first one on the new timeline.
    pub write_gap_ms: u64,
    /// Whether the killed node is streaming and in the sync list again.
    pub rejoined: bool,
    /// From the restart until the node rejoined, or until the demo stopped waiting for it.
    pub rejoin_ms: u64,
}

/// Kills the primary of a settled cluster. This is kill `number` of `of`.
pub async fn round(
    cluster: &mut Cluster,
    loader: &mut Loader,
    number: u32,
    of: u32,
    narrator: Narrator,
) -> Result<Kill> {
    loader.wait_more(RECORDS_BEFORE).await?;
    // On a busy machine, the primary may have changed under the load, so it is determined right before the kill.
    let (primary, old) = cluster.wait_settled().await?;
    cluster.kill(&primary)?;
    narrator.killed(number, of, &primary, old, loader.ledger.values.len());

    let first = "the first acknowledgement after the kill";
    let (timeline, gap) = loader.wait_for(first, |ledger| ledger.gap_after(old)).await?;
    let entry = history_entry(cluster, timeline).await?;
    narrator.promoted(&entry, gap, old);

    loader.wait_more(RECORDS_AFTER).await?;
    let restarted = Instant::now();
    cluster.start_node(&primary)?;
    let waited = cluster.wait_rejoined(&primary).await;
    let rejoin = restarted.elapsed();
    narrator.rejoined(&primary, &waited, rejoin);
    Ok(Kill {
        primary,
        promoted: entry.node,
        timeline: timeline.get(),
        switch_lsn: Lsn::new(entry.switch_lsn).to_string(),
        reason: entry.reason,
        write_gap_ms: millis(gap),
        rejoined: waited.is_ok(),
        rejoin_ms: millis(rejoin),
    })
}

/// The timeline's entry in the cluster's history, from the first node that has it.
async fn history_entry(cluster: &Cluster, timeline: TimelineId) -> Result<TimelineEntry> {
    let deadline = Instant::now() + WAIT_MAX;
    while Instant::now() < deadline {
        let histories = cluster.client().history().await.into_iter().filter_map(|node| node.answer.ok());
        let mut entries = histories.flat_map(|history| history.entries);
        if let Some(entry) = entries.find(|entry| entry.timeline == timeline.get()) {
            return Ok(entry);
        }
        tokio::time::sleep(POLL).await;
    }
    anyhow::bail!("no node lists timeline {timeline} in its history")
}
