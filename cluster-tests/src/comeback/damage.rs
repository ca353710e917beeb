//! The scene with a damaged file (INV-ONE-FAULT).

use std::fs::File;

use anyhow::{Context, Result};
use tokio::time::sleep;

use super::{BACK_WITHIN, Case, PAUSE_AFTER_HEAL};
use crate::cluster::WAIT_MAX;
use crate::damage::files_by_kind;

impl Case {
    pub(super) async fn forgetful_witness(self) -> Result<()> {
        let Case { mut scenario, primary, .. } = self;
        let cluster = &mut scenario.cluster;
        let standby = if primary == "n1" { "n2" } else { "n1" };
        let log = files_by_kind(cluster.data_dir("n3"))?.remove("raft/N.log").context("a Raft log")?;
        let length = log.metadata()?.len();

        cluster.kill9(standby)?;
        scenario.workload.wait_more(20, 0, WAIT_MAX).await?;
        cluster.kill9("n3")?;
        cluster.kill9(&primary)?;
        sleep(PAUSE_AFTER_HEAL).await;
        File::options().write(true).open(log)?.set_len(length)?;

        cluster.start_node("n3")?;
        cluster.start_node(standby)?;
        // Time enough for the two to elect a primary that lacks commits.
        sleep(BACK_WITHIN).await;
        cluster.start_node(&primary)?;
        cluster.wait_settled().await?;
        scenario.verdict().await?.ensure_no_violations()
    }
}
