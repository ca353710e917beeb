//! Damage that is not found at startup, and damage that no other node can repair (INV-ONE-FAULT).

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::damage::{Harm, files_by_kind};
use cluster_tests::view::View;
use cluster_tests::wait::{eventually, until};
use understudy_api::v1::{Consistency, Durability, MemberStatus};
use understudy_types::{Position, SystemId};

use crate::backup::recovery::understudy;
use crate::membership::members::at;
use crate::replication::seeding::{fill, fill_at, segments};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const VALUES: usize = 20;
/// More values than a primary keeps in memory as WAL.
const MANY: usize = 100;
const SEGMENT_BYTES: u64 = 1 << 20;

/// Flips a bit in the largest table file, in a block of values.
fn damage(data_dir: &Path, percent: u64) -> Result<()> {
    let path = files_by_kind(data_dir)?.remove("store/N.sst").context("a table file")?;
    let size = path.metadata()?.len();
    ensure!(size > 1 << 20, "{} has only {size} bytes", path.display());
    flip_a_byte(&path, size * percent / 100)
}

fn flip_a_byte(path: &Path, at: u64) -> Result<()> {
    let file = std::fs::File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&[byte[0] ^ 1], at)?;
    Ok(())
}

/// Reads all values from a node and returns their number.
async fn count_values(cluster: &Cluster, name: &str) -> Result<usize, tonic::Status> {
    let client = cluster.client(name, ANSWER_TIMEOUT);
    let (entries, _) = client.scan_at(b"fill-", b"fill.", Consistency::Eventual).await?;
    Ok(entries.len())
}

/// A standby that streams may not have applied everything yet.
async fn wait_for_values(cluster: &Cluster, name: &str, values: usize) -> Result<()> {
    let has_all = async || Ok(count_values(cluster, name).await.is_ok_and(|count| count == values).then_some(()));
    until(&format!("{name} to have all values"), has_all).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_reads_a_bad_block_is_seeded_again() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default().node("n1", &["--failover-priority", "1000"])).await?;
    fill(&cluster, "damage", VALUES).await?;
    cluster.wait_settled().await?;
    wait_for_values(&cluster, "n3", VALUES).await?;
    // The server flushes the store when it stops, so the values are in a table file.
    cluster.stop_node("n3").await?;
    damage(cluster.data_dir("n3"), 50)?;
    cluster.start_node("n3")?;

    until("n3 to serve all values", async || Ok(count_values(&cluster, "n3").await.ok())).await?;
    let data_dir = cluster.data_dir("n3");
    ensure!(!data_dir.join("store/DAMAGED").exists(), "the new data is still marked as damaged");
    for kept in ["store/DAMAGED", "wal"] {
        ensure!(data_dir.join("damaged").join(kept).exists(), "{kept} was not kept for inspection");
    }
    cluster.wait_settled().await?;
    wait_for_values(&cluster, "n3", VALUES).await?;
    cluster.finish().await
}

/// Kills n3, writes more than a primary keeps in memory, damages WAL of n1 that n3 needs, and restarts n3. Returns the
/// name of the damaged segment.
async fn damage_wal_while_n3_is_down(cluster: &mut Cluster) -> Result<String> {
    cluster.kill9("n3")?;
    fill(cluster, "damage", MANY).await?;
    // A standby on the sync list is not seeded.
    cluster.wait_unlisted("n3").await?;
    let needed = damage_wal_that_n3_needs(cluster)?;
    cluster.start_node("n3")?;
    Ok(needed)
}

/// Flips a bit in n1's WAL, in the second segment after the last one of n3. Returns the segment's name.
fn damage_wal_that_n3_needs(cluster: &Cluster) -> Result<String> {
    let last = segments(&cluster.data_dir("n3").join("wal"))?.pop().context("a segment")?;
    let last = last.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let (high, low) = (&last[..16], u64::from_str_radix(&last[16..], 16)?);
    let needed = format!("{high}{:08X}", low + 2);
    flip_a_byte(&cluster.data_dir("n1").join("wal").join(&needed), SEGMENT_BYTES / 2)?;
    Ok(needed)
}

fn n1_is_primary(view: &View) -> Option<()> {
    (view.writable_primary()? == "n1").then_some(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_seeded_past_a_damaged_wal_segment_of_the_primary() -> Result<()> {
    // The primary continues, because its store already contains the commits of the segment.
    let mut options = Options::default().node("n1", &["--failover-priority", "1000"]);
    options.segment_size = Some(SEGMENT_BYTES);
    let mut cluster = Cluster::start(&options).await?;
    cluster.wait_for("n1 to be the primary", WAIT_MAX, n1_is_primary).await?;
    cluster.wait_settled().await?;
    let needed = damage_wal_while_n3_is_down(&mut cluster).await?;
    cluster.wait_settled().await?;
    let message = format!("requested WAL segment {needed} is damaged on this node");
    ensure!(cluster.log("n3").contains(&message), "n3 did not log the damaged segment\n{}", cluster.log_ends());
    ensure!(cluster.log("n3").contains("the seed is complete"), "n3 was not seeded\n{}", cluster.log_ends());
    cluster.wait_for("n1 to be the primary", WAIT_MAX, n1_is_primary).await?;
    wait_for_values(&cluster, "n3", MANY).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_on_the_sync_list_keeps_what_it_has_when_the_primarys_wal_is_damaged() -> Result<()> {
    // INV-DURABLE: n3 may have one of two copies of an acknowledged commit, and the other one is on a disk with damage.
    let options = Options::default().node("n1", &["--failover-priority", "1000"]);
    let mut options = options.sync("FIRST 1 (n3)", "required");
    (options.segment_size, options.listed) = (Some(SEGMENT_BYTES), Some(1));
    let mut cluster = Cluster::start(&options).await?;
    cluster.wait_for("n1 to be the primary", WAIT_MAX, n1_is_primary).await?;
    cluster.wait_settled().await?;
    cluster.kill9("n3")?;
    // At level `local`, because the only sync standby n3 is down.
    fill_at(&cluster, "damage", MANY, Durability::Local).await?;
    let needed = damage_wal_that_n3_needs(&cluster)?;
    cluster.start_node("n3")?;
    let message = format!("WAL segment {needed} is damaged on this node");
    let kept = |_: &View| cluster.log("n3").contains(&message).then_some(());
    cluster.wait_for("n3 to log the damaged segment", WAIT_MAX, kept).await?;
    ensure!(!cluster.log("n3").contains("asking for a seed"), "n3 replaced its data\n{}", cluster.log_ends());
    let took_over = |view: &View| view.writable_primary().filter(|primary| primary != "n1");
    cluster.wait_for("another node to take over", WAIT_MAX, took_over).await?;
    cluster.wait_settled().await?;
    ensure!(!cluster.log("n3").contains("asking for a seed"), "n3 was seeded although n2 has the complete WAL");
    for name in cluster.names() {
        wait_for_values(&cluster, &name, MANY).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_bad_block_on_each_node_the_cluster_works_and_a_dump_is_complete() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    fill(&cluster, "damage", VALUES).await?;
    for name in cluster.names() {
        wait_for_values(&cluster, &name, VALUES).await?;
    }
    for (name, percent) in cluster.names().iter().zip([25, 50, 75]) {
        cluster.stop_node(name).await?;
        damage(cluster.data_dir(name), percent)?;
    }
    cluster.start_all()?;
    cluster.wait_for("a primary", WAIT_MAX, View::writable_primary).await?;

    // Only n1 reads its bad block. The others find theirs when it asks them for a copy.
    let names_dump = |view: &View| {
        let advised = |member: &MemberStatus| matches!(&member.handicaps[..], [only] if only.advice.contains("dump"));
        view.primary()?.members.iter().all(advised).then_some(())
    };
    until("all nodes to know of their damage", async || {
        ensure!(count_values(&cluster, "n1").await.is_err(), "the read did not find the damage");
        Ok(names_dump(&cluster.view().await))
    })
    .await?;

    for is_restarted in [false, true] {
        if is_restarted {
            cluster.kill9_all()?;
            cluster.start_all()?;
            cluster.wait_for("the damage to be remembered", WAIT_MAX, names_dump).await?;
        }
        at(&cluster, &["put", "later", "1", "--timeout", "60s"]).await?;
        assert_eq!(at(&cluster, &["dump"]).await?.matches("\"fill-").count(), VALUES);
    }
    ensure!(cluster.names().iter().all(|name| !cluster.data_dir(name).join("damaged").exists()), "data was set aside");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_moves_nothing_and_names_a_way_out_that_works() -> Result<()> {
    let mut cluster = Cluster::start(&Options { names: vec!["n1".to_owned()], ..Options::default() }).await?;
    at(&cluster, &["put", "precious", "1"]).await?;
    cluster.kill9("n1")?;
    cluster.take_snapshot("n1")?;
    let dir = cluster.data_dir("n1").to_owned();

    let cases = [("raft/N.log", "--salvage"), ("identity", "--salvage"), ("promises", "understudy recover")];
    for (kind, advice) in cases {
        cluster.revert("n1")?;
        let path = files_by_kind(&dir)?.remove(kind).context("a file")?;
        Harm::CutShort.inflict(&path, 50)?;
        let damaged = std::fs::read(&path)?;

        cluster.start_node("n1")?;
        ensure!(!cluster.wait_exit("n1").await?.success(), "n1 ran without {kind}");
        ensure!(cluster.log("n1").lines().last().is_some_and(|line| line.contains(advice)), "no advice for {kind}");
        ensure!(std::fs::read(&path)? == damaged, "{kind} was changed");
        let dump = understudy(&["dump", "--salvage", "--data-dir", &dir.display().to_string()]).await?;
        ensure!(dump.contains("precious"), "{dump}");
    }

    understudy(&["recover", "--replace", "--yes", "--data-dir", &dir.display().to_string()]).await?;
    cluster.start_node("n1")?;
    assert_eq!(at(&cluster, &["get", "precious", "--timeout", "60s"]).await?.trim(), "1");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_starts_alone_exports_what_it_showed_or_nothing() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    fill(&cluster, "shown", 1).await?;
    let primary = cluster.wait_settled().await?;
    let client = cluster.client(&primary, ANSWER_TIMEOUT);
    let (_, read_at) = client.scan_at(b"fill-", b"fill.", Consistency::Linearizable).await?;
    let shown = cluster.data_dir(&primary).join("shown");
    let stored = || serde_json::from_slice::<(SystemId, Position)>(&std::fs::read(&shown).ok()?).ok();
    until("the position to be stored", async || Ok(stored().filter(|(_, at)| at.lsn >= read_at.lsn))).await?;

    cluster.kill9_all()?;
    cluster.start_node(&primary)?;
    assert_eq!(until("an export", async || Ok(count_values(&cluster, &primary).await.ok())).await?, 1);

    for (lost, refusal) in [("shown", "understudy recover"), ("raft/CURRENT", "lost its Raft log")] {
        cluster.kill9(&primary)?;
        std::fs::remove_file(cluster.data_dir(&primary).join(lost))?;
        cluster.start_node(&primary)?;
        until("a refusal", async || {
            let export = count_values(&cluster, &primary).await.err().context("an export of old data")?;
            let status = cluster.client(&primary, ANSWER_TIMEOUT).status().await.err();
            Ok(status.into_iter().chain([export]).find(|error| error.message().contains(refusal)))
        })
        .await?;
    }

    // One other voter is no proof, so the node still waits.
    let other = cluster.names().into_iter().find(|name| *name != primary).context("another member")?;
    cluster.start_node(&other)?;
    let waits = |view: &View| {
        let mut members = view.answer(&other)?.members.iter();
        members.find(|member| member.waiting && member.problem.contains("its Raft log does not open")).cloned()
    };
    let shown = cluster.wait_for("the wait to be shown", WAIT_MAX, waits).await?;
    assert_eq!((shown.state().to_string(), shown.name), ("stays_out".to_owned(), primary));

    cluster.start_all()?;
    cluster.wait_settled().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_gets_a_damaged_segment_from_a_standby_and_survives_a_stray_seal() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let repository = tempfile::tempdir()?;
    let url = format!("file://{}", repository.path().display());
    at(&cluster, &["config", "set", &format!("archive_url={url}"), "archive_timeout=1h"]).await?;
    at(&cluster, &["backup", "create"]).await?;

    // As an earlier release has written it, without a checksum.
    cluster.stop_node("n3").await?;
    let stray = r#"{"sealed": 9, "damaged": false, "damage_epoch": 0, "has_log": true}"#;
    std::fs::write(cluster.data_dir("n3").join("promises"), stray)?;
    cluster.start_node("n3")?;
    cluster.wait_for("a timeline above the seal", WAIT_MAX, |view| (view.timeline().get() > 9).then_some(())).await?;
    let primary = cluster.wait_settled().await?;

    fill(&cluster, "archive", 1).await?;
    let segment = files_by_kind(cluster.data_dir(&primary))?.remove("wal/N").context("a segment")?;
    flip_a_byte(&segment, 50_000)?;
    at(&cluster, &["wal", "switch"]).await?;
    let has_caught_up = |view: &View| {
        let archive = view.primary()?.archive.as_ref()?;
        (archive.waiting_bytes < SEGMENT_BYTES && archive.error.is_empty()).then_some(())
    };
    cluster.wait_for_log(&primary, "cannot archive wal").await?;
    cluster.wait_for("the archive to catch up", WAIT_MAX, has_caught_up).await?;

    let restored = cluster.dir().join("restored").display().to_string();
    understudy(&["restore", "--from", &url, "--data-dir", &restored, "--no-archive"]).await?;
    ensure!(understudy(&["dump", "--data-dir", &restored]).await?.contains("fill-"), "the archive lacks a commit");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shortened_manifest_costs_the_only_copy_no_table_file() -> Result<()> {
    let mut cluster = Cluster::start(&Options { names: vec!["n1".to_owned()], ..Options::default() }).await?;
    let dir = cluster.data_dir("n1").to_owned();
    let manifest = files_by_kind(&dir)?.remove("store/MANIFEST-N").context("a manifest")?;
    let earlier = std::fs::read(&manifest)?;
    fill(&cluster, "manifest", VALUES).await?;
    cluster.stop_node("n1").await?;
    // The store has its commits, so the server may remove it, too.
    std::fs::remove_file(&segments(&dir.join("wal"))?[0])?;

    let whole = std::fs::read(&manifest)?;
    std::fs::write(&manifest, earlier)?;
    cluster.start_node("n1")?;
    ensure!(!cluster.wait_exit("n1").await?.success(), "n1 ran without its last commits");

    std::fs::write(&manifest, whole)?;
    cluster.start_node("n1")?;
    cluster.wait_settled().await?;
    assert_eq!(count_values(&cluster, "n1").await?, VALUES);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_waits_for_the_only_copy_and_names_a_command_that_works() -> Result<()> {
    for lost in ["promises", "store/CURRENT"] {
        let options = Options::default().node("n1", &["--failover-priority", "1000"]).node("n3", &["--witness"]);
        let mut cluster = Cluster::start(&options).await?;
        cluster.wait_for("n1 to be the primary", WAIT_MAX, n1_is_primary).await?;
        cluster.kill9("n2")?;
        at(&cluster, &["put", "only", "1", "--timeout", "60s"]).await?;
        cluster.kill9("n1")?;
        std::fs::remove_file(cluster.data_dir("n1").join(lost))?;
        cluster.start_all()?;

        let command = "understudy failover --allow-data-loss";
        let is_named = |view: &View| (view.blocked()? + &cluster.log("n1")).contains(command).then_some(());
        cluster.wait_for("the command", WAIT_MAX, is_named).await?;
        eventually("the failover", async || at(&cluster, &["failover", "--allow-data-loss"]).await.map(drop)).await?;
        cluster.wait_settled().await?;
        cluster.finish().await?;
    }
    Ok(())
}
