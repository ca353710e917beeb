//! Measures whether the rates hold under minutes of load, and with ten times the data. On a large machine, that data
//! exceeds the caches only with a lower `--memory`.
//!
//! Each measurement has a new cluster with default settings, except for two timeouts. Keys are spread randomly, values do not compress, and
//! every commit has a request id.
//!
//! The speed of a virtual machine changes from minute to minute, so the two sides of each ratio take turns: the last minute
//! with the first one of another cluster, and the large database with the small one. The servers of the side that waits are
//! suspended. Otherwise they would compact at the expense of the other side, and be rested at their next turn. Their clocks keep
//! running, so checkpoints come after half the work. The kernel also keeps writing their files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use cluster_tests::cluster::{self, Cluster};
use cluster_tests::process::memory_bytes;
use serde::Serialize;
use understudy_client::{Client, Commit, ReadOptions};

use crate::cpu;
use crate::figures::Figures;
use crate::load::closed_loop;
use crate::run::ANSWER_TIMEOUT;
use crate::scratch::{Scratch, key, scramble, value};
use crate::turns::Turns;

pub const WRITERS: usize = 256;
pub const CLIENTS: usize = 64;
/// The measured part of a turn. With its warm-up, it takes 4 s.
const WINDOW: Duration = Duration::from_secs(3);
const MINUTE_TURNS: Turns = Turns { count: 15, window: WINDOW };
const RATE_TURNS: Turns = Turns { count: 5, window: WINDOW };
const QUICK_TURNS: Turns = Turns { count: 1, window: Duration::from_secs(1) };
/// The timeouts of servers that are suspended, which must not take each other for lost.
const PATIENCE: &str = "1min";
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

/// The two sides of a ratio.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Pair {
    /// The new cluster, or the small database.
    pub first: Point,
    pub later: Point,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub struct Rates {
    /// Of the small and the large database.
    pub keys: [u64; 2],
    pub reads: Pair,
    pub commits: Pair,
}

/// Missing results were not measured, because the run ended early.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Lasting {
    /// Commits of new keys, in each minute but the last.
    pub minutes: Vec<Point>,
    pub last_minute: Option<Pair>,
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
    let minute = Duration::from_secs(if quick { 1 } else { 60 });
    let [minute_turns, rate_turns] = if quick { [QUICK_TURNS; 2] } else { [MINUTE_TURNS, RATE_TURNS] };
    // The default, which tests turn off. A failover under this load is a needless one.
    let servers = &mut if quick { servers.clone() } else { servers.clone().adaptive_timeout() };
    servers.arguments.push(format!("--wal-sender-timeout={PATIENCE}"));
    let mut runs = [Run::start(servers, "first-minute", 0).await?, Run::start(servers, "minutes", 0).await?];
    for number in 1..options.minutes {
        let point = runs[1].inserts(minute).await?;
        eprintln!("bench: minute {number}: {:.0} commits per second", point.per_second);
        result.minutes.push(point);
    }
    result.last_minute = Some(in_turns(&mut runs, minute_turns, "commits", Run::inserts).await?);
    result.failovers += finish(runs).await?;

    let small = Run::start(servers, "keys", options.keys).await?;
    small.wait_for_compaction().await?;
    let mut runs = [small, Run::start(servers, "many-keys", options.many_keys).await?];
    result.just_loaded = Some(rates(&mut runs, rate_turns).await?);
    for run in runs.iter().rev() {
        run.wait_for_compaction().await?;
    }
    result.compacted = Some(rates(&mut runs, rate_turns).await?);
    result.failovers += finish(runs).await?;
    Ok(())
}

async fn rates(runs: &mut [Run; 2], turns: Turns) -> Result<Rates> {
    Ok(Rates {
        keys: runs.each_ref().map(|run| run.keys),
        reads: in_turns(runs, turns, "reads", Run::reads).await?,
        commits: in_turns(runs, turns, "commits", Run::overwrites).await?,
    })
}

/// The sides alternate strictly. With [`Turns::take`], each would be suspended for two turns in a row.
async fn in_turns(
    runs: &mut [Run; 2],
    turns: Turns,
    calls: &str,
    measure: impl AsyncFn(&Run, Duration) -> Result<Point>,
) -> Result<Pair> {
    // Only now, so that the loads before can show a needless failover.
    for Run { scratch, .. } in &*runs {
        let client = scratch.cluster.client(&scratch.primary, ANSWER_TIMEOUT);
        client.set_settings(&[("primary_timeout", PATIENCE)]).await.context("cannot change primary_timeout")?;
    }
    let mut points = [Vec::new(), Vec::new()];
    for turn in 0..turns.count {
        for (side, other) in [(0, 1), (1, 0)] {
            runs[other].signal_all(Cluster::freeze)?;
            let point = measure(&runs[side], turns.window).await;
            runs[other].signal_all(Cluster::thaw)?;
            points[side].push(point?);
        }
        let [first, later] = points.each_ref().map(|side| side[turn].per_second);
        eprintln!("bench: turn {}: {later:.0} {calls} per second, beside {first:.0}", turn + 1);
    }
    let [first, later] = points.map(|side| Point::mean(&side));
    Ok(Pair { first, later })
}

/// Returns the number of failovers.
async fn finish([one, other]: [Run; 2]) -> Result<u32> {
    Ok(one.scratch.finish().await? + other.scratch.finish().await?)
}

impl Point {
    /// The mean rate of measurements of the same length, with the worst latency and the last use of memory and disk.
    fn mean(turns: &[Self]) -> Self {
        Self {
            per_second: turns.iter().map(|turn| turn.per_second).sum::<f64>() / turns.len() as f64,
            p99_us: turns.iter().map(|turn| turn.p99_us).fold(0.0, f64::max),
            failed: turns.iter().map(|turn| turn.failed).sum(),
            ..turns.last().copied().unwrap_or_default()
        }
    }
}

struct Run {
    scratch: Scratch,
    /// How many keys were loaded at the start.
    keys: u64,
    /// Counts the calls of all measurements, so that none repeats the keys of an earlier one.
    calls: Arc<AtomicU64>,
}

impl Run {
    async fn start(servers: &cluster::Options, name: &str, keys: u64) -> Result<Self> {
        let scratch = Scratch::start(servers, name).await?;
        if keys > 0 {
            scratch.load(keys).await?;
        }
        Ok(Self { scratch, keys, calls: Arc::default() })
    }

    fn signal_all(&mut self, signal: fn(&mut Cluster, &str) -> Result<()>) -> Result<()> {
        let cluster = &mut self.scratch.cluster;
        cluster.names().iter().try_for_each(|name| signal(cluster, name))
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

    /// Turns the number of a call into that of a random loaded key.
    fn picker(&self) -> impl Fn(u64) -> u64 + Copy + use<> {
        let keys = self.keys;
        move |call| scramble(!call) % keys
    }

    async fn reads(&self, window: Duration) -> Result<Point> {
        let pick = self.picker();
        self.point(CLIENTS, window, move |client, call| async move {
            let read = client.read(key(pick(call)), ReadOptions::linearizable()).await?;
            read.found.map(drop).context("a written key is missing")
        })
        .await
    }

    async fn overwrites(&self, window: Duration) -> Result<Point> {
        self.commits(CLIENTS, window, self.picker()).await
    }

    async fn inserts(&self, window: Duration) -> Result<Point> {
        self.commits(WRITERS, window, |call| call).await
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
