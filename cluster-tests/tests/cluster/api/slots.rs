//! The service `Slots` as a plain gRPC stub sees it.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::ports;
use cluster_tests::wait::{eventually, until};
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_api::v1::cluster_client::ClusterClient;
use understudy_api::v1::slots_client::SlotsClient;
use understudy_net::Dialer;
use understudy_types::limits::{REPLICATED_RANGES_BYTES_MAX, REPLICATED_RANGES_MAX};

use crate::backup::archive::Archive;
use crate::backup::recovery::{elsewhere, understudy};
use crate::membership::members::at;
use crate::operations::tracing::{get, sample};
use crate::steps::{channel, expect_refusal, key, prefix, range};

type Slots = SlotsClient<Channel>;

fn slots_at(cluster: &Cluster, node: &str) -> Result<Slots> {
    Ok(SlotsClient::new(channel(&Dialer::default(), cluster.address(node))?))
}

fn alone() -> Options {
    Options { names: vec!["n1".to_owned()], ..Options::default() }
}

fn create(name: &str, keys: Vec<v1::Keys>) -> v1::CreateSlotRequest {
    v1::CreateSlotRequest { name: name.to_owned(), keys, ..Default::default() }
}

fn consume(name: &str) -> v1::ConsumeRequest {
    v1::ConsumeRequest { name: name.to_owned(), ..Default::default() }
}

fn advance(name: &str, position: Option<v1::Position>) -> v1::AdvanceSlotRequest {
    v1::AdvanceSlotRequest { name: name.to_owned(), position, ..Default::default() }
}

fn copy(name: &str) -> v1::CopySlotRequest {
    v1::CopySlotRequest { name: name.to_owned(), ..Default::default() }
}

fn drop_slot(name: &str) -> v1::DropSlotRequest {
    v1::DropSlotRequest { name: name.to_owned(), ..Default::default() }
}

async fn list(slots: &Slots) -> Result<Vec<v1::Slot>> {
    Ok(slots.clone().list_slots(v1::ListSlotsRequest {}).await?.into_inner().slots)
}

async fn put(cluster: &Cluster, node: &str, key: &str, value: &[u8]) -> Result<Option<v1::Position>> {
    Ok(cluster.client(node, WAIT_MAX).commit(put_request(random_request_id(), key.as_bytes(), value)).await?.position)
}

/// The commits of the next message that has some.
async fn next_commits(stream: &mut Streaming<v1::ConsumeResponse>) -> Result<Vec<v1::SlotCommit>, Status> {
    loop {
        let message =
            stream.message().await?.ok_or_else(|| Status::unknown("the stream has ended without an error"))?;
        if !message.commits.is_empty() {
            return Ok(message.commits);
        }
    }
}

async fn findings(cluster: &Cluster, node: &str) -> Result<String> {
    let mut operator = ClusterClient::new(channel(&Dialer::default(), cluster.address(node))?);
    let findings = operator.doctor(v1::DoctorRequest::default()).await?.into_inner().findings;
    Ok(findings.into_iter().map(|finding| finding.problem + "\n").collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_has_one_consumer_and_keeps_its_position_over_a_failover() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let old = cluster.wait_settled().await?;
    let mut slots = slots_at(&cluster, &old)?;
    let request =
        v1::CreateSlotRequest { request_id: random_request_id().to_vec().into(), ..create("s", vec![prefix("a")]) };
    let created = slots.create_slot(request.clone()).await?.into_inner();
    let mut stream = slots.consume(consume("s")).await?.into_inner();
    let first = stream.message().await?.context("the first message")?;
    ensure!(first.position == created.position && first.system_id == created.system_id, "{first:?}");
    ensure!(first.kind() == v1::SlotKind::Logical && first.consumer.len() == 32, "{first:?}");
    expect_refusal("a second consumer", slots.consume(consume("s")).await, Reason::SlotActive)?;
    expect_refusal("a drop", slots.drop_slot(drop_slot("s")).await, Reason::SlotActive)?;
    let listed = list(&slots).await?.remove(0);
    ensure!(listed.active && listed.active_by == "a client at 127.0.0.1" && listed.idle.is_none(), "{listed:?}");
    ensure!(listed.keys == [v1::keys::Range { start: "a".into(), end: "b".into() }], "{listed:?}");

    let confirmed = put(&cluster, &old, "a1", b"confirmed").await?;
    let change = next_commits(&mut stream).await?.remove(0).changes.remove(0);
    ensure!(change.key == "a1" && change.info.is_some() && change.stamp.is_none(), "{change:?}");
    slots.advance_slot(v1::AdvanceSlotRequest { consumer: first.consumer, ..advance("s", confirmed) }).await?;
    let unconfirmed = put(&cluster, &old, "a2", b"unconfirmed").await?;
    let standby = cluster.names().into_iter().find(|name| *name != old).context("a standby")?;
    expect_refusal("a standby", slots_at(&cluster, &standby)?.consume(consume("s")).await, Reason::NotPrimary)?;

    cluster.kill9(&old)?;
    let new =
        cluster.wait_for("a new primary", WAIT_MAX, |view| view.writable_primary().filter(|it| *it != old)).await?;
    let mut slots = slots_at(&cluster, &new)?;
    ensure!(slots.create_slot(request).await?.into_inner() == created, "a retry has another answer");
    let listed = list(&slots).await?.remove(0);
    ensure!(listed.confirmed == confirmed && !listed.active && listed.inactive_since.is_some(), "{listed:?}");
    let commits = next_commits(&mut slots.consume(consume("s")).await?.into_inner()).await?;
    ensure!(commits.iter().map(|commit| commit.position).eq([unconfirmed]), "{commits:?}");

    // The other node gets the finding from the primary.
    cluster.client(&new, WAIT_MAX).set_settings(&[("idle_replication_slot_timeout", "1s")]).await?;
    let other = cluster.names().into_iter().find(|name| ![&old, &new].contains(&name)).context("a standby")?;
    let is_found =
        async || Ok(findings(&cluster, &other).await?.contains("slot s is lost: it had no consumer").then_some(()));
    until("the idle slot to be lost", is_found).await?;
    expect_refusal("a lost slot", slots.consume(consume("s")).await, Reason::SlotLost)?;
    slots.create_slot(v1::CreateSlotRequest { temporary: true, ..create("temporary", vec![]) }).await?;
    until("the drop of the temporary slot", async || Ok((list(&slots).await?.len() == 1).then_some(()))).await?;
    ensure!(list(&slots).await?[0].invalidation_reason() == v1::InvalidationReason::IdleTimeout);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_slot_keeps_wal_up_to_the_limit_and_is_then_lost() -> Result<()> {
    let http = format!("127.0.0.1:{}", ports::free(1)?[0]);
    let flags =
        ["--wal-keep-size", "0", "--max-slot-wal-keep-size", "8MiB", "--max-wal-size", "2MiB", "--http-listen", &http];
    let cluster = Cluster::start(&Options { segment_size: Some(1 << 20), ..alone() }.node("n1", &flags)).await?;
    let mut slots = slots_at(&cluster, "n1")?;
    slots.create_slot(create("s", vec![])).await?;
    let write_mib = async |mib: usize| {
        for _ in 0..4 * mib {
            put(&cluster, "n1", "k", &vec![0; 250 << 10]).await?;
        }
        anyhow::Ok(())
    };
    write_mib(7).await?;
    let listed = list(&slots).await?.remove(0);
    ensure!(listed.wal_status() == v1::WalStatus::Extended && listed.safe_wal_bytes > 0, "{listed:?}");
    ensure!(findings(&cluster, "n1").await?.contains("may be lost after"));
    let (_, metrics) = get(&http, "/metrics").await?;
    let of_slot = |name: &str| sample(&metrics, &format!("understudy_slot_{name}{{slot=\"s\"}}"));
    ensure!(of_slot("retained_bytes") > Some(7e6) && of_slot("safe_bytes") > Some(0.0), "{metrics}");
    ensure!(of_slot("active") == Some(0.0), "{metrics}");

    write_mib(5).await?;
    cluster.wait_for_log("n1", "a slot is lost").await?;
    let (_, metrics) = get(&http, "/metrics").await?;
    ensure!(sample(&metrics, "understudy_slot_wal_status{slot=\"s\",wal_status=\"lost\"}") == Some(1.0), "{metrics}");
    ensure!(list(&slots).await?[0].invalidation_reason() == v1::InvalidationReason::WalRemoved);
    expect_refusal("an advance", slots.advance_slot(advance("s", None)).await, Reason::SlotLost)?;
    slots.drop_slot(drop_slot("s")).await?;
    ensure!(!get(&http, "/metrics").await?.1.contains("slot=\"s\""));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_requests_are_refused_and_a_stream_does_not_delay_a_stop() -> Result<()> {
    let mut cluster = Cluster::start(&alone().node("n1", &["--max-replication-slots", "1"])).await?;
    let mut slots = slots_at(&cluster, "n1")?;
    let created = slots.create_slot(create("s", vec![])).await?.into_inner();
    let (position, other) = (created.position.context("a position")?, "00000000000000ab");
    let keyed = |keys| create("t", keys);
    let of_kind = |kind, keys| v1::CreateSlotRequest { kind, ..keyed(keys) };
    let subscribed = |id: &str, keys| v1::CreateSlotRequest { subscriber: id.to_owned(), ..keyed(keys) };
    for (what, request, reason) in [
        ("no name", create("", vec![]), Reason::InvalidArgument),
        ("a bad name", create("A\n", vec![]), Reason::InvalidArgument),
        ("a used name", create("s", vec![]), Reason::NameInUse),
        ("too many slots", keyed(vec![]), Reason::LimitExceeded),
        ("an unknown kind", of_kind(9, vec![]), Reason::InvalidArgument),
        ("physical with keys", of_kind(v1::SlotKind::Physical.into(), vec![key("a")]), Reason::InvalidArgument),
        ("keys of no kind", keyed(vec![v1::Keys::default()]), Reason::InvalidArgument),
        ("an empty range", keyed(vec![range("b", "a")]), Reason::InvalidArgument),
        ("too many keys", create("s", vec![key("a"); REPLICATED_RANGES_MAX + 1]), Reason::LimitExceeded),
        ("long keys", create("s", vec![key(&"k".repeat(REPLICATED_RANGES_BYTES_MAX))]), Reason::LimitExceeded),
        ("a bad subscriber", subscribed("x\ny", vec![key("a")]), Reason::InvalidArgument),
        ("a physical subscriber", subscribed(other, vec![]), Reason::InvalidArgument),
        ("itself as subscriber", subscribed(&created.system_id, vec![key("a")]), Reason::InvalidArgument),
    ] {
        expect_refusal(what, slots.create_slot(request).await, reason)?;
    }
    let after = |after| v1::ConsumeRequest { after: Some(after), ..consume("s") };
    for (what, request, reason) in [
        ("an unknown slot", consume("t"), Reason::UnknownSlot),
        ("a bad consumer", v1::ConsumeRequest { consumer: "c".repeat(65), ..consume("s") }, Reason::InvalidArgument),
        ("another cluster", v1::ConsumeRequest { system_id: other.to_owned(), ..consume("s") }, Reason::WrongCluster),
        ("no timeline", after(v1::Position { timeline: 0, ..position }), Reason::InvalidArgument),
        ("the past", after(v1::Position { lsn: 1, ..position }), Reason::PositionTooOld),
        ("the future", after(v1::Position { lsn: u64::MAX, ..position }), Reason::PositionAbandoned),
    ] {
        expect_refusal(what, slots.consume(request).await, reason)?;
    }
    expect_refusal("a copy of a physical slot", slots.copy_slot(copy("s")).await, Reason::InvalidArgument)?;
    expect_refusal("an unknown copy", slots.copy_slot(copy("t")).await, Reason::UnknownSlot)?;
    expect_refusal("an unknown advance", slots.advance_slot(advance("t", None)).await, Reason::UnknownSlot)?;
    expect_refusal("an unknown drop", slots.drop_slot(drop_slot("t")).await, Reason::UnknownSlot)?;

    let mut stream = slots.consume(consume("s")).await?.into_inner();
    let stop = v1::StopRequest { mode: v1::StopMode::Smart.into(), restart: false, force: true };
    ClusterClient::new(channel(&Dialer::default(), cluster.address("n1"))?).stop(stop).await?;
    expect_refusal("the stop", next_commits(&mut stream).await, Reason::NotReady)?;
    ensure!(cluster.wait_exit("n1").await?.success());
    ensure!(!cluster.log("n1").contains("did not end in time"));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_of_a_restored_cluster_can_only_be_dropped() -> Result<()> {
    let cluster = Cluster::start(&alone()).await?;
    let archive = Archive::begin(&cluster).await?;
    slots_at(&cluster, "n1")?.create_slot(create("s", vec![prefix("")])).await?;
    at(&cluster, &["backup", "create"]).await?;
    at(&cluster, &["wal", "switch"]).await?;
    archive.wait_complete(&cluster).await?;

    let mut restored = elsewhere(&[])?;
    let (url, dir) = (archive.url(), restored.data_dir("s").display().to_string());
    understudy(&["restore", "--from", &url, "--data-dir", &dir, "--no-archive"]).await?;
    restored.exclude("t");
    restored.start_node("s")?;
    let mut slots = slots_at(&restored, "s")?;
    eventually("the restored cluster", async || {
        expect_refusal("a consumer", slots.consume(consume("s")).await, Reason::SlotLost)
    })
    .await?;
    expect_refusal("an advance", slots.advance_slot(advance("s", None)).await, Reason::SlotLost)?;
    expect_refusal("a copy", slots.copy_slot(copy("s")).await, Reason::SlotLost)?;
    let listed = list(&slots).await?.remove(0);
    ensure!(
        listed.invalidation_reason() == v1::InvalidationReason::Restored && listed.retained_bytes == 0,
        "{listed:?}"
    );
    slots.drop_slot(drop_slot("s")).await?;
    ensure!(list(&slots).await?.is_empty());
    ensure!(list(&slots_at(&cluster, "n1")?).await?[0].wal_status() == v1::WalStatus::Reserved);
    restored.finish().await?;
    cluster.finish().await
}
