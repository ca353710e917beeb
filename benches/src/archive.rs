//! Measures what archiving costs: the rate of commits without and with an archive, in turns.
//!
//! The speed of a shared machine changes while it is measured, so each rate with an archive is compared with the one
//! just before it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::Cluster;
use serde::Serialize;

use crate::figures::median;
use crate::workloads::{Clients, batches};

const ROUNDS: usize = 6;
const CLIENTS: usize = 16;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The median of all rounds.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Archiving {
    /// Batches per second without an archive.
    pub off_per_second: f64,
    /// Batches per second with an archive.
    pub on_per_second: f64,
    /// The rate with an archive divided by the one without.
    pub ratio: f64,
    /// The number of segments that were archived.
    pub segments: u64,
}

async fn set_url(cluster: &Cluster, url: &str) -> Result<String> {
    let primary = cluster.wait_settled().await?;
    let client = cluster.client(&primary, ANSWER_TIMEOUT);
    client.set_settings(&[("archive_url", url)]).await.context("cannot change archive_url")?;
    Ok(primary)
}

/// Archives to a directory on the disk of the servers.
pub async fn measure(cluster: &Cluster, clients: &Clients, window: Duration) -> Result<Archiving> {
    let dir = cluster.dir().join("archive");
    std::fs::create_dir(&dir).context("cannot create the archive")?;
    let url = format!("file://{}", dir.display());
    let (mut off, mut on, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        set_url(cluster, "").await?;
        let without = batches(clients, CLIENTS, window).await?.per_second;
        set_url(cluster, &url).await?;
        let with = batches(clients, CLIENTS, window).await?.per_second;
        ensure!(without > 0.0, "nothing was committed");
        off.push(without);
        on.push(with);
        ratios.push(with / without);
    }
    let primary = cluster.wait_settled().await?;
    let status = cluster.client(&primary, ANSWER_TIMEOUT).status().await?;
    let segments = status.archive.context("there is no archive")?.archived_segments;
    ensure!(segments > 0, "nothing was archived");
    // Otherwise a standby in a later measurement would catch up from the archive, and never be seeded.
    set_url(cluster, "").await?;
    Ok(Archiving { off_per_second: median(off), on_per_second: median(on), ratio: median(ratios), segments })
}
