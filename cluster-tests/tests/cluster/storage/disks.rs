//! Full disks and disks that stop responding. Each node has its own small disk.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::disk::SmallDisk;
use cluster_tests::node_client::{put_request, random_request_id, refusal};
use cluster_tests::ports;
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::{View, member};
use cluster_tests::wait::until;
use tempfile::TempDir;
use understudy_api::error::Reason;
use understudy_api::v1::Consistency;

use crate::backup::archive::Archive;
use crate::membership::members::at;
use crate::operations::tracing::{get, sample};
use crate::replication::seeding::fill;

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 512 * MIB;
const RESERVE_BYTES: u64 = 64 * MIB;
/// The size of the reserve file, which is half of the reserve.
const HELD_BYTES: u64 = RESERVE_BYTES / 2;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The cluster must accept writes again within `primary_timeout` + 15 s after a fault.
const ALIVE_WITHIN: Duration = Duration::from_secs(16);

/// A disk for each node. The disks are dropped before the directory in which they are mounted.
struct Disks {
    each: BTreeMap<String, SmallDisk>,
    _dir: TempDir,
}

impl Disks {
    fn mount(options: Options) -> Result<(Disks, Options)> {
        let dir = tempfile::tempdir().context("cannot make a directory")?;
        let mut each = BTreeMap::new();
        for name in &options.names {
            let disk = SmallDisk::for_test(&dir.path().join(name), DISK_BYTES)?;
            each.insert(name.clone(), disk);
        }
        let options = Options { dir: Some(dir.path().to_owned()), disk_reserve: Some(RESERVE_BYTES), ..options };
        Ok((Disks { each, _dir: dir }, options))
    }

    fn fill_all(&self, left: u64) -> Result<()> {
        self.each.values().try_for_each(|disk| disk.fill(left))
    }

    fn give_back_all(&self) -> Result<()> {
        self.each.values().try_for_each(SmallDisk::give_back)
    }
}

/// Waits until a primary refuses writes because its disk is full, and returns its name.
async fn wait_full(scenario: &Scenario) -> Result<String> {
    let full = |view: &View| {
        let primary = view.primary()?;
        primary.not_writable_reason.contains("MiB free, writes need").then(|| primary.primary.clone())
    };
    scenario.cluster.wait_for("a primary that refuses writes because its disk is full", WAIT_MAX, full).await
}

/// Checks that a primary with a full disk answers reads and refuses writes with the correct reason.
async fn check_reads_only(scenario: &Scenario, primary: &str) -> Result<()> {
    let client = scenario.cluster.client(primary, ANSWER_TIMEOUT);
    let read = client.get(b"register/0", Consistency::Linearizable).await;
    ensure!(read.as_ref().is_ok_and(|read| read.value.is_some()), "a read failed: {read:?}");
    let refused = client.commit(put_request(random_request_id(), b"more", b"more")).await;
    let reason = refused.as_ref().err().and_then(refusal);
    let reason = reason.with_context(|| format!("the node did not refuse the write: {refused:?}"))?;
    ensure!(reason.reason == Reason::NoSpace && reason.get("node") == Some(primary), "{reason:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn writes_resume_when_equally_full_disks_have_space_again() -> Result<()> {
    let (disks, options) = Disks::mount(Options::default())?;
    let mut scenario = Scenario::start_with_full_load(&options).await?;
    scenario.wal_may_be_removed = true;
    // The clients fill the rest.
    disks.fill_all(RESERVE_BYTES - HELD_BYTES + 4 * MIB)?;
    let primary = wait_full(&scenario).await?;
    check_reads_only(&scenario, &primary).await?;
    // The disks are still full after a restart of all nodes.
    scenario.cluster.kill9_all()?;
    scenario.cluster.start_all()?;
    let primary = wait_full(&scenario).await?;
    check_reads_only(&scenario, &primary).await?;
    disks.give_back_all()?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_first_write_after_a_change_of_space_gets_what_the_status_says() -> Result<()> {
    let (disks, options) = Disks::mount(Options { names: vec!["n1".to_owned()], ..Options::default() })?;
    let cluster = Cluster::start(&options).await?;
    let client = cluster.client("n1", ANSWER_TIMEOUT);
    let write = async || client.commit(put_request(random_request_id(), b"key", b"value")).await;
    let is_full = |view: &View| view.primary()?.not_writable_reason.contains("writes need").then_some(());
    for _ in 0..10 {
        disks.fill_all(HELD_BYTES / 2)?;
        cluster.wait_for("a full disk", WAIT_MAX, is_full).await?;
        let answer = write().await;
        ensure!(answer.as_ref().err().and_then(refusal).is_some_and(|it| it.reason == Reason::NoSpace), "{answer:?}");

        disks.give_back_all()?;
        cluster.wait_for("space", WAIT_MAX, |view| view.primary()?.writable.then_some(())).await?;
        write().await.context("the status says that the primary is writable")?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn deleting_keys_frees_three_full_disks() -> Result<()> {
    // INV-WAY-OUT. The deletion needs both standbys.
    let mut options = Options { segment_size: Some(MIB), ..Options::default() }.sync("ANY 2 (*)", "required");
    let http_addresses: Vec<_> = ports::free(3)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    for (name, address) in options.names.clone().iter().zip(&http_addresses) {
        options = options.node(name, &["--http-listen", address]);
    }
    let (disks, options) = Disks::mount(options)?;
    let cluster = Cluster::start(&options).await?;
    fill(&cluster, "kept", 10).await?;
    fill(&cluster, "junk", 220).await?;

    // The first filling takes all but the reserve file, and the second one a part of that. A running compaction frees space
    // when it ends, so the first is repeated, and the second waits. Otherwise the disks would be unequal.
    until("the release of the reserve files, and the end of compactions", async || {
        let mut is_ready = true;
        for address in &http_addresses {
            let (_, metrics) = get(address, "/metrics").await?;
            let running = sample(&metrics, "understudy_store_running_compactions").context("a metric is missing")?;
            is_ready &= running == 0.0;
        }
        for disk in disks.each.values().filter(|disk| disk.path().join("reserve").exists()) {
            disk.fill(HELD_BYTES / 2)?;
            is_ready = false;
        }
        Ok(is_ready.then_some(()))
    })
    .await?;
    disks.fill_all(HELD_BYTES - MIB)?;
    let is_full = |view: &View| view.primary()?.not_writable_reason.contains("writes need").then_some(());
    cluster.wait_for("a full disk", WAIT_MAX, is_full).await?;

    at(&cluster, &["delete", "--prefix", "fill-junk"]).await?;
    at(&cluster, &["config", "set", "history_retention=1s"]).await?;
    let have_space = |view: &View| view.primary()?.members.iter().all(|it| it.handicaps.is_empty()).then_some(());
    cluster.wait_for("space on every node", WAIT_MAX, have_space).await?;
    fill(&cluster, "new", 1).await?;
    let primary = cluster.client(&cluster.wait_settled().await?, WAIT_MAX);
    ensure!(primary.scan(b"fill-", b"fill.", 100).await?.len() == 11);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn wal_that_waits_for_the_archive_is_kept_until_the_disks_are_full() -> Result<()> {
    // INV-RETAIN.
    let mut options = Options::default();
    let little_wal = ["--wal-keep-size", "0", "--max-slot-wal-keep-size", "0", "--max-wal-size", "8MiB"];
    options.arguments.extend(little_wal.map(str::to_owned));
    let (disks, options) = Disks::mount(options)?;
    let mut scenario = Scenario::start_with(&options).await?;
    scenario.wal_may_be_removed = true;
    let archive = Archive::begin(&scenario.cluster).await?;
    archive.take_away()?;
    disks.fill_all(RESERVE_BYTES - HELD_BYTES + 120 * MIB)?;
    // A compaction may fill the disk for a moment only, so writing goes on whenever it can.
    let filling = async {
        loop {
            if let Err(error) = fill(&scenario.cluster, "unarchived", 1_000).await {
                println!("{error:#}");
            }
        }
    };
    let names_the_archive = |view: &View| {
        let why = &view.primary()?.not_writable_reason;
        (why.contains("MiB free, writes need") && why.ends_with("MiB of WAL are kept until they are archived"))
            .then_some(())
    };
    tokio::select! {
        full = scenario.cluster.wait_for("a disk that is full of unarchived WAL", WAIT_MAX, names_the_archive) => full?,
        () = filling => unreachable!("it never ends"),
    }
    // Archived WAL is removed, and writes resume by themselves.
    archive.bring_back()?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    disks.give_back_all()?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn servers_start_on_completely_full_disks() -> Result<()> {
    // The servers free the reserve file.
    let (disks, options) = Disks::mount(Options::default())?;
    let mut scenario = Scenario::start_with(&options).await?;
    scenario.wal_may_be_removed = true;
    scenario.cluster.wait_settled().await?;
    scenario.cluster.kill9_all()?;
    disks.fill_all(0)?;
    scenario.cluster.start_all()?;
    let primary = wait_full(&scenario).await?;
    check_reads_only(&scenario, &primary).await?;
    disks.give_back_all()?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_primary_with_a_full_disk_is_replaced_by_a_node_with_space() -> Result<()> {
    let (disks, options) = Disks::mount(Options::default())?;
    let mut scenario = Scenario::start_with(&options).await?;
    scenario.wal_may_be_removed = true;
    let primary = scenario.cluster.wait_settled().await?;
    let old = scenario.workload.progress().timeline();
    // Below the reserve but above half of it, so that the node can continue as a standby.
    disks.each[&primary].fill(RESERVE_BYTES / 4)?;
    let timeline = scenario.workload.wait_timeline_after(old, WAIT_MAX).await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    let new = scenario.primary().await?;
    ensure!(new != primary, "{primary} is still the primary");
    let history = scenario.cluster.client(&new, ANSWER_TIMEOUT).history().await?;
    let entry = history.entries.iter().find(|entry| entry.timeline == timeline.get()).context("a new timeline")?;
    ensure!(entry.reason.contains("is nearly full"), "{}", entry.reason);
    disks.give_back_all()?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_standby_with_a_full_disk_stops_receiving_and_rejoins() -> Result<()> {
    let (disks, options) = Disks::mount(Options::default())?;
    let mut scenario = Scenario::start_with_full_load(&options).await?;
    scenario.wal_may_be_removed = true;
    let primary = scenario.cluster.wait_settled().await?;
    let standby = scenario.cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    disks.each[&standby].fill(0)?;
    let lets_go = |view: &View| {
        let reported = member(view.primary()?, &standby)?;
        reported.problem.contains("it receives no WAL").then_some(())
    };
    scenario.cluster.wait_for("the standby to report that its disk is full", WAIT_MAX, lets_go).await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    disks.give_back_all()?;
    scenario.cluster.wait_rejoined(&standby, WAIT_MAX).await?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_primary_whose_disk_hangs_is_replaced() -> Result<()> {
    let (disks, options) = Disks::mount(Options::default())?;
    let mut scenario = Scenario::start_with(&options).await?;
    scenario.wal_may_be_removed = true;
    let primary = scenario.cluster.wait_settled().await?;
    let old = scenario.workload.progress().timeline();
    let began = Instant::now();
    let frozen = disks.each[&primary].freeze()?;
    scenario.workload.wait_timeline_after(old, WAIT_MAX).await?;
    let took = began.elapsed();
    println!("another node acknowledged commits {} ms after the primary's disk was frozen", took.as_millis());
    ensure!(took <= ALIVE_WITHIN, "no commit was acknowledged for {} ms", took.as_millis());
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    drop(frozen);
    scenario.cluster.wait_rejoined(&primary, WAIT_MAX).await?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_standby_whose_disk_hangs_delays_commits_only_briefly() -> Result<()> {
    // It is the only sync standby.
    let options = Options { listed: Some(1), ..Options::default() }.sync("FIRST 1 (*)", "required");
    let (disks, options) = Disks::mount(options)?;
    let mut scenario = Scenario::start_with(&options).await?;
    scenario.wal_may_be_removed = true;
    let listed = |view: &View| view.primary()?.sync.as_ref()?.members.first().cloned();
    let standby = scenario.cluster.wait_for("a sync standby", WAIT_MAX, listed).await?;
    let began = Instant::now();
    let frozen = disks.each[&standby].freeze()?;
    let without_it = |view: &View| listed(view).filter(|now| *now != standby);
    scenario.cluster.wait_for("another sync standby", WAIT_MAX, without_it).await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    let took = began.elapsed();
    println!("commits continued {} ms after the sync standby's disk was frozen", took.as_millis());
    ensure!(took <= ALIVE_WITHIN, "commits continued only after {} ms", took.as_millis());
    drop(frozen);
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_failover_to_a_node_that_cannot_seal_fails_and_says_why() -> Result<()> {
    let mut options = Options::default();
    options.arguments.extend(["--primary-timeout", "3s"].map(str::to_owned));
    let (disks, options) = Disks::mount(options)?;
    let cluster = Cluster::start(&options).await?;
    let primary = cluster.wait_settled().await?;
    let follower = |view: &View| {
        let leader = &view.primary()?.raft.as_ref()?.leader;
        cluster.names().into_iter().find(|name| *name != primary && name != leader)
    };
    let follower = cluster.wait_for("a Raft leader", WAIT_MAX, follower).await?;

    let frozen = disks.each[&follower].freeze()?;
    let done = cluster.client(&primary, WAIT_MAX).failover(&follower).await?;
    drop(frozen);

    ensure!(done.to != follower, "{done:?}");
    ensure!(done.missed_reason.contains("did not seal within primary_timeout"), "{done:?}");
    cluster.wait_for_log(&primary, &format!("allow_data_loss false; {}", done.missed_reason)).await?;
    let is_failure = |line: &str| line.contains("allow_data_loss false;") && line.contains("failed");
    ensure!(cluster.log(&primary).lines().any(is_failure), "the audit log shows no failure");
    cluster.wait_settled().await?;
    cluster.finish().await
}
