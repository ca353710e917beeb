//! WAL is kept for a member that is away, so that it streams again instead of being seeded (INV-RETAIN).

use std::time::Duration;

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id, read_options, refusal};
use understudy_api::error::Reason;
use understudy_api::v1;

use crate::replication::seeding::{ASKED, SEEDED, fill, options_with_little_wal};

const POLL: Duration = Duration::from_millis(100);

/// Waits until watches need none of the WAL so far, and `node` has made a checkpoint after that.
async fn wait_until_wal_is_removable(cluster: &Cluster, primary: &str, node: &str) -> Result<()> {
    let put = async || cluster.client(primary, WAIT_MAX).commit(put_request(random_request_id(), b"key", b"")).await;
    let at = v1::ReadOptions { at: put().await?.position, ..read_options(v1::Consistency::At) };
    let client = cluster.client(node, WAIT_MAX);
    let is_too_old = |status| refusal(&status).is_some_and(|error| error.reason == Reason::PositionTooOld);
    let passed = async {
        while !client.read(b"key", at.clone()).await.is_err_and(is_too_old) {
            put().await?;
            tokio::time::sleep(POLL).await;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(WAIT_MAX, passed).await??;
    let checkpoints = || cluster.log(node).matches("redo=").count();
    let before = checkpoints();
    put().await?;
    cluster.wait_for("a checkpoint", WAIT_MAX, |_| (checkpoints() > before).then_some(())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_was_away_streams_from_a_new_primary_that_has_restarted_meanwhile() -> Result<()> {
    let mut cluster = Cluster::start(&options_with_little_wal()).await?;
    let settings = [("max_slot_wal_keep_size", "1GiB"), ("history_retention", "1s"), ("checkpoint_timeout", "1s")];
    let primary = cluster.wait_settled().await?;
    cluster.client(&primary, WAIT_MAX).set_settings(&settings).await?;
    cluster.kill9(SEEDED)?;
    fill(&cluster, "away", 10).await?;
    let primary = cluster.wait_for("a primary", WAIT_MAX, |view| view.writable_primary()).await?;
    let other = if primary == "n1" { "n2" } else { "n1" };
    // So far the node knows where n3 is; after its restart it does not.
    wait_until_wal_is_removable(&cluster, &primary, other).await?;
    cluster.stop_node(other).await?;
    cluster.start_node(other)?;
    cluster.wait_rejoined(other, WAIT_MAX).await?;
    wait_until_wal_is_removable(&cluster, &primary, other).await?;
    cluster.client(&primary, WAIT_MAX).switchover(other).await?;

    cluster.start_node(SEEDED)?;
    cluster.wait_rejoined(SEEDED, WAIT_MAX).await?;
    ensure!(!cluster.log(SEEDED).contains(ASKED), "n3 was seeded\n{}", cluster.log_ends());
    let is_released = |node: &String| !cluster.data_dir(node).join("wal/000000010000000000000003").exists();
    cluster.wait_for("the WAL to go", WAIT_MAX, |_| cluster.names().iter().all(is_released).then_some(())).await?;
    cluster.finish().await
}
