//! Bad input and faults: a subscription is refused, waits or stops with the reason, and never skips a commit.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::disk::SmallDisk;
use cluster_tests::view::View;
use cluster_tests::wait::until;
use understudy_api::v1::{self, SubscriptionState};
use understudy_client::{GlobalId, Reason, Step, Txn};

use super::SHORT;
use super::site::{NAME, NODE, Site, expect_refusal, options};
use crate::api::slot_consumer::wait_until_history_has_passed;
use crate::backup::recovery::understudy;
use crate::steps::range;

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_request_is_refused_and_leaves_no_slot() -> Result<()> {
    let (a, b) = tokio::try_join!(Site::start(&["--allow-shell-commands=false"]), Site::start(&[]))?;
    let from = |source| v1::CreateSubscriptionRequest { source: Some(source), ..a.offer(NAME) };
    let absent = b.cluster.dir().join("absent").display().to_string();
    let with_password =
        v1::SubscriptionSource { user: "copier".to_owned(), password_file: absent.clone(), ..a.source() };
    let peer_port = v1::SubscriptionSource { endpoints: vec![a.cluster.peer_address(NODE).to_owned()], ..a.source() };
    let with_keys = |keys| v1::CreateSubscriptionRequest { keys, ..a.offer(NAME) };
    for (request, reason, words) in [
        (b.offer(NAME), Reason::Refused, "this cluster itself"),
        (from(peer_port), Reason::Refused, "--listen"),
        (a.offer("No\nname"), Reason::InvalidArgument, "a-z"),
        (with_keys(Vec::new()), Reason::InvalidArgument, "no keys"),
        (with_keys(vec![range("b", "a")]), Reason::InvalidArgument, "no keys"),
        (with_keys(vec![range("a", "b"); 101]), Reason::LimitExceeded, "100"),
        (from(v1::SubscriptionSource::default()), Reason::InvalidArgument, "no endpoint"),
        (from(with_password.clone()), Reason::InvalidArgument, "cannot read a password"),
        (from(v1::SubscriptionSource { tls_ca_file: absent, ..a.source() }), Reason::InvalidArgument, "absent"),
    ] {
        expect_refusal(b.client.create_subscription(request).await, reason, words)?;
    }
    let source = Some(v1::SubscriptionSource { endpoints: b.cluster.endpoints(), ..with_password });
    let forbidden = a.client.create_subscription(v1::CreateSubscriptionRequest { source, ..b.offer(NAME) }).await;
    expect_refusal(forbidden, Reason::Refused, "allow_shell_commands")?;
    ensure!(a.slots().await?.is_empty() && b.slots().await?.is_empty());

    // The subscriber refuses this one only after the source has created the slot.
    let used = b.client.put("key", "").await?.request_id.as_bytes().to_vec().into();
    let reused =
        b.client.create_subscription(v1::CreateSubscriptionRequest { request_id: used, ..a.offer(NAME) }).await;
    expect_refusal(reused, Reason::RequestIdReused, "request id")?;
    ensure!(a.slots().await?.is_empty());

    let long = "x".repeat(46);
    b.client.create_subscription(a.offer(&format!("{long}_1"))).await?;
    expect_refusal(b.client.create_subscription(a.offer(&format!("{long}_2"))).await, Reason::Refused, "first 46")?;
    b.catch_up().await?;
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_waits_for_its_source_and_for_locks_and_misses_nothing() -> Result<()> {
    let (mut a, mut b) = tokio::try_join!(Site::start(&["--history-retention=1s"]), Site::start(&[]))?;
    a.client.put("k/deleted", "old").await?;
    b.subscribe(&a).await?;

    a.cluster.kill9(NODE)?;
    b.await_state(SubscriptionState::Waiting, "the source does not answer").await?;
    ensure!(b.await_finding("waits").await?.failing);
    expect_refusal(b.wait(None, SHORT).await, Reason::PositionNotReached, "the source does not answer")?;
    expect_refusal(b.unsubscribe(false).await, Reason::Refused, "--keep-slot")?;
    expect_refusal(b.client.create_subscription(a.offer("second")).await, Reason::Refused, "cannot use the source")?;
    a.cluster.start_node(NODE)?;
    b.wait(Some(a.client.put("k/1", "1").await?.position), WAIT_MAX).await?;

    // The clusters are apart for longer than the history of the source lasts.
    b.cluster.kill9(NODE)?;
    a.client.delete("k/deleted").await?;
    let last = a.client.put("k/1", "2").await?.position;
    a.client.put("tick", "").await?;
    wait_until_history_has_passed(&a.cluster, last).await?;
    b.cluster.start_node(NODE)?;
    b.catch_up().await?;
    assert_eq!(b.values(&["k/1", "k/deleted"]).await?, ["2", ""]);

    let holder: GlobalId = "holder".parse()?;
    b.client.prepare(&holder, Txn::new().then(Step::put("k/locked", "here"))).await?;
    a.client.put("k/locked", "there").await?;
    let behind = a.client.put("k/1", "3").await?.position;
    let waiting = b.await_state(SubscriptionState::Waiting, "\"holder\" locks a key").await?;
    ensure!(!waiting.reason.contains("k/locked"), "the role monitor would see a key");
    assert_eq!(b.values(&["k/1"]).await?, ["2"]);
    b.client.rollback_prepared(&holder).await?;
    b.wait(Some(behind), WAIT_MAX).await?;
    assert_eq!(b.values(&["k/1", "k/locked"]).await?, ["3", "there"]);
    assert_eq!(b.await_state(SubscriptionState::Streaming, "").await?.applied_commits, 5);
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

/// Checks what a stopped subscription tells, and that `k/missed` was not applied.
async fn expect_stop(subscriber: &Site, words: &str) -> Result<()> {
    subscriber.await_state(SubscriptionState::Stopped, words).await?;
    ensure!(subscriber.await_finding(words).await?.failing);
    expect_refusal(subscriber.wait(None, WAIT_MAX).await, Reason::Refused, words)?;
    assert_eq!(subscriber.values(&["k/missed"]).await?, [""]);
    Ok(())
}

/// Pauses the subscription, and returns the name of its slot once nobody has it.
pub(super) async fn release_slot(subscriber: &Site, source: &Site) -> Result<String> {
    subscriber.pause().await?;
    until("the slot to be idle", async || {
        Ok(source.slots().await?.pop().filter(|slot| !slot.active).map(|slot| slot.name))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_stops_a_subscription() -> Result<()> {
    let large_segments = Options { segment_size: Some(4 << 20), ..options(&[]) };
    let (a, b) = tokio::try_join!(Cluster::start(&large_segments), Site::start(&[]))?;
    let a = Site::of(a).await?;
    let begin_anew = async || {
        b.unsubscribe(false).await?;
        a.client.delete_prefix("k/").await?;
        b.subscribe(&a).await
    };
    b.subscribe(&a).await?;
    a.client.put("k/large", vec![0; 3 << 19]).await?;
    a.client.put("k/missed", "1").await?;
    expect_stop(&b, "too large").await?;

    begin_anew().await?;
    let name = release_slot(&b, &a).await?;
    a.client.put("k/missed", "1").await?;
    a.client.advance_slot(v1::AdvanceSlotRequest { name: name.clone(), ..Default::default() }).await?;
    b.resume(None).await?;
    expect_stop(&b, "has moved past").await?;

    release_slot(&b, &a).await?;
    a.client.drop_slot(v1::DropSlotRequest { name, ..Default::default() }).await?;
    b.resume(None).await?;
    expect_stop(&b, "was dropped").await?;

    begin_anew().await?;
    release_slot(&b, &a).await?;
    a.client.put("k/missed", "1").await?;
    a.cluster.client(NODE, WAIT_MAX).set_settings(&[("idle_replication_slot_timeout", "1s")]).await?;
    let is_lost = |slot: &v1::Slot| slot.wal_status() == v1::WalStatus::Lost;
    until("the slot to be lost", async || Ok(a.slots().await?.pop().filter(is_lost))).await?;
    b.resume(None).await?;
    expect_stop(&b, "is lost").await?;
    b.unsubscribe(false).await?;
    ensure!(a.slots().await?.is_empty());
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

/// Returns the URL of a new backup.
pub(super) async fn back_up(site: &Site) -> Result<String> {
    let dir = site.cluster.dir().join("backup").display().to_string();
    understudy(&["--endpoints", site.cluster.address(NODE), "backup", "create", "--to", &dir]).await?;
    Ok(format!("file://{dir}"))
}

/// Replaces the cluster by a restored one at the same addresses.
pub(super) async fn restore(Site { mut cluster, .. }: Site, backup: &str) -> Result<Site> {
    cluster.kill9(NODE)?;
    cluster.empty(NODE)?;
    let dir = cluster.data_dir(NODE).display().to_string();
    understudy(&["restore", "--from", backup, "--data-dir", &dir, "--no-archive"]).await?;
    cluster.start_node(NODE)?;
    cluster.wait_settled().await?;
    Site::of(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_neither_feeds_a_subscriber_nor_touches_a_source() -> Result<()> {
    let (a, b) = tokio::try_join!(Site::start(&[]), Site::start(&[]))?;
    b.subscribe(&a).await?;
    let backup = back_up(&b).await?;
    let b = restore(b, &backup).await?;
    a.client.put("k/missed", "1").await?;
    expect_stop(&b, "restored").await?;
    expect_refusal(b.resume(None).await, Reason::Refused, "restored")?;
    assert_eq!(b.unsubscribe(false).await?, "");
    assert_eq!(a.slots().await?.len(), 1, "the slot of the original cluster");

    a.client.delete("k/missed").await?;
    a.client.put("k/restored", "1").await?;
    b.subscribe(&a).await?;
    let backup = back_up(&a).await?;
    b.wait(Some(a.client.delete("k/restored").await?.position), WAIT_MAX).await?;
    let a = restore(a, &backup).await?;
    a.client.put("k/missed", "1").await?;
    expect_stop(&b, "another cluster").await?;
    expect_refusal(b.resume(Some(a.source())).await, Reason::Refused, "these endpoints belong to cluster")?;
    expect_refusal(b.unsubscribe(false).await, Reason::Refused, "--keep-slot")?;
    b.unsubscribe(true).await?;
    b.subscribe(&a).await?;
    assert_eq!(b.values(&["k/restored"]).await?, ["1"], "the restore has undone the deletion");
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_has_lost_applied_commits_stops_a_subscription() -> Result<()> {
    let (mut a, b) = tokio::try_join!(Site::start(&[]), Site::start(&[]))?;
    b.subscribe(&a).await?;
    a.cluster.freeze(NODE)?;
    a.cluster.take_snapshot(NODE)?;
    a.cluster.thaw(NODE)?;
    b.wait(Some(a.client.put("k/lost", vec![0; 10_000]).await?.position), WAIT_MAX).await?;
    a.cluster.kill9(NODE)?;
    a.cluster.revert(NODE)?;
    a.cluster.start_node(NODE)?;
    a.client.put("k/missed", vec![0; 100_000]).await?;
    expect_stop(&b, "has lost commits").await?;
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_full_disk_on_either_side_loses_nothing() -> Result<()> {
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let mount = |side: usize| SmallDisk::for_test(&dirs[side].path().join(NODE), 512 << 20);
    let disk_of_a = mount(0)?;
    let disk_of_b = mount(1)?;
    let start = async |side: usize| {
        let dir = Some(dirs[side].path().to_owned());
        Site::of(Cluster::start(&Options { dir, disk_reserve: Some(64 << 20), ..options(&[]) }).await?).await
    };
    let fill = async |disk: &SmallDisk, site: &Site| {
        disk.fill(16 << 20)?;
        let is_full = |view: &View| view.primary()?.not_writable_reason.contains("MiB free").then_some(());
        site.cluster.wait_for("a full disk", WAIT_MAX, is_full).await
    };
    let (a, b) = tokio::try_join!(start(0), start(1))?;
    b.subscribe(&a).await?;

    fill(&disk_of_b, &b).await?;
    let held = a.client.put("k/1", "1").await?.position;
    b.await_state(SubscriptionState::Waiting, "free some space").await?;
    fill(&disk_of_a, &a).await?;
    disk_of_b.give_back()?;
    b.catch_up().await.context("from a full source")?;
    assert_eq!(b.values(&["k/1"]).await?, ["1"]);
    // A confirmation needs no space, because it releases WAL.
    until("the confirmation", async || {
        Ok(a.slots().await?[0].confirmed.filter(|confirmed| confirmed.lsn >= held.lsn.get()))
    })
    .await?;
    disk_of_a.give_back()?;
    b.wait(Some(a.client.put("k/1", "2").await?.position), WAIT_MAX).await?;
    assert_eq!(b.await_state(SubscriptionState::Streaming, "").await?.applied_commits, 2);
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_leaves_keys_alone_whose_source_may_have_later_work() -> Result<()> {
    let (mut a, b) = tokio::try_join!(Site::start(&[]), Site::start(&[]))?;
    b.subscribe(&a).await?;
    b.pause().await?;
    let keys = ["k/asked", "k/later", "k/quiet", "own"];
    let mistake = keys.iter().fold(Txn::new(), |txn, key| txn.then(Step::put(*key, "wrong")));
    let mistake = b.client.txn(mistake).await?.position.to_string();
    a.client.put("k/later", "paid").await?;

    let command = ["--endpoints", b.cluster.address(NODE), "-o", "json", "undo", &mistake, "--apply"];
    let left_by = async |flags: &[&str]| {
        anyhow::Ok(understudy(&[&command[..], flags].concat()).await?.matches("not_streaming").count())
    };
    assert_eq!(left_by(&["--whole-commits"]).await?, 3);
    assert_eq!(b.values(&keys).await?, ["wrong"; 4]);
    assert_eq!(left_by(&["--split-commits"]).await?, 3);
    assert_eq!(left_by(&["--key", "k/asked", "--include-not-streaming"]).await?, 0);
    assert_eq!(b.values(&keys).await?, ["", "wrong", "wrong", ""]);

    // The subscription has not noticed yet that its source is silent.
    b.resume(None).await?;
    b.catch_up().await?;
    a.cluster.freeze(NODE)?;
    assert_eq!(left_by(&["--split-commits"]).await?, 1);

    a.cluster.thaw(NODE)?;
    b.catch_up().await?;
    b.await_state(SubscriptionState::Streaming, "").await?;
    assert_eq!(left_by(&["--split-commits"]).await?, 0);
    assert_eq!(b.values(&keys).await?, ["", "paid", "", ""]);
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}
