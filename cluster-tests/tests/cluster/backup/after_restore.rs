//! The table of `docs/operate/after-a-restore.md` (INV-AFTER-RESTORE). `etcd::kv::rewinds` has more about revisions, and `restored_users` about logins.

mod state;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::view::View;
use cluster_tests::wait::until;
use understudy_api::v1::{self, SubscriptionState};
use understudy_client::Reason;

use self::state::{State, Tokens};
use crate::backup::archive::Archive;
use crate::backup::recovery::understudy;
use crate::membership::members::{at, refused_at};
use crate::replication::subscriptions::site::{NODE, Site, expect_refusal, options};

/// A server with other addresses and no data, which is not started yet.
fn other_machine() -> Result<Cluster> {
    let mut cluster = Cluster::prepare(&options(&[]))?;
    cluster.launch_mut(NODE).remove_flag("--initial-cluster");
    Ok(cluster)
}

/// The server of `original` must be frozen or stopped.
fn copy_disk(original: &Cluster) -> Result<Cluster> {
    let copy = other_machine()?;
    original.take_snapshot(NODE)?;
    std::fs::rename(original.data_dir(NODE).with_extension("snapshot"), copy.data_dir(NODE))?;
    Ok(copy)
}

async fn on_data(cluster: &Cluster, command: &[&str]) -> Result<String> {
    understudy(&[command, &["-o", "json", "--data-dir", &cluster.data_dir(NODE).display().to_string()]].concat()).await
}

async fn check_flows(source: &Site, subscriber: &Site, value: &'static str) -> Result<()> {
    let written = source.client.put("k/flow", value).await?;
    subscriber.wait(Some(written.position), WAIT_MAX).await?;
    assert_eq!(subscriber.values(&["k/flow"]).await?, [value]);
    Ok(())
}

/// The copy neither takes from the neighbor of its original, nor gives to it.
async fn check_apart(copy: &Site, original: &Site, neighbor: &Site) -> Result<()> {
    assert_eq!(copy.slots().await?[0].invalidation_reason(), v1::InvalidationReason::Restored);
    copy.await_state(SubscriptionState::Stopped, "restored").await?;
    expect_refusal(copy.resume(None).await, Reason::Refused, "restored")?;
    expect_refusal(neighbor.resume(Some(copy.source())).await, Reason::Refused, "belong to cluster")?;

    copy.client.put("k/flow", "of the copy").await?;
    copy.unsubscribe(false).await?;
    check_flows(original, neighbor, "there").await?;
    check_flows(neighbor, original, "back").await?;
    assert_eq!(copy.values(&["k/flow"]).await?, ["of the copy"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_the_state_of_its_original_and_leaves_that_alone() -> Result<()> {
    let (mut original, neighbor) = tokio::try_join!(Site::start(&[]), Site::start(&[]))?;
    let archive = Archive::begin(&original.cluster).await?;
    let state = State::write(&original, &neighbor).await?;
    at(&original.cluster, &["backup", "create"]).await?;
    at(&original.cluster, &["restore-point", "good"]).await?;
    original.cluster.freeze(NODE)?;
    let mut recovered = copy_disk(&original.cluster)?;
    original.cluster.thaw(NODE)?;
    State::write_later(&original).await?;
    archive.wait_complete(&original.cluster).await?;

    recovered.start_node(NODE)?;
    recovered.wait_for_log(NODE, "recover --copy").await?;
    assert!(
        recovered.client(NODE, std::time::Duration::from_secs(1)).get(b"ttl", v1::Consistency::Eventual).await.is_err()
    );
    let set_address = ["members", "set-address", NODE, recovered.peer_address(NODE)];
    refused_at(&recovered, &set_address, "another process runs").await?;
    recovered.kill9(NODE)?;
    state.check_report(&on_data(&recovered, &["recover", "--no-archive", "--yes"]).await?)?;
    recovered.start_node(NODE)?;

    let url = archive.url();
    let restore = ["restore", "--from", &url, "--no-archive", "--to-name", "good"];
    let mut restored = other_machine()?;
    state.check_report(&on_data(&restored, &restore).await?)?;
    restored.start_node(NODE)?;

    let mut promoted = other_machine()?;
    on_data(&promoted, &[&restore[..], &["--then", "pause"]].concat()).await?;
    promoted.start_node(NODE)?;
    state.check_report(&at(&promoted, &["promote", "-o", "json", "--timeout", "60s"]).await?)?;

    for (cluster, has_later) in [(recovered, true), (restored, false), (promoted, false)] {
        let copy = Site::of(cluster).await?;
        assert_eq!(copy.client.get("k/later").await?.found.is_some(), has_later);
        let next = Tokens::next(&copy).await?;
        ensure!(next.revision > Tokens::next(&original).await?.revision, "{next:?}");
        state.check(&copy).await?;
        check_apart(&copy, &original, &neighbor).await?;
        copy.finish().await?;
    }

    state.check(&original).await?;
    // This is refused if a copy has left a directory or a conflict in the repository.
    understudy(&["restore", "--from", &url, "--dry-run"]).await?;
    tokio::try_join!(original.finish(), neighbor.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_accepted_loss_keeps_the_earlier_state_and_stops_what_has_seen_more() -> Result<()> {
    let with_witness = Options::default().node("n3", &["--witness"]);
    let (cluster, neighbor) = tokio::try_join!(Cluster::start(&with_witness), Site::start(&[]))?;
    let mut site = Site::of(cluster).await?;
    let state = State::write(&site, &neighbor).await?;

    let primary = site.cluster.wait_settled().await?;
    let standby = site.cluster.with_data().into_iter().find(|name| *name != primary).context("a standby")?;
    site.cluster.kill9(&standby)?;
    let is_alone = |view: &View| view.primary()?.sync.as_ref()?.members.is_empty().then_some(());
    site.cluster.wait_for("no standby to count", WAIT_MAX, is_alone).await?;
    let later = State::write_later(&site).await?;
    site.client.commit_prepared(&"open".parse()?).await?;
    neighbor.catch_up().await?;
    let sent = neighbor.client.put("k/sent", "1").await?.position.lsn.get();
    until("a confirmation", async || Ok(neighbor.slots().await?[0].confirmed.filter(|it| it.lsn >= sent))).await?;

    site.cluster.kill9(&primary)?;
    site.cluster.exclude(&primary);
    site.cluster.start_node(&standby)?;
    site.cluster.wait_for("the election to be blocked", WAIT_MAX, |view| view.blocked().map(drop)).await?;
    state.check_report(&at(&site.cluster, &["failover", "--allow-data-loss", "-o", "json"]).await?)?;

    let next = Tokens::next(&site).await?;
    ensure!(next.revision > later.revision, "{next:?} follows {later:?}");
    state.check(&site).await?;
    site.await_state(SubscriptionState::Stopped, "has moved past").await?;
    neighbor.await_state(SubscriptionState::Stopped, "has lost commits").await?;
    assert!(neighbor.client.get("k/later").await?.found.is_some());
    tokio::try_join!(site.finish(), neighbor.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_disk_continues_as_its_member_after_a_move() -> Result<()> {
    let (mut old, neighbor) = tokio::try_join!(Site::start(&[]), Site::start(&[]))?;
    let state = State::write(&old, &neighbor).await?;
    let later = State::write_later(&old).await?;
    old.cluster.stop_node(NODE).await?;

    let mut copy = copy_disk(&old.cluster)?;
    copy.start_node(NODE)?;
    copy.wait_for_log(NODE, "members set-address").await?;
    let set_address = ["members", "set-address", NODE, copy.peer_address(NODE), "--timeout", "60s", "-o", "json"];
    state.check_report(&at(&copy, &set_address).await?)?;
    let moved = Site::of(copy).await?;
    state.check(&moved).await?;
    let next = Tokens::next(&moved).await?;
    ensure!(next.revision > later.revision, "{next:?} follows {later:?}");

    neighbor.resume(Some(moved.source())).await?;
    check_flows(&moved, &neighbor, "there").await?;
    check_flows(&neighbor, &moved, "back").await?;

    // The old disk is a copy now, and no other member can tell it so.
    old.cluster.start_node(NODE)?;
    old.await_state(SubscriptionState::Waiting, "the source refuses").await?;
    expect_refusal(old.unsubscribe(false).await, Reason::Refused, "--keep-slot")?;
    check_flows(&neighbor, &moved, "again").await?;
    assert_eq!(old.values(&["k/flow"]).await?, [""]);
    tokio::try_join!(old.finish(), moved.finish(), neighbor.finish()).map(drop)
}
