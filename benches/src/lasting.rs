//! Measures whether the rates hold under minutes of load, and with ten times the data. On a large machine, that data
//! exceeds the caches only with a lower `--memory`.
//!
//! Each measurement has a new cluster with default settings. Keys are spread randomly, values do not compress, and
//! every commit has a request id.
//!
//! The speed of a virtual machine changes from minute to minute. The small and the large database therefore run side by
//! side, and take turns in short measurements.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use cluster_tests::cluster;
use cluster_tests::process::memory_bytes;
use serde::Serialize;
use understudy_client::{Client, Commit, ReadOptions};

use crate::cpu;
use crate::figures::Figures;
use crate::load::closed_loop;
use crate::scratch::{Scratch, key, scramble, value};

pub const WRITERS: usize = 256;
pub const CLIENTS: usize = 64;
const TURNS: u32 = 6;
/// Compaction has ended when the stores' threads use less than this share of a core.
const QUIET_CORES: f64 = 0.02;
const QUIET_WINDOW: Duration = Duration::from_secs(3);
const COMPACTION_TIME_MAX: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Options of the part `lasting`")]
pub struct LastingOptions {
    /// Duration of the lasting load, whose last minute is compared with the first
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(2..=10_000))]
    pub minutes: u32,
    /// Number of keys of the small database
    #[arg(long, value_name = "N", default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000_000))]
    pub keys: u64,
    /// Number of keys of the large database
    #[arg(long, value_name = "N", default_value_t = 20_000_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000_000))]
    pub many_keys: u64,
    /// The servers' setting `memory` [default: that of the servers]
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<String>,
}

/// A rate, and the largest use of any server at its end.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Point {
    pub per_second: f64,
    pub p99_us: f64,
    pub failed: u64,
    /// The peak since the start of the server.
    pub memory_bytes: u64,
    /// The data directory.
    pub disk_bytes: u64,
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Rates {
    pub keys: u64,
    pub reads: Point,
    pub commits: Point,
}

/// Missing results were not measured, because the run ended early.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Lasting {
    /// Commits of new keys, in each minute.
    pub minutes: Vec<Point>,
    pub small: Option<Rates>,
    pub just_loaded: Option<Rates>,
    pub compacted: Option<Rates>,
    /// Any failover makes the results invalid.
    pub failovers: u32,
}

/// With `quick`, a minute and each other measurement last a second.
pub async fn measure(
    options: &LastingOptions,
    quick: bool,
    servers: &cluster::Options,
    result: &mut Lasting,
) -> Result<()> {
    let [minute, window] = if quick { [1, 1] } else { [60, 18] }.map(Duration::from_secs);
    // The default, which tests turn off. A failover under this load is a needless one.
    let servers = &if quick { servers.clone() } else { servers.clone().adaptive_timeout() };
    let run = Run::start(servers, "minutes").await?;
    for number in 1..=options.minutes {
        let point = run.commits(WRITERS, minute, |call| call).await?;
        eprintln!("bench: minute {number}: {:.0} commits per second", point.per_second);
        result.minutes.push(point);
    }
    result.failovers += run.scratch.finish().await?;

    let large = Run::start(servers, "many-keys").await?;
    large.scratch.load(options.many_keys).await?;
    result.just_loaded = Some(large.rates(options.many_keys, window).await?);
    let small = Run::start(servers, "keys").await?;
    small.scratch.load(options.keys).await?;
    large.wait_for_compaction().await?;
    small.wait_for_compaction().await?;
    let turns = if quick { 1 } else { TURNS };
    let (mut few, mut many) = (Vec::new(), Vec::new());
    for _ in 0..turns {
        few.push(small.rates(options.keys, window / turns).await?);
        many.push(large.rates(options.many_keys, window / turns).await?);
    }
    (result.small, result.compacted) = (Rates::mean(&few), Rates::mean(&many));
    result.failovers += small.scratch.finish().await? + large.scratch.finish().await?;
    Ok(())
}

impl Rates {
    /// The mean rates of measurements of the same length, with the worst latency and the last use of memory and disk.
    fn mean(turns: &[Self]) -> Option<Self> {
        let last = turns.last()?;
        let mean = |of: fn(&Self) -> Point| Point {
            per_second: turns.iter().map(|turn| of(turn).per_second).sum::<f64>() / turns.len() as f64,
            p99_us: turns.iter().map(|turn| of(turn).p99_us).fold(0.0, f64::max),
            failed: turns.iter().map(|turn| of(turn).failed).sum(),
            ..of(last)
        };
        Some(Self { keys: last.keys, reads: mean(|turn| turn.reads), commits: mean(|turn| turn.commits) })
    }
}

struct Run {
    scratch: Scratch,
    /// Counts the calls of all measurements, so that none repeats the keys of an earlier one.
    calls: Arc<AtomicU64>,
}

impl Run {
    async fn start(servers: &cluster::Options, name: &str) -> Result<Self> {
        Ok(Self { scratch: Scratch::start(servers, name).await?, calls: Arc::default() })
    }

    async fn wait_for_compaction(&self) -> Result<()> {
        let began = Instant::now();
        let mut before = self.store_cpu_seconds()?;
        loop {
            tokio::time::sleep(QUIET_WINDOW).await;
            let after = self.store_cpu_seconds()?;
            if after - before < QUIET_CORES * QUIET_WINDOW.as_secs_f64() {
                eprintln!("bench: compaction has ended after {} s", began.elapsed().as_secs());
                return Ok(());
            }
            ensure!(began.elapsed() < COMPACTION_TIME_MAX, "compaction does not end");
            before = after;
        }
    }

    /// Includes the appliers, because a standby may still be catching up.
    fn store_cpu_seconds(&self) -> Result<f64> {
        let mut seconds = 0.0;
        for process in self.scratch.cluster.process_ids().into_values() {
            let is_store = |name: &str| ["rocksdb", "store", "applier"].iter().any(|start| name.starts_with(start));
            seconds +=
                cpu::by_thread(process)?.iter().filter(|(name, _)| is_store(name)).map(|(_, used)| used).sum::<f64>();
        }
        Ok(seconds)
    }

    /// Reads and overwrites random keys among the first `keys`.
    async fn rates(&self, keys: u64, window: Duration) -> Result<Rates> {
        let pick = move |call: u64| scramble(!call) % keys;
        let reads = self.point(CLIENTS, window, move |client, call| async move {
            let read = client.read(key(pick(call)), ReadOptions::linearizable()).await?;
            read.found.map(drop).context("a written key is missing")
        });
        let rates = Rates { keys, reads: reads.await?, commits: self.commits(CLIENTS, window, pick).await? };
        let (reads, commits) = (rates.reads.per_second, rates.commits.per_second);
        eprintln!("bench: {keys} keys: {reads:.0} reads and {commits:.0} commits per second");
        Ok(rates)
    }

    /// `pick` turns the number of a call into the number of the key that it writes.
    async fn commits(
        &self,
        clients: usize,
        window: Duration,
        pick: impl Fn(u64) -> u64 + Clone + Send + 'static,
    ) -> Result<Point> {
        self.point(clients, window, move |client, call| {
            let commit = Commit::new().put(key(pick(call)), value(call));
            async move { Ok(client.commit(commit).await.map(drop)?) }
        })
        .await
    }

    async fn point<F: Future<Output = Result<()>> + Send + 'static>(
        &self,
        count: usize,
        window: Duration,
        call: impl Fn(Client, u64) -> F + Clone + Send + 'static,
    ) -> Result<Point> {
        let (clients, calls) = (self.scratch.clients.clone(), Arc::clone(&self.calls));
        let call = move |client, _| call(clients.of(client).clone(), calls.fetch_add(1, Ordering::Relaxed));
        let Figures { per_second, p99_us, failed, .. } = closed_loop(count, window, call).await?;
        let mut point = Point { per_second, p99_us, failed, ..Point::default() };
        for (name, process) in self.scratch.cluster.process_ids() {
            point.memory_bytes = point.memory_bytes.max(memory_bytes(process, "VmHWM")?);
            point.disk_bytes = point.disk_bytes.max(disk_bytes(self.scratch.cluster.data_dir(&name)));
        }
        Ok(point)
    }
}

/// Skips files that are removed meanwhile.
fn disk_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| {
        entry.metadata().map_or(0, |found| if found.is_dir() { disk_bytes(&entry.path()) } else { found.len() })
    };
    entries.map(size).sum()
}
