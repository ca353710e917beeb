//! An outage costs clients nothing (INV-NO-COST).

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::random_request_id;
use cluster_tests::wait::until;
use understudy_api::{convert, v1};

#[tokio::test(flavor = "multi_thread")]
async fn the_history_has_the_whole_time_without_a_majority_or_no_figure() -> Result<()> {
    const LOST_FOR: Duration = Duration::from_secs(6);
    let mut cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    let standbys: Vec<String> = cluster.names().into_iter().filter(|name| *name != primary).collect();
    let lost = [&standbys[0], &primary];

    lost.iter().try_for_each(|name| cluster.kill9(name))?;
    let killed = Instant::now();
    let survivor = cluster.client(&standbys[1], Duration::from_secs(1));
    until("the outage to last", async || {
        ensure!(survivor.leases().await.is_err(), "a node answers without a majority");
        Ok((killed.elapsed() >= LOST_FOR).then_some(()))
    })
    .await?;
    lost.iter().try_for_each(|name| cluster.start_node(name))?;

    let primary = cluster.wait_settled().await?;
    let entries = cluster.client(&primary, WAIT_MAX).history().await?.entries;
    let outage = entries.last().context("a timeline")?.outage.and_then(convert::duration);
    ensure!(entries.len() > 1 && outage.is_none_or(|outage| outage >= LOST_FOR), "{entries:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_outlasts_a_frozen_majority_and_expires_afterwards() -> Result<()> {
    const TTL: Duration = Duration::from_secs(3);
    // A promotion would renew the lease, too.
    let arguments = ["--primary-timeout", "1min", "--automatic-failover", "off"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::start(&Options { arguments, ..Options::default() }).await?;
    let primary = cluster.wait_settled().await?;
    let standbys: Vec<String> = cluster.names().into_iter().filter(|name| *name != primary).collect();
    let client = cluster.client(&primary, WAIT_MAX);
    let request_id = random_request_id().to_vec().into();
    let grant = v1::GrantLeaseRequest { request_id, ttl: Some(convert::duration_message(TTL)), lease: 0 };
    let lease = client.grant_lease(grant).await?.lease;

    standbys.iter().try_for_each(|name| cluster.freeze(name))?;
    let frozen = Instant::now();
    let hurried = cluster.client(&primary, Duration::from_secs(1));
    while frozen.elapsed() < TTL + Duration::from_secs(1) {
        ensure!(hurried.leases().await.is_err(), "the primary answers without a majority");
    }
    standbys.iter().try_for_each(|name| cluster.thaw(name))?;

    client.keep_alive(lease).await.context("the lease has not survived")?;
    until("the lease to expire", async || Ok(client.leases().await?.leases.is_empty().then_some(()))).await?;
    cluster.finish().await
}
