//! Resyncs after lost slots and restores (INV-REPAIR). The tests of the engine have the rules for single keys.

use anyhow::{Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::wait::{eventually, until};
use understudy_api::v1::{self, SubscriptionState};
use understudy_client::{Commit, GlobalId, Reason, Step, Txn};

use super::faults::{back_up, release_slot, restore};
use super::site::{NAME, NODE, Site, expect_refusal};
use super::{HOUR, expiring_keys, outlast_sweeps};

fn request() -> v1::ResyncSubscriptionRequest {
    v1::ResyncSubscriptionRequest { name: NAME.to_owned(), ..Default::default() }
}

async fn resync(site: &Site) -> Result<v1::ResyncSubscriptionResponse> {
    let answer = site.client.resync_subscription(request()).await?;
    site.catch_up().await?;
    Ok(answer)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ring_converges_after_a_lost_slot_and_a_crash_during_the_resync() -> Result<()> {
    let (a, mut b, c) = tokio::try_join!(Site::start(&["--history-retention=1s"]), Site::start(&[]), Site::start(&[]))?;
    tokio::try_join!(b.subscribe(&a), c.subscribe(&b), a.subscribe(&c))?;
    b.client.commit(Commit::new().put("k/stays", "1").put("k/deleted", "1")).await?;
    c.catch_up().await?;
    a.catch_up().await?;

    release_slot(&b, &a).await?;
    a.cluster.client(NODE, WAIT_MAX).set_settings(&[("idle_replication_slot_timeout", "1s")]).await?;
    let is_lost = |slot: &v1::Slot| slot.wal_status() == v1::WalStatus::Lost;
    until("the slot to be lost", async || Ok(a.slots().await?.pop().filter(is_lost))).await?;
    a.cluster.client(NODE, WAIT_MAX).set_settings(&[("idle_replication_slot_timeout", "0")]).await?;
    a.client.commit(Commit::new().put("k/missed", "1").delete("k/deleted")).await?;
    outlast_sweeps(&a).await?;
    b.resume(None).await?;
    b.await_state(SubscriptionState::Stopped, "subscription resync copy").await?;

    // This lock holds the resync until after the crash.
    let holder: GlobalId = "holder".parse()?;
    b.client.prepare(&holder, Txn::new().then(Step::put("k/missed", ""))).await?;
    b.client.put("k/local", "1").await?;
    ensure!(!b.client.resync_subscription(request()).await?.source_went_back);
    b.await_state(SubscriptionState::Waiting, "locks a key").await?;
    b.cluster.kill9(NODE)?;
    b.cluster.start_node(NODE)?;
    b.client.rollback_prepared(&holder).await?;

    for site in [&b, &c, &a] {
        site.catch_up().await?;
        assert_eq!(site.values(&["k/stays", "k/missed", "k/local", "k/deleted"]).await?, ["1", "1", "1", ""]);
    }
    tokio::try_join!(a.finish(), b.finish(), c.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_follows_a_restored_source_one_resync_at_a_time_but_not_a_stranger() -> Result<()> {
    const KEYS: [&str; 3] = ["k/changed", "k/deleted", "k/new"];
    let (a, b, c) = tokio::try_join!(Site::start(&[]), Site::start(&[]), Site::start(&[]))?;
    tokio::try_join!(b.subscribe(&a), c.subscribe(&b))?;
    // An interrupted resync can leave such a slot.
    let name = b.subscription().await?.slot;
    c.client.create_slot(v1::CreateSlotRequest { name, ..Default::default() }).await?;
    let stranger = v1::ResyncSubscriptionRequest { source: Some(c.source()), ..request() };
    expect_refusal(b.client.resync_subscription(stranger).await, Reason::Refused, "is not its source")?;

    a.client.commit(Commit::new().put("k/changed", "1").put("k/deleted", "1")).await?;
    let backup = back_up(&a).await?;
    a.client.commit(Commit::new().put("k/changed", "2").delete("k/deleted").put("k/new", "2")).await?;
    b.catch_up().await?;
    let a = restore(a, &backup).await?;

    ensure!(resync(&b).await?.source_went_back);
    assert_eq!(b.values(&KEYS).await?, ["1", "1", ""]);
    assert_eq!(b.subscription().await?.removed_keys, 3);
    ensure!(c.await_finding("has dropped 3").await?.failing);
    assert_eq!(c.values(&KEYS).await?, ["2", "", "2"]);

    resync(&c).await?;
    assert_eq!(c.values(&KEYS).await?, ["1", "1", ""]);
    assert_eq!(c.subscription().await?.stale_changes, 0);

    // The middle of a chain knows which keys expire only after its own drop.
    a.client.txn(Txn::new().then(Step::put("k/ttl", "").ttl(HOUR))).await?;
    b.catch_up().await?;
    c.catch_up().await?;
    expect_refusal(c.unsubscribe(false).await, Reason::Refused, "first drop its subscription copy")?;
    b.unsubscribe(false).await?;
    c.catch_up().await?;
    c.unsubscribe(false).await?;
    assert_eq!(expiring_keys(&c).await?, ["k/ttl"]);
    tokio::try_join!(a.finish(), b.finish(), c.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn both_ways_a_cluster_that_went_back_regains_its_writes() -> Result<()> {
    let (mut a, b) = tokio::try_join!(Site::start(&[]), Site::start(&[]))?;
    tokio::try_join!(a.subscribe(&b), b.subscribe(&a))?;
    let overruling = v1::ResyncSubscriptionRequest { source_wins: true, ..request() };
    expect_refusal(b.client.resync_subscription(overruling).await, Reason::Refused, "one direction")?;

    a.wait(Some(b.client.put("k/deleted", "1").await?.position), WAIT_MAX).await?;
    let backup = back_up(&a).await?;

    a.cluster.freeze(NODE)?;
    a.cluster.take_snapshot(NODE)?;
    a.cluster.thaw(NODE)?;
    b.wait(Some(a.client.put("k/lost", "1").await?.position), WAIT_MAX).await?;
    a.cluster.kill9(NODE)?;
    a.cluster.revert(NODE)?;
    a.cluster.start_node(NODE)?;
    assert_eq!(a.values(&["k/lost"]).await?, [""]);
    ensure!(resync(&b).await?.keeps_lost_writes);
    resync(&a).await?;
    assert_eq!(a.values(&["k/lost"]).await?, ["1"]);

    let a = restore(a, &backup).await?;
    a.client.delete("k/deleted").await?;
    let name = b.slots().await?.remove(0).name;
    b.client.drop_slot(v1::DropSlotRequest { name, ..Default::default() }).await?;
    ensure!(resync(&b).await?.keeps_lost_writes);
    resync(&a).await?;
    for site in [&a, &b] {
        assert_eq!(site.values(&["k/lost", "k/deleted"]).await?, ["1", ""]);
    }
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_drop_can_only_be_repeated_also_after_the_history_has_passed() -> Result<()> {
    let (a, b) = tokio::try_join!(Site::start(&["--history-retention=2s"]), Site::start(&[]))?;
    let lease = a.client.grant_lease(HOUR).await?;
    a.client.txn(Txn::new().then(Step::put("k/leased", "1").lease(lease))).await?;
    b.subscribe(&a).await?;

    // This lock interrupts the drop after the slot is gone.
    let holder: GlobalId = "holder".parse()?;
    b.client.prepare(&holder, Txn::new().then(Step::put("k/leased", ""))).await?;
    ensure!(b.unsubscribe(false).await.is_err());
    ensure!(a.slots().await?.is_empty());
    eventually("the refusal of a resync", async || {
        expect_refusal(b.client.resync_subscription(request()).await, Reason::Refused, "its drop has begun")
    })
    .await?;
    b.pause().await?;
    expect_refusal(b.resume(None).await, Reason::Refused, "its drop has begun")?;
    b.await_state(SubscriptionState::Paused, "subscription drop copy").await?;

    b.client.rollback_prepared(&holder).await?;
    outlast_sweeps(&a).await?;
    b.unsubscribe(false).await?;
    assert_eq!(expiring_keys(&b).await?, ["k/leased"]);

    b.subscribe(&a).await?;
    assert_eq!(expiring_keys(&b).await?, [""; 0]);
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}
