//! Runs the audit of WAL files on a cluster, against the timeline history that its primary reports.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use understudy_api::v1::HistoryResponse;
use understudy_types::{Lsn, SegmentSize, SystemId, TimelineHistory, TimelineId, TimelineSwitch};
use understudy_wal::audit::Audit;
pub use understudy_wal::audit::Findings;

use crate::cluster::Cluster;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Audits the WAL of all nodes that are not excluded, up to an LSN that all of them have applied. Also returns the
/// timeline history of the primary.
pub async fn audit(cluster: &Cluster, primary: &str, upto: Lsn) -> Result<(TimelineHistory, Findings)> {
    let client = cluster.client(primary, ANSWER_TIMEOUT);
    let status = client.status().await.context("cannot get the primary's status")?;
    let system_id: SystemId = status.system_id.parse().context("the primary's status has an invalid system id")?;
    let timelines = timelines(&client.history().await.context("cannot get the primary's history")?)?;

    let folder = |name: &str| cluster.data_dir(name).join("wal");
    let audit = Audit { system_id, segment_size: segment_size(&folder(primary))?, timelines: timelines.clone(), upto };
    let folders: Vec<_> = cluster.with_data().into_iter().map(|name| (name.clone(), folder(&name))).collect();
    let findings =
        tokio::task::spawn_blocking(move || audit.run(&folders)).await.context("the WAL audit panicked")??;
    Ok((timelines, findings))
}

pub fn timelines(response: &HistoryResponse) -> Result<TimelineHistory> {
    let switches = response.entries.iter().map(|entry| TimelineSwitch {
        timeline: TimelineId::new(entry.timeline),
        parent: TimelineId::new(entry.parent),
        switch_lsn: Lsn::new(entry.switch_lsn),
    });
    TimelineHistory::try_from(switches.collect::<Vec<_>>()).context("the node returned an invalid timeline history")
}

/// Determines the segment size from the length of a segment file.
pub fn segment_size(folder: &Path) -> Result<SegmentSize> {
    let entries = std::fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))?;
    for entry in entries {
        let entry = entry.with_context(|| format!("cannot list {}", folder.display()))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.len() == 24 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let bytes = entry.metadata().with_context(|| format!("cannot get the size of {name}"))?.len();
            return SegmentSize::new(bytes).with_context(|| format!("segment {name}"));
        }
    }
    anyhow::bail!("{} contains no WAL segment", folder.display())
}
