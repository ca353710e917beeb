//! Subscriptions between clusters of one node each. The module `two_clusters` has the failovers.

mod faults;
mod resync;
pub mod site;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::node_client::random_request_id;
use cluster_tests::requires::require;
use cluster_tests::wait::{eventually, until};
use cluster_tests::{ports, process};
use understudy_api::v1::{self, SubscriptionState};
use understudy_client::{
    Client, Commit, GlobalId, Keys, Lsn, Position, ReadOptions, Reason, Scan, Security, Step, Txn,
};
use understudy_types::SessionToken;

use self::site::{NAME, NODE, Site, expect_refusal, options};
use crate::api::slot_consumer::wait_until_history_has_passed;
use crate::steps::prefix;

/// For a wait that cannot succeed.
const SHORT: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

async fn expiring_keys(site: &Site) -> Result<Vec<Bytes>> {
    let mut scan = site.client.scan(Scan::all()).await?;
    let mut keys = Vec::new();
    while let Some(item) = scan.next_item().await.transpose()? {
        if let Some(ttl) = item.info.and_then(|info| info.ttl) {
            ensure!(ttl > HOUR / 2, "{item:?}");
            keys.push(item.key);
        }
    }
    Ok(keys)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_copies_follows_pauses_and_is_dropped() -> Result<()> {
    let http = format!("127.0.0.1:{}", ports::free(1)?[0]);
    let with_metrics = ["--http-listen", http.as_str()];
    let (a, b) = tokio::try_join!(Site::start(&[]), Site::start(&with_metrics))?;
    // These are several pages.
    for part in 0..5 {
        let puts = (0..1_000).fold(Commit::new(), |commit, key| commit.put(format!("k/{part}/{key}"), "copied"));
        a.client.commit(puts).await?;
    }
    let request = v1::CreateSubscriptionRequest { request_id: random_request_id().to_vec().into(), ..a.offer(NAME) };
    // This lock interrupts the copy after its first pages.
    let holder: GlobalId = "holder".parse()?;
    b.client.prepare(&holder, Txn::new().then(Step::put("k/4/999", ""))).await?;
    b.client.create_subscription(request.clone()).await?;
    let copied = b.await_state(SubscriptionState::Waiting, "locks a key").await?.copied_keys;
    ensure!((1..5_000).contains(&copied), "{copied} keys");
    expect_refusal(b.wait(None, SHORT).await, Reason::PositionNotReached, "locks a key")?;
    a.client.commit(Commit::new().put("k/new", "1").delete("k/0/0").put("other", "1")).await?;
    b.client.create_subscription(request).await.context("a retry")?;
    expect_refusal(b.client.create_subscription(a.offer(NAME)).await, Reason::NameInUse, "exists already")?;
    b.client.rollback_prepared(&holder).await?;
    b.catch_up().await?;
    assert_eq!(b.client.count(Keys::prefix(""), ReadOptions::linearizable()).await?.count, 5_000);
    assert_eq!(b.values(&["k/new", "k/0/0", "k/4/999", "other"]).await?, ["1", "", "copied", ""]);
    let before = b.await_state(SubscriptionState::Streaming, "").await?;
    ensure!(before.copied_keys == 5_001 && before.staleness.is_some() && before.keys.len() == 1, "{before:?}");

    let written = a.client.put("k/new", "2").await?.position;
    let token = SessionToken::from_bytes(&b.wait(Some(written), WAIT_MAX).await?.token)?;
    let read = b.client.read("k/new", ReadOptions::at(token.position)).await?;
    ensure!(read.found.is_some_and(|found| found.value == "2"), "the token does not cover the commit");
    let commits = b.subscription().await?.applied_commits;
    assert_eq!(commits, before.applied_commits + 1);
    b.wait(Some(a.client.put("other", "2").await?.position), WAIT_MAX).await.context("a commit of other keys")?;
    until("the confirmation", async || {
        Ok(a.slots().await?[0].confirmed.filter(|confirmed| confirmed.lsn >= written.lsn.get()))
    })
    .await?;
    let shown = async || {
        let url = format!("http://{http}/metrics");
        let metrics = process::run(std::process::Command::new("curl").args(["--silent", "--noproxy", "*", &url]))?;
        for line in [
            format!("understudy_subscription_state{{subscription=\"{NAME}\",state=\"streaming\"}} 1\n"),
            format!("understudy_subscription_applied_commits{{subscription=\"{NAME}\"}} {commits}\n"),
            format!("understudy_subscription_staleness_seconds{{subscription=\"{NAME}\"}} "),
        ] {
            ensure!(metrics.contains(&line), "no {line}");
        }
        Ok(())
    };
    eventually("the metrics", shown).await?;

    b.pause().await?;
    let held = a.client.put("k/new", "3").await?.position;
    expect_refusal(b.wait(Some(held), SHORT).await, Reason::PositionNotReached, "paused")?;
    b.wait(Some(written), WAIT_MAX).await.context("a position from before the pause")?;
    assert_eq!(b.values(&["k/new"]).await?, ["2"]);
    ensure!(!b.await_finding("is paused").await?.failing);
    b.resume(None).await?;
    b.wait(Some(held), WAIT_MAX).await?;
    assert_eq!(b.values(&["k/new"]).await?, ["3"]);

    // The slot that stays behind is replaced by the next subscription of this name.
    assert_eq!(b.unsubscribe(true).await?, before.slot);
    until("the slot to be idle", async || Ok((!a.slots().await?[0].active).then_some(()))).await?;
    b.subscribe(&a).await?;
    let lease = a.client.grant_lease(HOUR).await?;
    let expiring = Txn::new().then(Step::put("k/ttl", "").ttl(HOUR)).then(Step::put("k/leased", "").lease(lease));
    b.wait(Some(a.client.txn(expiring).await?.position), WAIT_MAX).await?;
    // With a way back, the expiry of the copy would delete a key whose lease is still alive.
    a.subscribe(&b).await?;
    expect_refusal(b.unsubscribe(false).await, Reason::Refused, "\"k/leased\" has a lease")?;
    b.await_state(SubscriptionState::Streaming, "").await?;
    a.unsubscribe(false).await?;
    assert_eq!(expiring_keys(&b).await?, [""; 0]);
    let request_id = random_request_id().to_vec().into();
    let request = v1::DropSubscriptionRequest { request_id, name: NAME.to_owned(), keep_slot: false };
    assert_eq!(b.client.drop_subscription(request.clone()).await?.kept_slot, "");
    ensure!(a.slots().await?.is_empty() && b.client.list_subscriptions().await?.subscriptions.is_empty());
    expect_refusal(b.unsubscribe(false).await, Reason::UnknownSubscription, NAME)?;
    assert_eq!(b.values(&["k/new"]).await?, ["3"]);
    assert_eq!(expiring_keys(&b).await?, ["k/leased", "k/ttl"]);
    // A late retry of the drop leaves a later subscription alone.
    b.subscribe(&a).await?;
    b.client.drop_subscription(request).await?;
    b.wait(Some(a.client.put("k/new", "4").await?.position), WAIT_MAX).await?;
    let log = b.cluster.log(NODE);
    ensure!(log.lines().any(|line| line.contains("audit") && line.contains("dropping a subscription")), "{log}");
    ensure!(!log.contains("a subscription stops") && log.matches("a subscription waits").count() == 1, "{log}");
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn several_sources_feed_one_cluster_and_one_source_feeds_several() -> Result<()> {
    let (a, b, c) = tokio::try_join!(Site::start(&[]), Site::start(&[]), Site::start(&[]))?;
    expect_refusal(c.wait(None, SHORT).await, Reason::UnknownSubscription, "no subscription")?;
    for (subscriber, source, name, keys) in [(&b, &a, NAME, "a/"), (&c, &a, "from_a", "a/"), (&c, &b, "from_b", "")] {
        let request = v1::CreateSubscriptionRequest { keys: vec![prefix(keys)], ..source.offer(name) };
        subscriber.client.create_subscription(request).await?;
    }
    a.client.put("a/1", "of a").await?;
    b.client.put("b/1", "of b").await?;
    b.catch_up().await?;
    expect_refusal(c.wait(None, SHORT).await, Reason::InvalidArgument, "2 subscriptions")?;
    for name in ["from_a", "from_b"] {
        let request = v1::WaitForSubscriptionRequest { name: name.to_owned(), position: None };
        c.client.wait_for_subscription(request, WAIT_MAX).await?;
    }
    for site in [&b, &c] {
        assert_eq!(site.values(&["a/1", "b/1"]).await?, ["of a", "of b"]);
    }
    // The write of a has reached c on two ways.
    let (_, info) = c.client.read_with_info("a/1", ReadOptions::linearizable()).await?;
    assert_eq!(info.context("the key")?.write_count, 1);
    assert_eq!(a.slots().await?.len(), 2);
    tokio::try_join!(a.finish(), b.finish(), c.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicts_are_listed_and_deletions_are_remembered_until_both_sides_have_caught_up() -> Result<()> {
    const BRIEF: [&str; 1] = ["--history-retention=1s"];
    let (a, b) = tokio::try_join!(Site::start(&BRIEF), Site::start(&BRIEF))?;
    tokio::try_join!(a.subscribe(&b), b.subscribe(&a))?;
    b.wait(Some(a.client.put("k/deleted", "first").await?.position), WAIT_MAX).await?;

    // Only b keeps receiving, so a has every confirmation, and lacks only the writes of b.
    a.pause().await?;
    b.client.commit(Commit::new().put("k/both", "earlier").put("k/deleted", "earlier")).await?;
    a.client.commit(Commit::new().put("k/both", "later").delete("k/deleted")).await?;
    outlast_sweeps(&a).await?;
    assert_eq!(remembered(&a).await?, ["k/deleted"]);
    a.resume(None).await?;
    for site in [&a, &b] {
        site.catch_up().await?;
        assert_eq!(site.values(&["k/both", "k/deleted"]).await?, ["later", ""]);
        let listed = site.client.list_conflicts(v1::ListConflictsRequest::default()).await?;
        let value = |write: &Option<v1::ConflictWrite>| write.as_ref().and_then(|write| write.value.clone());
        let mut found: Vec<_> =
            listed.conflicts.iter().map(|it| (it.key.clone(), value(&it.winner), value(&it.loser))).collect();
        found.sort();
        let (earlier, later) = (Some(Bytes::from("earlier")), Some(Bytes::from("later")));
        assert_eq!(found, [("k/both".into(), later, earlier.clone()), ("k/deleted".into(), None, earlier)]);
        assert_eq!((listed.total, listed.next), (2, 0));
        ensure!(!site.await_finding("2 writes have lost a conflict").await?.failing);
    }
    // Now a has all writes of b, and lacks only its confirmation.
    b.pause().await?;
    a.client.delete("k/both").await?;
    outlast_sweeps(&a).await?;
    ensure!(remembered(&a).await?.contains(&"k/both".into()), "a deletion was swept before its subscriber had it");
    b.resume(None).await?;
    b.catch_up().await?;
    // A slot moves only with a commit that its subscriber stores.
    b.client.put("k/last", "").await?;
    for site in [&a, &b] {
        until("the sweep", async || Ok(remembered(site).await?.is_empty().then_some(()))).await?;
    }
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

/// Lets the history pass often enough for a whole round of the sweeper.
async fn outlast_sweeps(site: &Site) -> Result<()> {
    for _ in 0..3 {
        let position = site.client.put("tick", "").await?.position;
        // The horizon never passes the last commit.
        site.client.put("tick", "").await?;
        wait_until_history_has_passed(&site.cluster, position).await?;
    }
    Ok(())
}

/// The deletions that a new copy of the only slot would get.
async fn remembered(site: &Site) -> Result<Vec<Bytes>> {
    let name = site.slots().await?.remove(0).name;
    let page = site.client.copy_slot(v1::CopySlotRequest { name, ..Default::default() }).await?;
    Ok(page.changes.into_iter().filter(|change| change.value.is_none()).map(|change| change.key).collect())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn a_write_replaces_what_it_has_seen_although_its_clock_is_minutes_behind() -> Result<()> {
    let library = PathBuf::from(format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH));
    require("libfaketime", || library.metadata().map(drop).context("it is not installed"))?;
    let mut ahead = Cluster::prepare(&options(&[]))?;
    let launch = ahead.launch_mut(NODE);
    let server = std::mem::replace(&mut launch.binary, "env".into()).display().to_string();
    let preload = format!("LD_PRELOAD={}", library.display());
    launch.arguments.splice(0..0, [preload, "FAKETIME=+10m".into(), "FAKETIME_DONT_FAKE_MONOTONIC=1".into(), server]);
    ahead.start_all()?;
    ahead.wait_settled().await?;
    let (a, b) = (Site::of(ahead).await?, Site::start(&[]).await?);
    tokio::try_join!(a.subscribe(&b), b.subscribe(&a))?;

    a.client.commit(Commit::new().put("k/put", "ahead").put("k/deleted", "ahead")).await?;
    b.catch_up().await?;
    b.client.commit(Commit::new().put("k/put", "behind").delete("k/deleted")).await?;
    a.catch_up().await?;
    for site in [&a, &b] {
        assert_eq!(site.values(&["k/put", "k/deleted"]).await?, ["behind", ""]);
        assert_eq!(site.subscription().await?.conflicts, 0);
    }
    let seen = b.subscription().await?;
    let (sent, received) = seen.last_message_sent.zip(seen.last_message_received).context("a message")?;
    ensure!(sent.seconds - received.seconds > 300, "the clocks are not apart: {seen:?}");
    ensure!(seen.staleness.is_some_and(|staleness| staleness.seconds < 300), "{seen:?}");
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_of_an_earlier_timeline_counts_only_if_the_source_has_kept_it() -> Result<()> {
    let (mut a, b) = tokio::try_join!(Site::start(&[]), Site::start(&[]))?;
    b.subscribe(&a).await?;
    let kept = a.client.put("k/1", "1").await?.position;
    a.cluster.kill9(NODE)?;
    a.cluster.start_node(NODE)?;
    let later = a.client.put("k/2", vec![0; 100_000]).await?.position;
    ensure!(later.timeline > kept.timeline, "{later} is on the timeline of {kept}");
    b.wait(Some(later), WAIT_MAX).await?;
    b.wait(Some(kept), WAIT_MAX).await?;
    // The new timeline has used this LSN again.
    let lost = Position::new(kept.timeline, later.lsn);
    expect_refusal(b.wait(Some(lost), WAIT_MAX).await, Reason::PositionAbandoned, "lost in a failover")?;
    let future = Position::new(later.timeline, Lsn::MAX);
    expect_refusal(b.wait(Some(future), SHORT).await, Reason::PositionNotReached, "allow more time")?;
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_logs_in_over_tls_and_waits_while_its_password_is_revoked() -> Result<()> {
    let single = options(&[]);
    let ((cluster, certificates), b) = tokio::try_join!(Cluster::start_with_tls(&single), Site::start(&[]))?;
    let (cert, key) = certificates.user("admin")?;
    let security = Security::new().ca(certificates.ca_file()).certificate(cert, key);
    let a = Site { client: Client::connect_with(cluster.endpoints(), Default::default(), security).await?, cluster };
    for (name, role, password) in
        [("admin", "admin", ""), ("copier", "replication", "first secret"), ("app", "readonly", "")]
    {
        let (name, password, roles) = (name.to_owned(), password.to_owned(), vec![role.to_owned()]);
        a.client.add_user(v1::AddUserRequest { name, password, roles, ..Default::default() }).await?;
    }
    a.client.enable_access(true).await?;

    let text = |path: PathBuf| path.display().to_string();
    let anonymous = v1::SubscriptionSource { tls_ca_file: text(certificates.ca_file()), ..a.source() };
    let certified = |user| {
        let (cert, key) = certificates.user(user)?;
        anyhow::Ok(v1::SubscriptionSource { tls_cert_file: text(cert), tls_key_file: text(key), ..anonymous.clone() })
    };
    let create = async |source| {
        b.client.create_subscription(v1::CreateSubscriptionRequest { source: Some(source), ..a.offer(NAME) }).await
    };
    expect_refusal(create(a.source()).await, Reason::Refused, "TLS")?;
    expect_refusal(create(anonymous.clone()).await, Reason::Refused, "--from-user")?;
    expect_refusal(create(certified("app")?).await, Reason::Refused, "replication")?;
    let file = b.cluster.dir().join("password");
    std::fs::write(&file, "first secret\n")?;
    create(v1::SubscriptionSource {
        user: "copier".to_owned(),
        password_file: text(file.clone()),
        ..anonymous.clone()
    })
    .await?;
    b.wait(Some(a.client.put("k/1", "1").await?.position), WAIT_MAX).await?;

    a.client.set_password("copier", "second secret").await?;
    b.await_state(SubscriptionState::Waiting, "check the password in").await?;
    let held = a.client.put("k/1", "2").await?.position;
    std::fs::remove_file(&file)?;
    b.await_state(SubscriptionState::Waiting, "cannot read a password").await?;
    assert_eq!(b.values(&["k/1"]).await?, ["1"]);
    std::fs::write(&file, "second secret")?;
    b.wait(Some(held), WAIT_MAX).await?;

    b.resume(Some(certified("copier")?)).await?;
    b.wait(Some(a.client.put("k/1", "3").await?.position), WAIT_MAX).await?;
    b.await_state(SubscriptionState::Streaming, "").await?;
    ensure!(!b.cluster.log(NODE).contains(" secret"), "the log has a password");
    tokio::try_join!(a.finish(), b.finish()).map(drop)
}
