//! INV-PROOF: faults that go away, where the other nodes only seem to have everything.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::damage::{Harm, PassingFault};

use crate::backup::recovery::understudy;
use crate::membership::members::at;

/// How long a node gets to make a wrong repair.
const TEMPTATION: Duration = Duration::from_secs(4);

/// n1 is the primary, n2 its standby, and n3 a witness.
async fn pair() -> Result<Cluster> {
    let options = Options::default().node("n1", &["--failover-priority", "1000"]).node("n3", &["--witness"]);
    let cluster = Cluster::start(&options).await?;
    ensure!(cluster.wait_settled().await? == "n1", "n1 is not the primary");
    Ok(cluster)
}

async fn finish_with_order(cluster: Cluster) -> Result<()> {
    cluster.wait_settled().await?;
    assert_eq!(at(&cluster, &["get", "order"]).await?.trim(), "paid");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_wal_that_opens_still_counts_when_its_promises_return() -> Result<()> {
    let mut cluster = pair().await?;
    at(&cluster, &["put", "order", "paid"]).await?;
    cluster.kill9_all()?;
    let fault = PassingFault::inflict(Harm::Deleted, &cluster.data_dir("n1").join("promises"))?;
    fs::remove_file(cluster.data_dir("n2").join("wal/watermark"))?;

    cluster.start_all()?;
    cluster.wait_for_log("n1", "waits for intact members").await?;
    fault.take_away()?;
    finish_with_order(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_that_returns_after_its_replacement_does_not_count() -> Result<()> {
    let mut cluster = pair().await?;
    let wal = cluster.data_dir("n2").join("wal");
    let disk = cluster.dir().join("disk");
    cluster.kill9("n2")?;
    fs::rename(&wal, &disk)?;
    cluster.start_node("n2")?;
    cluster.wait_settled().await?;
    at(&cluster, &["put", "order", "paid"]).await?;

    cluster.kill9_all()?;
    fs::remove_dir_all(&wal)?;
    fs::rename(&disk, &wal)?;
    let dir = cluster.data_dir("n2").display().to_string();
    for command in [&["recover", "--yes", "--replace"][..], &["dump", "--salvage"]] {
        let said = understudy(&[command, &["--data-dir", &dir]].concat()).await;
        ensure!(said.as_ref().is_err_and(|error| error.to_string().contains("below the mount point")), "{said:?}");
    }

    cluster.start_node("n2")?;
    cluster.start_node("n3")?;
    cluster.wait_for_log("n2", "below the mount point").await?;

    cluster.start_node("n1")?;
    finish_with_order(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_standby_waits_for_its_disk_beside_a_healthy_primary() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default().node("n3", &["--recovery-min-apply-delay", "1h"])).await?;
    at(&cluster, &["put", "order", "paid"]).await?;
    cluster.kill9("n3")?;
    let fault = PassingFault::inflict(Harm::Deleted, &cluster.data_dir("n3").join("wal/watermark"))?;

    cluster.start_node("n3")?;
    cluster.wait_for_log("n3", "does not open").await?;
    let repaired = tokio::time::timeout(TEMPTATION, cluster.wait_for_log("n3", "set aside")).await;
    ensure!(repaired.is_err(), "n3 has given up its delayed data");
    fault.take_away()?;
    finish_with_order(cluster).await
}
