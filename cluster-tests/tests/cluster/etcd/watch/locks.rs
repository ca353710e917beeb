//! The services Lock and Election.

use cluster_tests::wait::until;
use tokio::task::JoinHandle;
use understudy_etcd_api::v3electionpb::election_client::ElectionClient;
use understudy_etcd_api::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use understudy_etcd_api::v3lockpb::lock_client::LockClient;
use understudy_etcd_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest};

use super::*;

type Contender = JoinHandle<Result<LockResponse, Status>>;

/// Asks for a lock with a new lease, and returns when the contender has this key.
pub async fn contend(node: &Node, key: &'static str) -> Result<Contender> {
    let (name, lease) = key.split_once('/').context("a name and a lease")?;
    let lease = node.grant(i64::from_str_radix(lease, 16)?, 600).await?.id;
    let mut client = LockClient::new(node.0.clone());
    let contender = tokio::spawn(async move {
        client.lock(LockRequest { name: name.into(), lease }).await.map(tonic::Response::into_inner)
    });
    ensure!(until(key, async || node.get(key).await).await?.lease == lease);
    Ok(contender)
}

pub async fn locks(node: &Node) -> Result<()> {
    let mut client = LockClient::new(node.0.clone());
    let held = contend(node, "jobs/ff").await?.await??;
    ensure!(held.key == "jobs/ff");
    ensure!(client.lock(LockRequest { name: "jobs".into(), lease: 0xFF }).await?.into_inner().key == held.key);
    // The Go library writes such a key itself.
    node.put("jobs/library", "", 0).await?;
    let (second, third) = (contend(node, "jobs/2b").await?, contend(node, "jobs/1a").await?);

    client.unlock(UnlockRequest { key: held.key }).await?;
    let released = node.delete("jobs/library", "").await?;
    ensure!(revision(timeout(WAIT_MAX, second).await???.header) >= released);
    let revoked = node.revoke(0x2B).await?;
    ensure!(revision(timeout(WAIT_MAX, third).await???.header) >= revoked);

    let own = client.lock(LockRequest { name: "other".into(), lease: 0 }).await?.into_inner();
    ensure!(own.key.starts_with(b"other/") && own.key != "other/0");
    Ok(())
}

/// Contenders that stop waiting.
pub async fn abandoned(node: &Node) -> Result<()> {
    contend(node, "gone/31").await?.await??;
    let (impatient, expiring) = (contend(node, "gone/32").await?, contend(node, "gone/33").await?);
    impatient.abort();
    until("the key to go", async || Ok(node.get("gone/32").await?.is_none().then_some(()))).await?;
    node.revoke(0x33).await?;
    refused(timeout(WAIT_MAX, expiring).await??, Code::Unknown, "mutex: session is expired")?;
    let unknown = LockClient::new(node.0.clone()).lock(LockRequest { name: "gone".into(), lease: 0x34 }).await;
    refused(unknown, Code::NotFound, "etcdserver: requested lease not found")
}

pub async fn exclude_native_clients(node: &Node, endpoints: Vec<String>) -> Result<()> {
    let native = understudy_client::Client::connect(endpoints, Default::default()).await?;
    let ttl = std::time::Duration::from_secs(60);
    let chosen = node.grant(0, 600).await?.id;
    ensure!(chosen >= 1 << 60, "released clients see only ids of 16 digits, and not {chosen:x}");

    for lease in [chosen, node.grant(0x7a, 600).await?.id, node.grant(-i64::MAX, 600).await?.id] {
        LockClient::new(node.0.clone()).lock(LockRequest { name: "both".into(), lease }).await?;
        ensure!(native.try_lock("both", ttl).await?.is_none(), "the lock has two holders with lease {lease}");
        node.revoke(lease).await?;
    }
    Ok(())
}

pub async fn elections(node: &Node) -> Result<()> {
    let (mut client, name) = (ElectionClient::new(node.0.clone()), LeaderRequest { name: "chief".into() });
    refused(client.leader(name.clone()).await, Code::Unknown, "election: no leader")?;
    let campaign = async |lease, value: &'static str| {
        node.grant(lease, 600).await?;
        let request = CampaignRequest { name: "chief".into(), lease, value: value.into() };
        anyhow::Ok(ElectionClient::new(node.0.clone()).campaign(request).await?.into_inner().leader)
    };
    let first = campaign(0x42, "one").await?;
    let created = node.get("chief/42").await?.context("the key of the leader")?.create_revision;
    ensure!(first.as_ref().is_some_and(|key| key.key == "chief/42" && key.rev == created && key.lease == 0x42));

    let mut observed = client.observe(name.clone()).await?.into_inner();
    let mut expect = async |value: &str| {
        let found = next(&mut observed).await?.kv.unwrap_or_default().value;
        ensure!(found == value, "{found:?} instead of {value}");
        Ok(())
    };
    expect("one").await?;
    let hand_over = async {
        until("the second campaign", async || node.get("chief/41").await).await?;
        client.proclaim(ProclaimRequest { leader: first.clone(), value: "two".into() }).await?;
        expect("two").await?;
        ensure!(client.leader(name.clone()).await?.into_inner().kv.unwrap_or_default().value == "two");
        client.resign(ResignRequest { leader: first.clone() }).await?;
        expect("three").await
    };
    let (second, ()) = tokio::try_join!(campaign(0x41, "three"), hand_over)?;

    let late = client.proclaim(ProclaimRequest { leader: first, value: "late".into() }).await;
    refused(late, Code::Unknown, "election: not leader")?;
    refused(client.resign(ResignRequest { leader: None }).await, Code::Unknown, "\"leader\" field must be provided")?;
    client.resign(ResignRequest { leader: second }).await?;
    campaign(0x43, "four").await?;
    expect("four").await
}
