//! An outage costs clients nothing (INV-NO-COST).

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::random_request_id;
use cluster_tests::wait::until;
use understudy_api::{convert, v1};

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
