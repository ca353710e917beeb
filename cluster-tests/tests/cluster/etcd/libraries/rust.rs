//! The crate `etcd-client`.

#![cfg(feature = "etcd-client")]

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::etcd;
use etcd_client::{Client, Compare, CompareOp, EventType, LockOptions, PutOptions, Txn, TxnOp, WatchOptions};
use tokio::time::timeout;

use super::standby;

pub async fn fail_over() -> Result<()> {
    let mut cluster = etcd::cluster().await?;
    let mut client = Client::connect([cluster.etcd_url(&standby(&cluster).await?)], None).await?;
    let lease = client.lease_grant(60, None).await?.id();
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    let lock = client.lock("door", Some(LockOptions::new().with_lease(lease))).await?;
    client.campaign("chair", "ann", lease).await?;
    let put = client.put("color", "green", Some(PutOptions::new().with_lease(lease))).await?;
    let before = put.header().context("a header")?;
    let mut watch = client.watch("color", Some(WatchOptions::new().with_start_revision(before.revision()))).await?;

    cluster.kill9(&cluster.wait_settled().await?)?;

    let unchanged = [
        Compare::mod_revision("color", CompareOp::Equal, before.revision()),
        Compare::lease(lock.key(), CompareOp::Equal, lease),
    ];
    let txn =
        Txn::new().when(unchanged).and_then([TxnOp::put("color", "red", Some(PutOptions::new().with_ignore_lease()))]);
    let updated = client.txn(txn.clone()).await?;
    let after = updated.header().context("a header")?;
    ensure!(updated.succeeded() && !client.txn(txn).await?.succeeded());
    ensure!(after.revision() > before.revision() && after.raft_term() > before.raft_term(), "{after:?}, {before:?}");
    keeper.keep_alive().await?;
    ensure!(renewals.message().await?.context("a renewal")?.ttl() == 60);
    ensure!(client.leader("chair").await?.kv().context("a leader")?.value() == b"ann");
    client.unlock(lock.key()).await?;
    ensure!(client.get(lock.key(), None).await?.kvs().is_empty());
    client.lease_revoke(lease).await?;

    let mut seen = Vec::new();
    while seen.len() < 3 {
        for event in timeout(WAIT_MAX, watch.message()).await??.context("the watch has ended")?.events() {
            seen.push((event.event_type(), event.kv().context("a key")?.value_str()?.to_owned()));
        }
    }
    let expected = [(EventType::Put, "green"), (EventType::Put, "red"), (EventType::Delete, "")];
    ensure!(seen == expected.map(|(kind, value)| (kind, value.to_owned())), "{seen:?}");
    cluster.finish().await
}
