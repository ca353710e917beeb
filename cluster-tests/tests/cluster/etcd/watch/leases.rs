//! The calls of the service Lease.

use cluster_tests::wait::eventually;

use super::*;

const NOT_FOUND: &str = "etcdserver: requested lease not found";

async fn describe(node: &Node, id: i64) -> Result<pb::LeaseTimeToLiveResponse> {
    Ok(node.leases().lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await?.into_inner())
}

/// The TTL of each answer, on a stream that ends after these requests.
pub async fn keep_alive(node: &Node, ids: Vec<i64>) -> Result<Vec<i64>> {
    let requests = futures::stream::iter(ids.clone().into_iter().map(|id| pb::LeaseKeepAliveRequest { id }));
    let mut answers = node.leases().lease_keep_alive(requests).await?.into_inner();
    let mut ttls = Vec::new();
    for id in ids {
        let answer = next(&mut answers).await?;
        ensure!(answer.id == id, "{answer:?}");
        ttls.push(answer.ttl);
    }
    ensure!(timeout(WAIT_MAX, answers.message()).await??.is_none());
    Ok(ttls)
}

pub async fn script(node: &Node) -> Result<()> {
    ensure!(node.grant(-7, 60).await?.id == -7);
    refused(node.grant(-7, 60).await, Code::FailedPrecondition, "etcdserver: lease already exists")?;
    refused(node.grant(0, 9_000_000_001).await, Code::OutOfRange, "etcdserver: too large lease TTL")?;
    refused(node.revoke(8).await, Code::NotFound, NOT_FOUND)?;
    ensure!(keep_alive(node, vec![-7, 8, 0, -7]).await? == [60, 0, 0, 60]);
    ensure!(describe(node, 8).await?.ttl == -1);

    for key in ["l/a", "l/b", "l/c"] {
        node.put(key, "", -7).await?;
    }
    node.put("l/c", "", 0).await?;
    let mut described = describe(node, -7).await?;
    described.keys.sort();
    ensure!(described.granted_ttl == 60 && described.keys == ["l/a", "l/b"], "{described:?}");
    eventually("the time of a lease to run", async || {
        let left = describe(node, -7).await?.ttl;
        ensure!((1..60).contains(&left), "{left}");
        Ok(())
    })
    .await?;
    ensure!(
        node.leases().lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases
            == [pb::LeaseStatus { id: -7 }]
    );

    let mut watches = node.watches().await?;
    watches.create(keys("l/", "l0")).await?;
    let revoked = node.revoke(-7).await?;
    let deletions = watches.next().await?.events;
    let revisions: Vec<i64> = deletions.into_iter().filter_map(|event| Some(event.kv?.mod_revision)).collect();
    ensure!(revisions == [revoked; 2], "{revisions:?}");

    let brief = node.grant(0, 0).await?;
    ensure!(brief.id > 0 && brief.ttl == 2, "{brief:?}");
    // On a slow machine, the lease may end before the put.
    if node.put("l/c", "", brief.id).await.is_ok() {
        while !watches.next().await?.events.iter().any(|event| event.kv.as_ref().is_some_and(|kv| kv.version == 0)) {}
    }
    eventually("the lease to end", async || {
        ensure!(describe(node, brief.id).await?.granted_ttl == 0);
        Ok(())
    })
    .await
}
