//! Measures how fast a stopped standby recovers: by catching up from the WAL, or by a seed if that WAL has been
//! removed.
//!
//! The data consists of large commits that do not compress, so that the amount of data determines the time. There are
//! no writes during the recovery.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use futures::future::try_join_all;
use serde::Serialize;
use understudy_api::v1::{self, MemberState, StandbyStatus};
use understudy_client::Commit;

use crate::workloads::Clients;

const MIB: f64 = 1_048_576.0;
const FILL_VALUE_BYTES: usize = 10_000;
const FILL_BATCH: usize = 100;
/// The number of concurrent batches.
const FILL_CLIENTS: usize = 4;
const POLL: Duration = Duration::from_millis(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the removal of old WAL, and for the recovery of the standby.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The lowest possible values, so that old WAL is removed quickly.
const SHORT_RETENTION: [(&str, &str); 4] =
    [("wal_keep_size", "0"), ("max_slot_wal_keep_size", "0"), ("max_wal_size", "2MiB"), ("checkpoint_timeout", "1s")];
/// The length of a segment's file name.
const SEGMENT_NAME_LEN: usize = 24;

/// The result for a standby that caught up from the WAL.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct CatchUp {
    /// The amount of WAL that the standby had missed.
    pub wal_mib: f64,
    /// From the start of the process to the first connection.
    pub until_connected_ms: f64,
    /// From the connection until the standby had flushed the missed WAL and was streaming.
    pub until_streaming_ms: f64,
    /// From then until the standby had applied the missed WAL.
    pub until_applied_ms: f64,
    /// The transfer rate between the connection and the end of the catch-up.
    pub mib_per_second: f64,
}

/// The result for a standby that was seeded.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Seeding {
    pub total_mib: f64,
    pub received_mib: f64,
    /// The duration of the transfer, from the standby's log.
    pub transfer_ms: f64,
    pub mib_per_second: f64,
    /// From the start of the process until the standby was streaming and in the sync list.
    pub until_streaming_ms: f64,
}

/// Generates bytes that do not compress, with Marsaglia's xorshift64.
struct Noise(u64);

impl Noise {
    fn value(&mut self) -> Vec<u8> {
        let mut value = Vec::with_capacity(FILL_VALUE_BYTES + size_of::<u64>());
        while value.len() < FILL_VALUE_BYTES {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            value.extend_from_slice(&self.0.to_le_bytes());
        }
        value
    }
}

/// Writes `mib` MiB that do not compress.
pub async fn fill(clients: &Clients, tag: &str, mib: u64) -> Result<()> {
    let batches = (mib << 20).div_ceil((FILL_VALUE_BYTES * FILL_BATCH) as u64);
    let one = async |client: usize| -> Result<()> {
        let mut noise = Noise(0x9E37_79B9_7F4A_7C15 ^ (client as u64 + 1));
        for batch in (client as u64..batches).step_by(FILL_CLIENTS) {
            let commit = |index| Commit::new().put(format!("{tag}/{batch:06}/{index:03}"), noise.value());
            let commits = (0..FILL_BATCH).map(commit).collect();
            for result in clients.of(client).commit_batch(commits).await? {
                result.context("cannot fill the store")?;
            }
        }
        Ok(())
    };
    try_join_all((0..FILL_CLIENTS).map(one)).await.map(drop)
}

/// Returns the primary and one standby.
async fn choose_standby(cluster: &Cluster) -> Result<(String, String)> {
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("the cluster has no standby")?;
    Ok((primary, standby))
}

async fn replication(cluster: &Cluster, primary: &str) -> Result<v1::ReplicationResponse> {
    cluster.client(primary, ANSWER_TIMEOUT).replication().await.context("cannot get the replication status")
}

/// Waits until `ready` returns true for the primary's status of a standby. Returns the time.
async fn wait_standby(
    cluster: &Cluster,
    primary: &str,
    name: &str,
    ready: impl Fn(&StandbyStatus) -> bool,
) -> Result<Instant> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    // Use one connection for all requests.
    let client = cluster.client(primary, ANSWER_TIMEOUT);
    loop {
        let answer = client.replication().await.context("cannot get the replication status")?;
        let standby = answer.standbys.iter().find(|standby| standby.name == name);
        if standby.is_some_and(&ready) {
            return Ok(Instant::now());
        }
        ensure!(Instant::now() < deadline, "{name} has not recovered: {standby:?}\n{}", cluster.log_ends());
        tokio::time::sleep(POLL).await;
    }
}

fn ms(from: Instant, to: Instant) -> f64 {
    to.saturating_duration_since(from).as_secs_f64() * 1e3
}

/// Stops a standby, writes `mib` MiB, and measures how fast the standby catches up.
pub async fn catch_up(cluster: &mut Cluster, clients: &Clients, mib: u64) -> Result<CatchUp> {
    eprintln!("bench: catch-up of {mib} MiB");
    let (primary, standby) = choose_standby(cluster).await?;
    let before = replication(cluster, &primary).await?.end_lsn;
    cluster.stop_node(&standby).await?;
    fill(clients, "catch-up", mib).await?;
    let end = replication(cluster, &primary).await?.end_lsn;
    let began = Instant::now();
    cluster.start_node(&standby)?;
    let connected = wait_standby(cluster, &primary, &standby, |standby| standby.connected).await?;
    let streams = |standby: &StandbyStatus| standby.state() == MemberState::Streaming && standby.flush_lsn >= end;
    let streaming = wait_standby(cluster, &primary, &standby, streams).await?;
    let applied = wait_standby(cluster, &primary, &standby, |standby| standby.apply_lsn >= end).await?;
    let wal_mib = (end - before) as f64 / MIB;
    let until_streaming_ms = ms(connected, streaming);
    cluster.wait_rejoined(&standby, WAIT_MAX).await?;
    Ok(CatchUp {
        wal_mib,
        until_connected_ms: ms(began, connected),
        until_streaming_ms,
        until_applied_ms: ms(streaming, applied),
        mib_per_second: wal_mib / (until_streaming_ms / 1e3).max(1e-3),
    })
}

fn segments(data_dir: &Path) -> Result<BTreeSet<String>> {
    let wal = data_dir.join("wal");
    let entries = std::fs::read_dir(&wal).with_context(|| format!("cannot list {}", wal.display()))?;
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let names: BTreeSet<String> = names.collect::<std::io::Result<_>>().context("cannot list segments")?;
    Ok(names.into_iter().filter(|name| name.len() == SEGMENT_NAME_LEN).collect())
}

/// Writes until the running nodes have removed all segments that the stopped standby has.
async fn write_until_wal_is_removed(cluster: &Cluster, clients: &Clients, standby: &str) -> Result<()> {
    let had = segments(cluster.data_dir(standby))?;
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    for number in 0.. {
        let mut left = Vec::new();
        for name in cluster.names().iter().filter(|name| *name != standby) {
            left.extend(
                segments(cluster.data_dir(name))?.intersection(&had).map(|segment| format!("{name} {segment}")),
            );
        }
        if left.is_empty() {
            break;
        }
        ensure!(Instant::now() < deadline, "old WAL was not removed: {}", left.join(", "));
        // Checkpoints, which remove WAL, only happen if there are writes.
        clients.of(0).put(format!("filler/{number}"), vec![0; FILL_VALUE_BYTES]).await?;
        tokio::time::sleep(POLL * 20).await;
    }
    Ok(())
}

/// Stops a standby, writes `mib` MiB, waits until the others have removed the WAL that the standby needs, and measures
/// how fast it is seeded.
pub async fn seeding(cluster: &mut Cluster, clients: &Clients, mib: u64) -> Result<Seeding> {
    eprintln!("bench: seeding after {mib} MiB of writes");
    let (primary, standby) = choose_standby(cluster).await?;
    cluster
        .client(&primary, ANSWER_TIMEOUT)
        .set_settings(&SHORT_RETENTION)
        .await
        .context("cannot change the settings")?;
    cluster.stop_node(&standby).await?;
    fill(clients, "seeding", mib).await?;
    write_until_wal_is_removed(cluster, clients, &standby).await?;
    let began = Instant::now();
    cluster.start_node(&standby)?;
    cluster.wait_rejoined(&standby, RECOVERY_TIMEOUT).await?;
    let until_streaming_ms = ms(began, Instant::now());
    let log = cluster.log(&standby);
    let line =
        log.lines().rfind(|line| line.contains("the seed is complete")).context("the log shows no completed seed")?;
    let (total_mib, received_mib) = (figure(line, "bytes_total")? / MIB, figure(line, "bytes_received")? / MIB);
    let transfer_ms = figure(line, "elapsed_ms")?;
    let mib_per_second = received_mib / (transfer_ms / 1e3).max(1e-3);
    Ok(Seeding { total_mib, received_mib, transfer_ms, mib_per_second, until_streaming_ms })
}

/// Returns a number from a log line with `name=12`.
fn figure(line: &str, name: &str) -> Result<f64> {
    let (_, rest) = line.split_once(&format!("{name}=")).with_context(|| format!("no {name} in {line}"))?;
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().with_context(|| format!("{name} is not a number in {line}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_read_from_a_log_line() {
        let line = "INFO bytes_total=1048576 bytes_received=12 elapsed_ms=34 the seed is complete";
        assert_eq!(figure(line, "bytes_total").expect("there"), MIB);
        assert_eq!(figure(line, "elapsed_ms").expect("there"), 34.0);
        assert!(figure(line, "bytes_reused").is_err());
    }

    #[test]
    fn values_are_large_enough_and_different() {
        let mut noise = Noise(1);
        let (one, other) = (noise.value(), noise.value());
        assert!(one.len() >= FILL_VALUE_BYTES && one != other);
    }
}
