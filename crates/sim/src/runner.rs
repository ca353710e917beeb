//! `cargo xtask sim`: runs many seeds side by side, and reports the failed ones.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Parser;
use cluster_tests::comeback::Scene;
use cluster_tests::soak::{self, Report};
use parking_lot::Mutex;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::settle::Settle;
use crate::{clock, round};

/// A seed that takes longer than this hangs.
const REAL_TIME_MAX: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(20);
/// The beginning of the line with the result of a seed.
const RESULT: &str = "result ";

#[derive(Debug, Clone, Parser)]
#[command(
    name = "cargo xtask sim",
    bin_name = "cargo xtask sim",
    about = "Runs whole clusters under simulated time, with random kills, freezes and network faults, and checks all invariants",
    after_help = "Examples:\n  cargo xtask sim --seeds 1000\n  cargo xtask sim --seed 42 --seeds 1"
)]
pub struct Options {
    /// The number of seeds to run
    #[arg(long, default_value_t = 100)]
    pub seeds: u64,
    /// The first seed; each determines the number of nodes, the settings and the faults of a cluster
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// How many run at the same time [default: one for each processor]
    #[arg(long)]
    pub jobs: Option<usize>,
    /// The simulated time with faults, in seconds
    #[arg(long, default_value_t = 30)]
    pub seconds: u64,
    /// First play the scenarios that once violated an invariant
    #[arg(long)]
    pub scenes: bool,
    /// Stop at the first violation
    #[arg(long)]
    pub fail_fast: bool,
    /// Runs only the first seed, in this process, which uses this processor
    #[arg(long, hide = true)]
    worker: Option<usize>,
    /// Plays this one of [`Scene::ALL`] instead
    #[arg(long, hide = true, requires = "worker")]
    scene: Option<usize>,
}

/// Returns whether there was no violation.
pub fn run(options: &Options) -> Result<bool> {
    match options.worker {
        Some(worker) => run_one(options, worker),
        None => run_all(options),
    }
}

/// The log has the time of the simulation.
struct LogTime;

impl FormatTime for LogTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        let seconds = clock::elapsed().as_secs_f64();
        write!(writer, "{seconds:9.3}")
    }
}

fn run_one(options: &Options, worker: usize) -> Result<bool> {
    let settle = Settle::start(worker)?;
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info,openraft=warn"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false);
    log.with_timer(LogTime).init();
    if let Some(number) = options.scene {
        let scene = Scene::ALL.get(number).context("there is no such scene")?;
        return Ok(round::play(*scene, settle).inspect_err(|violation| println!("{violation:#}")).is_ok());
    }
    let faults = soak::Options::parse_from(["sim"]);
    let outcome = round::run(&faults, options.seed, Duration::from_secs(options.seconds), settle);
    match outcome {
        Ok(report) => {
            let result = serde_json::to_string(&(clock::elapsed(), report)).context("plain data")?;
            println!("{RESULT}{result}");
            Ok(true)
        }
        Err(violation) => {
            println!("{violation:#}");
            Ok(false)
        }
    }
}

/// What was found so far.
#[derive(Default)]
struct Found {
    report: Report,
    simulated: Duration,
    seeds: u64,
}

fn run_all(options: &Options) -> Result<bool> {
    let jobs =
        options.jobs.map_or_else(thread::available_parallelism, |jobs| jobs.try_into().map_err(std::io::Error::other));
    let jobs = jobs.context("cannot count the processors")?.get();
    // Another user could not write into the same directory.
    let logs = std::env::temp_dir().join(format!("understudy-sim-logs-{}", rustix::process::getuid().as_raw()));
    std::fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
    let (next, found, began) = (AtomicU64::new(options.seed), Mutex::new(Found::default()), Instant::now());
    if options.scenes {
        play_scenes(&logs, &found)?;
    }
    let work = |worker: usize| -> Result<()> {
        loop {
            let has_failed = !found.lock().report.violations.is_empty();
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= options.seed + options.seeds || (options.fail_fast && has_failed) {
                return Ok(());
            }
            let log = logs.join(format!("{seed}.log"));
            let arguments = ["--seed", &seed.to_string(), "--seconds", &options.seconds.to_string()];
            let (output, is_good) = simulate(worker, &arguments, &log)?;
            let mut found = found.lock();
            found.seeds += 1;
            let result = output.lines().find_map(|line| line.strip_prefix(RESULT)).filter(|_| is_good);
            match result.map(serde_json::from_str::<(Duration, Report)>) {
                Some(Ok((simulated, report))) => {
                    found.simulated += simulated;
                    found.report.add(report);
                    std::fs::remove_file(&log).with_context(|| format!("cannot remove {}", log.display()))?;
                }
                Some(Err(_)) | None => {
                    println!("{output}\nthe log of the servers is {}\n", log.display());
                    let violation = format!(
                        "seed {seed}; to repeat it, run: cargo xtask sim --seeds 1 --seed {seed} --seconds {}",
                        options.seconds
                    );
                    found.report.violations.push(violation);
                }
            }
        }
    };
    // Another run on this machine should begin with another processor.
    let first = std::process::id() as usize;
    thread::scope(|scope| {
        let workers: Vec<_> = (first..first + jobs).map(|worker| scope.spawn(move || work(worker))).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })?;
    let Found { report, simulated, seeds } = found.into_inner();
    let took = began.elapsed().as_secs_f64();
    #[expect(clippy::cast_precision_loss, reason = "for people")]
    let rate = seeds as f64 / took;
    let hours = simulated.as_secs_f64() / 3_600.0;
    println!("seeds                  {seeds}, {rate:.2} a second; {hours:.1} hours of simulated time");
    println!("{report}");
    Ok(report.violations.is_empty())
}

fn play_scenes(logs: &Path, found: &Mutex<Found>) -> Result<()> {
    for (number, scene) in Scene::ALL.iter().enumerate() {
        let log = logs.join(format!("scene-{number}.log"));
        let (output, is_good) = simulate(0, &["--scene", &number.to_string()], &log)?;
        if !is_good {
            println!("{scene:?}\n{output}\nthe log of the servers is {}\n", log.display());
            let mut found = found.lock();
            found.report.violations.push(format!("{scene:?}; to repeat it, run: cargo xtask sim --scenes --seeds 0"));
        }
    }
    Ok(())
}

/// Runs a simulation in a process of its own. Returns the output and whether it succeeded.
fn simulate(worker: usize, arguments: &[&str], log: &Path) -> Result<(String, bool)> {
    // Not by its path, because a build may replace the file during a long run.
    let mut command = Command::new("/proc/self/exe");
    command.args(["--worker", &worker.to_string()]).args(arguments);
    let log = File::create(log).with_context(|| format!("cannot create {}", log.display()))?;
    let mut child = command.stdout(Stdio::piped()).stderr(log).spawn().context("cannot start a simulation")?;
    let is_in_time = wait(&mut child)?;
    if !is_in_time {
        child.kill().context("cannot end a simulation")?;
    }
    let output = child.wait_with_output().context("cannot read the result of a simulation")?;
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !is_in_time {
        text += &format!("the simulation hangs: it did not end within {} s", REAL_TIME_MAX.as_secs());
    }
    Ok((text, output.status.success()))
}

/// Returns whether the process ended in time. Its output must fit into a pipe.
fn wait(child: &mut Child) -> Result<bool> {
    let began = Instant::now();
    while began.elapsed() < REAL_TIME_MAX {
        if child.try_wait().context("cannot wait for a simulation")?.is_some() {
            return Ok(true);
        }
        thread::sleep(POLL);
    }
    Ok(false)
}
