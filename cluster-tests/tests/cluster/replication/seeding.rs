//! Seeding: a node that needs WAL which the others have removed gets a new copy of the data automatically, under load,
//! despite kills, and without transferring files that it already has.
//!
//! Normally n1 is the primary, and n3 is seeded from the standby n2. The tests delete WAL from n1 and n2 while these
//! are stopped, as if it had been removed because of its age.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::audit;
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::{View, member};
use understudy_api::internal::seeding_client::SeedingClient;
use understudy_api::{internal, v1};
use understudy_types::{ClusterVersion, NodeId, SystemId};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const VALUE_BYTES: usize = 400_000;
/// The number of segments that n1 and n2 keep.
const KEPT: usize = 2;
pub const SEEDED: &str = "n3";
/// Log messages of n3: when an attempt starts, when all data has arrived, and when the new data replaces the old.
pub const ASKED: &str = "asking for a seed";
const COMPLETE: &str = "the seed is complete";
pub const SWAPPED: &str = "the new data has taken the place of the old";

pub fn options() -> Options {
    Options::default().node("n1", &["--failover-priority", "1000"]).node(SEEDED, &["--failover-priority", "1"])
}

/// Writes random values, which do not compress.
pub async fn fill(cluster: &Cluster, tag: &str, values: usize) -> Result<()> {
    fill_at(cluster, tag, values, v1::Durability::On).await
}

/// Like [`fill`], at the given durability level.
pub async fn fill_at(cluster: &Cluster, tag: &str, values: usize, level: v1::Durability) -> Result<()> {
    let primary = cluster.wait_for("a primary that takes writes", WAIT_MAX, |view| view.writable_primary()).await?;
    let client = cluster.client(&primary, ANSWER_TIMEOUT);
    for number in 0..values {
        let mut value = vec![0; VALUE_BYTES];
        getrandom::fill(&mut value).map_err(|error| anyhow::anyhow!("{error}"))?;
        let request = put_request(random_request_id(), format!("fill-{tag}-{number}").as_bytes(), &value);
        let request = v1::CommitRequest { durability: level.into(), ..request };
        client.commit(request).await.context("cannot fill the store")?;
    }
    Ok(())
}

/// Returns the segment files of a WAL directory, sorted by name.
pub fn segments(wal: &Path) -> Result<Vec<std::path::PathBuf>> {
    let mut found: Vec<_> =
        std::fs::read_dir(wal)?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?;
    found.retain(|path| path.file_name().is_some_and(|name| name.len() == 24));
    found.sort();
    Ok(found)
}

/// Kills n3, writes several segments, and deletes all but the last ones on n1 and n2, so that n3 needs a seed.
async fn make_n3_need_a_seed(cluster: &mut Cluster, tag: &str, values: usize) -> Result<()> {
    cluster.kill9(SEEDED)?;
    fill(cluster, tag, values).await?;
    for name in ["n1", "n2"] {
        cluster.stop_node(name).await?;
    }
    for name in ["n1", "n2"] {
        let found = segments(&cluster.data_dir(name).join("wal"))?;
        ensure!(found.len() > KEPT + 2, "{name} has only {} segments", found.len());
        for path in &found[..found.len() - KEPT] {
            std::fs::remove_file(path)?;
        }
    }
    for name in ["n1", "n2"] {
        cluster.start_node(name)?;
    }
    // Otherwise the seed might come from the primary, which has other files.
    cluster.wait_for("n1 and n2 to be primary and standby", WAIT_MAX, primary_and_standby).await
}

fn primary_and_standby(view: &View) -> Option<()> {
    let primary = view.writable_primary()?;
    let standby = if primary == "n1" { "n2" } else { "n1" };
    view.has_rejoined(standby).then_some(())
}

/// The nodes keep only little WAL.
pub fn options_with_little_wal() -> Options {
    let mut options = Options { segment_size: Some(1 << 20), ..options() };
    let little_wal = ["--wal-keep-size", "0", "--max-slot-wal-keep-size", "0", "--max-wal-size", "2MiB"];
    options.arguments.extend(little_wal.map(str::to_owned));
    options
}

/// Kills n3, and writes until the others have removed the WAL that it needs next.
pub async fn stop_n3_until_its_wal_is_removed(cluster: &mut Cluster) -> Result<()> {
    cluster.kill9(SEEDED)?;
    let names = |cluster: &Cluster, node: &str| segments(&cluster.data_dir(node).join("wal"));
    let last = names(cluster, SEEDED)?.pop().context("a segment")?;
    fill(cluster, "age", 60).await?;
    let deadline = std::time::Instant::now() + WAIT_MAX;
    for node in ["n1", "n2"] {
        while names(cluster, node)?.first().is_none_or(|first| first.file_name() <= last.file_name()) {
            ensure!(std::time::Instant::now() < deadline, "{node} removes no WAL:\n{}", cluster.log_ends());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

/// Returns the byte counts of the last completed seed from the log: total, reused, received.
fn figures(log: &str) -> Result<[u64; 3]> {
    let line = log.lines().rfind(|line| line.contains(COMPLETE)).context("no seed was completed")?;
    let figure = |name: &str| {
        let (_, rest) = line.split_once(&format!("{name}=")).with_context(|| format!("no {name} in {line}"))?;
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        digits.parse::<u64>().with_context(|| line.to_owned())
    };
    Ok([figure("bytes_total")?, figure("bytes_reused")?, figure("bytes_received")?])
}

async fn rejoined(cluster: &Cluster) -> Result<()> {
    cluster.wait_rejoined(SEEDED, WAIT_MAX * 2).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_whose_wal_is_gone_comes_back_by_itself_under_load() -> Result<()> {
    let mut scenario = Scenario::start_with_full_load(&options()).await?;
    scenario.wal_may_be_removed = true;
    make_n3_need_a_seed(&mut scenario.cluster, "load", 60).await?;
    scenario.cluster.start_node(SEEDED)?;
    rejoined(&scenario.cluster).await?;
    let log = scenario.cluster.log(SEEDED);
    ensure!(log.contains("has already been removed"), "the upstream did not report the missing WAL");
    let [total, reused, received] = figures(&log)?;
    println!("{total} bytes, {reused} reused, {received} received");
    ensure!(total >= (60 * VALUE_BYTES) as u64, "{total} {reused} {received}");
    for gone in ["seed", "damaged"] {
        ensure!(!scenario.cluster.data_dir(SEEDED).join(gone).exists(), "{gone} was left behind");
    }
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_away_until_checkpoints_have_removed_its_wal() -> Result<()> {
    // The servers remove the WAL themselves.
    let mut scenario = Scenario::start_with_full_load(&options_with_little_wal()).await?;
    scenario.wal_may_be_removed = true;
    stop_n3_until_its_wal_is_removed(&mut scenario.cluster).await?;
    scenario.cluster.start_node(SEEDED)?;
    rejoined(&scenario.cluster).await?;
    let log = scenario.cluster.log(SEEDED);
    ensure!(log.contains("has already been removed"), "the upstream did not report the missing WAL");
    let [total, reused, received] = figures(&log)?;
    println!("{total} bytes, {reused} reused, {received} received");
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_seed_sends_only_what_differs() -> Result<()> {
    // There are no other writes, because compactions would replace files without changing the data.
    let mut cluster = Cluster::start(&options()).await?;
    make_n3_need_a_seed(&mut cluster, "first", 60).await?;
    cluster.start_node(SEEDED)?;
    rejoined(&cluster).await?;
    let [total, reused, received] = figures(&cluster.log(SEEDED))?;
    println!("first seed: {total} bytes, {reused} reused, {received} received");
    ensure!(total >= (60 * VALUE_BYTES) as u64 && received == total, "{total} {reused} {received}");
    // Two nodes store the same data in different files. Only a second seed from the same node can reuse files.
    let mut before = last_source(&cluster.log(SEEDED))?;
    for number in 2..5 {
        make_n3_need_a_seed(&mut cluster, &format!("seed-{number}"), 15).await?;
        cluster.start_node(SEEDED)?;
        rejoined(&cluster).await?;
        let log = cluster.log(SEEDED);
        let (source, [total, reused, received]) = (last_source(&log)?, figures(&log)?);
        println!("seed {number} from {source}, after {before}: {total} bytes, {reused} reused, {received} received");
        ensure!(reused + received == total, "{total} {reused} {received}");
        if source == before {
            ensure!(received < total / 2, "{total} {reused} {received}");
            return cluster.finish().await;
        }
        before = source;
    }
    anyhow::bail!("no two seeds came from the same node\n{}", cluster.log_ends())
}

/// Returns the source of n3's last seed.
fn last_source(log: &str) -> Result<String> {
    let line = log.lines().rfind(|line| line.contains(ASKED)).context("no seed was asked for")?;
    let (_, rest) = line.split_once("source=").with_context(|| format!("no source in {line}"))?;
    Ok(rest.split_whitespace().next().unwrap_or_default().to_owned())
}

fn times(cluster: &Cluster, text: &str) -> usize {
    cluster.log(SEEDED).matches(text).count()
}

/// Starts n3 and kills it shortly after its seed has started. Returns whether the seed was still in progress.
async fn kill_during_seed(cluster: &mut Cluster, after_ms_max: u64, shown: &mut u32) -> Result<bool> {
    let (asked, completed) = (times(cluster, ASKED), times(cluster, COMPLETE));
    cluster.start_node(SEEDED)?;
    let begun = |_: &View| (times(cluster, ASKED) > asked).then_some(());
    cluster.wait_for("the seed to begin", WAIT_MAX, begun).await?;
    let mut random = [0; 8];
    getrandom::fill(&mut random).map_err(|error| anyhow::anyhow!("{error}"))?;
    tokio::time::sleep(Duration::from_millis(u64::from_le_bytes(random) % after_ms_max)).await;
    let view = cluster.view().await;
    let seen = view.primary().and_then(|primary| member(primary, SEEDED)).is_some_and(|member| member.seed.is_some());
    cluster.kill9(SEEDED)?;
    let in_time = times(cluster, COMPLETE) == completed;
    *shown += u32::from(seen && in_time);
    Ok(in_time)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_killed_ten_times_during_its_seed_recovers() -> Result<()> {
    let mut scenario = Scenario::start_with(&options()).await?;
    scenario.wal_may_be_removed = true;
    make_n3_need_a_seed(&mut scenario.cluster, "killed", 200).await?;
    let (mut kills, mut too_late, mut shown) = (0, 0, 0);
    while kills < 10 {
        // Each kill comes later than the one before. The node keeps what it has received, so less and less remains to
        // be sent.
        if kill_during_seed(&mut scenario.cluster, 20 + 15 * kills, &mut shown).await? {
            kills += 1;
            continue;
        }
        // The seed was complete before the kill. Create another situation in which n3 needs a seed.
        too_late += 1;
        ensure!(too_late <= 5, "{kills} kills interrupted a seed, {too_late} came too late");
        scenario.cluster.start_node(SEEDED)?;
        rejoined(&scenario.cluster).await?;
        make_n3_need_a_seed(&mut scenario.cluster, &format!("again-{too_late}"), 200).await?;
    }
    println!("{kills} kills interrupted a seed, {shown} of them while the status showed it; {too_late} came too late");
    let completed = times(&scenario.cluster, COMPLETE);
    scenario.cluster.start_node(SEEDED)?;
    rejoined(&scenario.cluster).await?;
    ensure!(times(&scenario.cluster, COMPLETE) == completed + 1, "n3 did not complete exactly one seed");
    let [total, reused, received] = figures(&scenario.cluster.log(SEEDED))?;
    println!("{total} bytes, {reused} reused, {received} received");
    ensure!(total >= (200 * VALUE_BYTES) as u64 && reused + received == total, "{total} {reused} {received}");
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_and_the_primary_are_killed_while_a_node_is_seeded() -> Result<()> {
    // INV-SEALED: with the primary down, only two of three nodes are left, so the election needs the seal of the node
    // that is being seeded.
    let mut scenario = Scenario::start_with(&options()).await?;
    scenario.wal_may_be_removed = true;
    make_n3_need_a_seed(&mut scenario.cluster, "source", 150).await?;
    scenario.cluster.start_node(SEEDED)?;
    let cluster = &scenario.cluster;
    let asks = |_: &View| cluster.log(SEEDED).contains(ASKED).then_some(());
    cluster.wait_for("the seed to begin", WAIT_MAX, asks).await?;
    scenario.cluster.kill9("n2")?;
    scenario.cluster.start_node("n2")?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    scenario.cluster.kill9("n1")?;
    scenario.cluster.start_node("n1")?;
    // If its seed ends in time, the node can win the election.
    if scenario.cluster.wait_settled().await? != SEEDED {
        rejoined(&scenario.cluster).await?;
    }
    scenario.verdict().await?;
    Ok(())
}

/// A seed that was requested but is not read. It occupies a walsender slot until it is dropped.
pub struct HeldSlot {
    _asks: futures::channel::mpsc::Sender<internal::FromSeeded>,
    _answers: tonic::Streaming<internal::FromSeeder>,
}

/// Requests a seed from `from` on behalf of `node`, whose binary supports `version`.
pub async fn hold_slot(cluster: &Cluster, from: &str, node: &str, version: ClusterVersion) -> Result<HeldSlot> {
    let status = cluster.client(from, ANSWER_TIMEOUT).status().await.context("the status")?;
    let node_id: NodeId = member(&status, node).with_context(|| format!("{node} is no member"))?.node_id.parse()?;
    let system_id: SystemId = status.system_id.parse()?;
    let start = internal::SeedStart {
        system_id: system_id.get(),
        wal_format_version: understudy_wal::segment::FORMAT_VERSION,
        segment_size: audit::segment_size(&cluster.data_dir(from).join("wal"))?.get(),
        node_id: node_id.get(),
        resume_lsn: 0,
        blake3: true,
        newest_version: version.get(),
    };
    let start = internal::FromSeeded { message: Some(internal::from_seeded::Message::Start(start)) };
    let (mut asks, messages) = futures::channel::mpsc::channel(1);
    asks.try_send(start).context("cannot send the request")?;
    let mut client = SeedingClient::connect(format!("http://{}", cluster.peer_address(from))).await?;
    let mut answers = client.seed(messages).await?.into_inner();
    loop {
        let message = answers.message().await?.context("the seed did not start")?;
        if let Some(internal::from_seeder::Message::Begun(_)) = message.message {
            return Ok(HeldSlot { _asks: asks, _answers: answers });
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_leads_raft_hands_leadership_over_before_its_data_is_replaced() -> Result<()> {
    // The node waits while all walsender slots of the sources are in use.
    let mut cluster = Cluster::start(&options()).await?;
    make_n3_need_a_seed(&mut cluster, "leads", 20).await?;
    let held_there = hold_slot(&cluster, "n2", "n1", ClusterVersion::NEWEST).await?;
    let held = hold_slot(&cluster, "n1", "n2", ClusterVersion::NEWEST).await?;
    // A call waits only until its own node uses the setting.
    for source in ["n1", "n2"] {
        cluster.client(source, ANSWER_TIMEOUT).set_settings(&[("max_wal_senders", "1")]).await?;
    }
    cluster.start_node(SEEDED)?;
    let refused = |_: &View| cluster.log(SEEDED).contains("walsenders (max_wal_senders)").then_some(());
    cluster.wait_for("n3 to be refused", WAIT_MAX, refused).await?;
    // n3 can become the Raft leader only when its Raft log is complete.
    let knows = |view: &View| (view.answer(SEEDED)?.generation == view.answer("n1")?.generation).then_some(());
    cluster.wait_for("n3 to know the cluster", WAIT_MAX, knows).await?;
    // If the primary becomes the Raft leader now, it transfers the leadership to n3.
    cluster.kill9("n2")?;
    drop(held_there);
    let leads = |view: &View| {
        let answer = view.answer(SEEDED)?;
        let seeding = member(answer, SEEDED)?.seed.is_some();
        (seeding && answer.raft.as_ref()?.leader == SEEDED).then_some(())
    };
    cluster.wait_for("n3 to lead while it is seeded", WAIT_MAX, leads).await?;
    ensure!(times(&cluster, COMPLETE) == 0, "n3 was seeded although no walsender slot was free");
    let before = cluster.log(SEEDED).len();
    drop(held);
    let swapped = |_: &View| cluster.log(SEEDED).contains(SWAPPED).then_some(());
    cluster.wait_for("the new data to take the place of the old", WAIT_MAX, swapped).await?;
    let log = cluster.log(SEEDED);
    let (since, _) = log[before..].split_once(SWAPPED).context("the swap")?;
    let (_, complete) = since.split_once(COMPLETE).context("a seed that was completed")?;
    ensure!(
        complete.contains("gave up raft leadership"),
        "n3 replaced its data while it was the Raft leader:\n{complete}"
    );
    cluster.start_node("n2")?;
    let primary = cluster.wait_for("a primary that takes writes", WAIT_MAX, |view| view.writable_primary()).await?;
    cluster.client(&primary, ANSWER_TIMEOUT).set_settings(&[("max_wal_senders", "10")]).await?;
    cluster.wait_settled().await?;
    cluster.finish().await
}
