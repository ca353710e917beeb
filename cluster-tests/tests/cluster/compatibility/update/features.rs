//! Transactions, leases, slots and watches work after an update with the data from before.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::wait::{eventually, until};
use understudy_api::v1;
use understudy_client::{Client, Commit, Compare, GlobalId, Keys, Position, ReadOptions, Relation, Step, Txn, Watch};

/// The load writes 0, 1, 2 and so on to this key.
pub const SEQUENCE: &str = "updating";
const TTL: Duration = Duration::from_secs(1);

/// Writes the keys for [`use_all`], and returns the position of that commit.
pub async fn write_old_keys(client: &Client) -> Result<Position> {
    let keys = ["old/counter", "old/ttl", "old/lease", "old/prepared"];
    Ok(client.commit(keys.into_iter().fold(Commit::new(), |commit, key| commit.put(key, "41"))).await?.position)
}

fn slot() -> v1::CreateSlotRequest {
    v1::CreateSlotRequest { name: "updated".to_owned(), keys: vec![Keys::key("old/ttl").into()], ..Default::default() }
}

/// `old` is the result of [`write_old_keys`].
pub async fn use_all(client: &Client, old: Position) -> Result<()> {
    let unchanged = Txn::new()
        .when(Compare::version(Keys::prefix("old/"), Relation::Equal, old))
        .when(Compare::created_lsn(Keys::prefix("old/"), Relation::Equal, old.lsn))
        .when(Compare::write_count(Keys::prefix("old/"), Relation::Equal, 1))
        .when(Compare::key_count(Keys::prefix("old/"), Relation::Equal, 4));
    ensure!(client.txn(unchanged.then(Step::increment("old/counter", 1))).await?.succeeded, "the old keys differ");
    ensure!(client.increment("old/counter", 0).await? == 42);

    let id: GlobalId = "updated".parse()?;
    client.prepare(&id, Txn::new().then(Step::delete("old/prepared"))).await?;
    client.create_slot(slot()).await?;
    client.put_with_ttl("old/ttl", "new", TTL).await?;
    let lease = client.grant_lease(WAIT_MAX).await?;
    client.txn(Txn::new().then(Step::put("old/lease", "new").lease(lease))).await?;
    client.switchover(None).await?;
    client.keep_alive(lease).await?;
    client.revoke_lease(lease).await?;
    client.commit_prepared(&id).await?;
    let count = async || anyhow::Ok(client.count(Keys::prefix("old/"), ReadOptions::linearizable()).await?.count);
    until("only the counter to remain", async || Ok((count().await? == 1).then_some(()))).await?;
    let mut consumer = client.consume(v1::ConsumeRequest { name: slot().name, ..Default::default() }).await?;
    let mut values = Vec::new();
    until("the put and the expiry in the slot", async || {
        values.extend(consumer.next().await?.commits.into_iter().flat_map(|it| it.changes).map(|it| it.value));
        Ok((values.len() >= 2).then_some(()))
    })
    .await?;
    ensure!(values == [Some("new".into()), None], "the slot has sent {values:?}");
    tokio::time::timeout(WAIT_MAX, watch_the_update(client, old)).await.context("the watch does not catch up")?
}

/// A watch from before the update sees each value of the load once, whichever server wrote it.
async fn watch_the_update(client: &Client, old: Position) -> Result<()> {
    let end = client.put(SEQUENCE, "end").await?.position;
    let mut watch = client.watch(Watch::new(SEQUENCE).after(old).previous()).await?;
    let mut previous = None;
    for number in 0_u64.. {
        let event = watch.next().await.context("the watch has ended")??;
        let [change] = &event.changes[..] else { anyhow::bail!("{event:?}") };
        ensure!(change.previous.as_ref().map(|item| &item.value) == previous.as_ref(), "{event:?} after {previous:?}");
        if event.position == end {
            ensure!(number > 0 && end.timeline > old.timeline, "the watch has crossed no failover");
            break;
        }
        ensure!(change.value.as_deref() == Some(number.to_string().as_bytes()), "{event:?} instead of {number}");
        previous.clone_from(&change.value);
    }
    Ok(())
}

/// Every node takes a commit and a linearizable read.
pub async fn use_forwarding(cluster: &Cluster) -> Result<()> {
    cluster.client(&cluster.wait_settled().await?, WAIT_MAX).set_settings(&[("forward_to_primary", "on")]).await?;
    for name in cluster.names() {
        let node = cluster.client(&name, WAIT_MAX).forwarded();
        let put = put_request(random_request_id(), b"any", name.as_bytes());
        eventually("the setting to take effect", async || Ok(node.commit(put.clone()).await.map(drop)?)).await?;
        let read = node.get(b"any", v1::Consistency::Linearizable).await?;
        ensure!(read.value.as_deref() == Some(name.as_bytes()), "{name} answers {read:?}");
    }
    Ok(())
}
