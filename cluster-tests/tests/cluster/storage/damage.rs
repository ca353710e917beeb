//! Damage in the store or the WAL that is not found at startup. The node that reads the damaged data exits and gets a
//! new copy from another node at its next start. A node without other nodes refuses to start.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::view::View;
use understudy_api::v1::{Consistency, Durability};

use crate::replication::seeding::{fill, fill_at, segments};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const VALUES: usize = 20;
/// More values than a primary keeps in memory as WAL.
const MANY: usize = 100;
const SEGMENT_BYTES: u64 = 1 << 20;
const FOUND: &str = "damage-found";

/// Flips a bit in the middle of the largest table file, which is in a block of values.
fn damage(data_dir: &Path) -> Result<()> {
    let mut tables = Vec::new();
    for entry in std::fs::read_dir(data_dir.join("store"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "sst") {
            tables.push((path.metadata()?.len(), path));
        }
    }
    let (size, path) = tables.into_iter().max().context("a table file")?;
    ensure!(size > 1 << 20, "{} has only {size} bytes", path.display());
    flip_a_byte(&path, size / 2)
}

fn flip_a_byte(path: &Path, at: u64) -> Result<()> {
    let file = std::fs::File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&[byte[0] ^ 1], at)?;
    Ok(())
}

/// Stops a node, damages its store, restarts it and reads all values. The node must exit.
async fn exits_on_damage(cluster: &mut Cluster, name: &str, is_back: fn(&View) -> bool) -> Result<()> {
    // The server flushes the store when it stops, so the values are in a table file.
    cluster.stop_node(name).await?;
    damage(cluster.data_dir(name))?;
    cluster.start_node(name)?;
    cluster.wait_for("the damaged node to be back", WAIT_MAX, |view| is_back(view).then_some(())).await?;
    let read = count_values(cluster, name).await;
    ensure!(read.is_err(), "the read did not find the damage: {read:?} values");
    let status = cluster.wait_exit(name).await?;
    ensure!(!status.success(), "{name} exited without an error: {status}");
    ensure!(cluster.data_dir(name).join(FOUND).exists(), "the damage was not recorded\n{}", cluster.log_ends());
    Ok(())
}

/// Reads all values from a node and returns their number.
async fn count_values(cluster: &Cluster, name: &str) -> Result<usize, tonic::Status> {
    let client = cluster.client(name, ANSWER_TIMEOUT);
    let (entries, _) = client.scan_at(b"fill-", b"fill.", Consistency::Eventual).await?;
    Ok(entries.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_reads_a_bad_block_is_seeded_again() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default().node("n1", &["--failover-priority", "1000"])).await?;
    fill(&cluster, "damage", VALUES).await?;
    cluster.wait_settled().await?;
    exits_on_damage(&mut cluster, "n3", |view| view.has_rejoined("n3")).await?;
    cluster.start_node("n3")?;
    cluster.wait_rejoined("n3", WAIT_MAX).await?;
    let log = cluster.log("n3");
    ensure!(log.contains("it is set aside, and fetched again from another node"), "the data was not set aside");
    let data_dir = cluster.data_dir("n3");
    ensure!(!data_dir.join(FOUND).exists(), "the new data is still marked as damaged");
    for kept in ["store", "wal", FOUND] {
        ensure!(data_dir.join("damaged").join(kept).exists(), "{kept} was not kept for inspection");
    }
    cluster.wait_settled().await?;
    ensure!(count_values(&cluster, "n3").await? == VALUES, "not all that was written is there");
    cluster.finish().await
}

/// Kills n3, writes more than a primary keeps in memory, damages WAL of n1 that n3 needs, and restarts n3. Returns the
/// name of the damaged segment.
async fn damage_wal_while_n3_is_down(cluster: &mut Cluster) -> Result<String> {
    cluster.kill9("n3")?;
    fill(cluster, "damage", MANY).await?;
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
    ensure!(count_values(&cluster, "n3").await? == MANY, "not all that was written is there");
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
    // The commits in the damaged segment are not safe yet. When n2 has received them in place of n3, n1 applies them
    // and finds the damage itself.
    cluster.client("n2", ANSWER_TIMEOUT).set_settings(&[("synchronous_standby_names", "FIRST 1 (n2, n3, n1)")]).await?;
    let status = cluster.wait_exit("n1").await?;
    ensure!(!status.success(), "n1 exited without an error: {status}");
    let found = std::fs::read_to_string(cluster.data_dir("n1").join(FOUND))?;
    ensure!(found.contains(&needed), "{found}");
    let took_over = |view: &View| view.writable_primary().filter(|primary| primary != "n1");
    cluster.wait_for("another node to take over", WAIT_MAX, took_over).await?;
    cluster.start_node("n1")?;
    cluster.wait_settled().await?;
    ensure!(!cluster.log("n3").contains("asking for a seed"), "n3 was seeded although n2 has the complete WAL");
    for name in cluster.names() {
        ensure!(count_values(&cluster, &name).await? == MANY, "{name} lacks some of the values");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_keeps_its_damaged_data_and_refuses_to_start() -> Result<()> {
    let options = Options { names: vec!["n1".to_owned()], ..Options::default() };
    let mut cluster = Cluster::prepare(&options)?;
    cluster.start_all()?;
    fill(&cluster, "damage", VALUES).await?;
    exits_on_damage(&mut cluster, "n1", |view| view.writable_primary().is_some()).await?;
    cluster.start_node("n1")?;
    let status = cluster.wait_exit("n1").await?;
    ensure!(!status.success(), "n1 exited without an error: {status}");
    let log = cluster.log("n1");
    ensure!(log.contains("was found damaged"), "the log does not mention the damage\n{}", cluster.log_ends());
    let data_dir = cluster.data_dir("n1").to_owned();
    ensure!(data_dir.join("store").exists() && !data_dir.join("damaged").exists(), "the only copy was changed");
    cluster.exclude("n1");
    cluster.finish().await
}
