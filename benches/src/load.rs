//! Measures one turn of a load. Without a fixed rate, a client sends its next call when it has the answer to the last one.
//!
//! A long turn consists of intervals, so that the report shows a rate that falls, and memory that grows.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::process::{Launch, Server, tail};
use futures::FutureExt;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use understudy_workload::Schedule;

use crate::options::Options;
use crate::rows::Load;
use crate::sample::{Sample, Turn};
use crate::servers::Servers;
use crate::systems::Api;
use crate::usage::{self, CpuMeter};
use crate::worker::{self, Worker};

const WARM_UP: Duration = Duration::from_millis(300);
const INTERVAL_SECONDS: u64 = 10;
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);
/// Longer than any turn.
const JOB_TIME_MAX: Duration = Duration::from_secs(7 * 86_400);
const QUIET_WAIT_MAX: Duration = Duration::from_secs(2);

pub async fn measure(
    servers: &Servers,
    api: Api,
    load: Load,
    options: &Options,
    profile: Option<&Path>,
) -> Result<Turn> {
    servers.set_cold(load.is_cold)?;
    let calls = measure_calls(servers, api, load, options, profile);
    let Some((call, clients)) = load.job else { return calls.await };

    let primary = servers.primary().await?.node;
    let mut workers =
        worker::connect(&servers.target(api), primary, Load::new(call, clients), servers.dataset, 1).await?;
    let schedule = Arc::new(Schedule::start(JOB_TIME_MAX, 0));
    let (job, turn) = tokio::join!(repeat_calls(&mut workers, &schedule), calls.inspect(|_| schedule.stop()));
    let keys = job.rate() * worker::batch_keys(servers.dataset) as f64;
    println!("- the batch job of the next line: {keys:.0} keys a second; failed {}", job.failed);
    ensure!(job.calls > 0, "no call of the batch job succeeds");

    servers.wait_until_quiet(QUIET_WAIT_MAX).await?;
    turn
}

async fn measure_calls(
    servers: &Servers,
    api: Api,
    load: Load,
    options: &Options,
    profile: Option<&Path>,
) -> Result<Turn> {
    let target = servers.target(api);
    let connect = |node| worker::connect(&target, node, load, servers.dataset, options.connections.into());
    let mut primary = servers.primary().await?;
    let mut workers = connect(primary.node).await?;

    // PostgreSQL has a process for each connection, so the list is complete only now.
    let nodes = servers.processes()?;
    let perf = profile.map(|file| Perf::start(&nodes[primary.node], file)).transpose()?;
    warm_up(&mut workers, load).await?;

    let mut node_meters: Vec<CpuMeter> = nodes.iter().cloned().map(CpuMeter::start).collect();
    let mut own_meter = CpuMeter::start(vec![std::process::id()]);
    let mut seconds_left = options.seconds;
    let mut calls_left = options.calls.unwrap_or(u64::MAX);
    let mut turn = Turn::new();
    loop {
        let seconds = seconds_left.min(INTERVAL_SECONDS);
        let mut sample = call_for(&mut workers, load, Duration::from_secs(seconds)).await?;
        sample.clients_cpu = own_meter.lap();
        seconds_left -= seconds;
        calls_left = calls_left.saturating_sub(sample.calls);

        // Deferred work, such as applying on a standby, counts for this turn, and must not disturb the next one.
        let is_last = seconds_left == 0 || calls_left == 0;
        if is_last && load.job.is_none() {
            servers.wait_until_quiet(QUIET_WAIT_MAX).await?;
        }
        let cpu: Vec<Duration> = node_meters.iter_mut().map(CpuMeter::lap).collect();
        sample.servers_cpu = cpu.iter().sum();
        sample.primary_cpu = cpu[primary.node];
        sample.memory_mib = nodes.iter().map(|node| usage::memory_mib(node)).max().unwrap_or(0);

        let earlier = std::mem::replace(&mut primary, servers.primary().await?);
        sample.failovers = primary.term.saturating_sub(earlier.term);
        turn.push(sample);
        if is_last {
            break;
        }

        eprintln!("bench: {:.0} calls a second, {seconds_left} s left", sample.rate());
        if sample.failovers > 0 {
            workers = connect(primary.node).await?;
        }
    }

    if let Some(perf) = perf {
        perf.stop().await?;
    }
    Ok(turn)
}

pub async fn warm_up(workers: &mut Vec<Worker>, load: Load) -> Result<()> {
    ensure!(call_for(workers, load, WARM_UP).await?.calls > 0, "no call succeeds");
    Ok(())
}

async fn call_for(workers: &mut Vec<Worker>, load: Load, window: Duration) -> Result<Sample> {
    let schedule = Arc::new(Schedule::start(window, load.rate));
    timeout(window + WAIT_MAX, repeat_calls(workers, &schedule)).await.context("a call gets no answer")
}

/// The sample lasts until the last call has ended, so a stall at the end of the window is not lost.
pub async fn repeat_calls(workers: &mut Vec<Worker>, schedule: &Arc<Schedule>) -> Sample {
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for mut worker in workers.drain(..) {
        let schedule = Arc::clone(schedule);
        tasks.spawn(async move {
            let mut outcomes = Vec::new();
            while let Some(due) = schedule.next_call().await {
                let outcome = worker.call().await.map(|()| due.elapsed());
                if outcome.is_err() {
                    sleep(PAUSE_AFTER_ERROR).await;
                }
                outcomes.push(outcome);
            }
            (worker, outcomes)
        });
    }
    let ended = tasks.join_all().await;
    let elapsed = began.elapsed();

    let mut latencies = Vec::new();
    let mut errors = Vec::new();
    for (worker, outcomes) in ended {
        workers.push(worker);
        for outcome in outcomes {
            match outcome {
                Ok(latency) => latencies.push(latency),
                Err(error) => errors.push(error),
            }
        }
    }
    if let Some(error) = errors.first() {
        eprintln!("bench: {} calls have failed, for example: {error:#}", errors.len());
    }
    Sample { failed: errors.len() as u64, ..Sample::new(&latencies, elapsed) }
}

struct Perf {
    launch: Launch,
    process: Server,
}

impl Perf {
    fn start(processes: &[u32], file: &Path) -> Result<Self> {
        let ids: Vec<String> = processes.iter().map(u32::to_string).collect();
        let arguments = vec![
            "record".to_owned(),
            "--no-buildid-cache".to_owned(),
            format!("--pid={}", ids.join(",")),
            format!("--output={}", file.display()),
        ];
        let launch = Launch { binary: "perf".into(), arguments, log: file.with_extension("log") };
        Ok(Self { process: Server::start(&launch)?, launch })
    }

    async fn stop(mut self) -> Result<()> {
        ensure!(self.process.is_running(), "perf has failed: {}", tail(&self.launch.log, usize::MAX));
        self.process.stop(WAIT_MAX).await.map(drop)
    }
}
