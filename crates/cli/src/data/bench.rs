//! `understudy bench`: writes keys into a new folder, measures calls on them, and deletes them.
//!
//! A cancelled commit could arrive after the deletion. So the keys are deleted only if all calls have ended.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, ValueEnum, value_parser};
use parking_lot::Mutex;
use rustix::process::Signal;
use serde::Serialize;
use serde_json::json;
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use understudy_client::{Client, Commit, DurabilityLevel, Scan};
use understudy_types::limits::VALUE_BYTES_MAX;
use understudy_types::{command_for, quoted};
use understudy_workload::{Latencies, SCAN_KEYS, Schedule, key_in, keys_per_commit, value};

use super::load::signals;
use super::lock::process::Signals;
use crate::args::{Span, parse_size};
use crate::exit::repeatable;
use crate::output::{Report, Table, print_note, value_or_dash};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long the calls in flight may take after a signal.
const LAST_CALLS_WAIT: Duration = Duration::from_secs(5);
/// More than a put needs in the WAL beyond its folder and its value.
const PUT_OVERHEAD_BYTES: usize = 128;
const MISSING: &str = "keys of the benchmark are missing: a client has deleted them, or a failover has lost them";

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct BenchArgs {
    /// The calls to make, each on a random key
    #[arg(value_enum, default_value_t = Workload::Mix)]
    workload: Workload,
    /// How long to measure
    #[arg(long, default_value = "10s")]
    duration: Span,
    /// Maximum number of parallel calls
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u16).range(1..=4096))]
    in_flight: u16,
    /// Calls per second; the latency of a late call counts from when it was due; 0 means no limit
    #[arg(long, value_name = "N", default_value_t = 0)]
    rate: u32,
    /// Number of keys, which are written first
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = value_parser!(u64).range(SCAN_KEYS..=1 << 40))]
    keys: u64,
    /// Size of each value
    #[arg(long, value_name = "SIZE", default_value = "100", value_parser = parse_value_size)]
    value_size: usize,
    /// The keys begin with this text and a unique id, so existing keys are never touched
    #[arg(long, default_value = "bench/")]
    prefix: String,
    /// Durability level of the measured commits: off, local, remote_write, on or remote_apply [default: the user's, or the
    /// cluster's]
    #[arg(long, value_name = "LEVEL")]
    durability: Option<DurabilityLevel>,
}

const HELP: &str = "\
Without --rate, the load takes all that the cluster can give, and slows other clients down. Ctrl-C or a failed call
ends the run with an error; the keys are deleted then, too.

Examples:
  understudy bench
  understudy bench commits --in-flight 1
  understudy bench reads --keys 1000000 --value-size 1kB --rate 2000 -o json";

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Workload {
    /// Linearizable reads
    Reads,
    /// Puts of one key
    Commits,
    /// Linearizable scans of 50 keys
    Scans,
    /// 70 % reads, 20 % commits and 10 % scans
    Mix,
}

fn parse_value_size(text: &str) -> Result<usize, &'static str> {
    usize::try_from(parse_size(text)?).ok().filter(|bytes| *bytes <= VALUE_BYTES_MAX).ok_or("a value has at most 4MiB")
}

struct Bench {
    client: Client,
    args: BenchArgs,
    folder: String,
    /// By the kind of call.
    totals: Mutex<BTreeMap<&'static str, Calls>>,
    /// Since the last line of progress.
    recent: Mutex<Latencies>,
    interrupted: CancellationToken,
}

#[derive(Default)]
struct Calls {
    begun: u64,
    succeeded: Latencies,
}

/// The result for one kind of call.
#[derive(Serialize)]
struct Figures {
    #[serde(skip)]
    kind: &'static str,
    calls: u64,
    per_second: f64,
    p50_ms: f64,
    p90_ms: f64,
    p99_ms: f64,
    max_ms: f64,
    failed: u64,
}

impl Figures {
    fn of(kind: &'static str, Calls { begun, succeeded }: &Calls, seconds: f64) -> Self {
        let calls = succeeded.count();
        Self {
            kind,
            calls,
            per_second: calls as f64 / seconds,
            p50_ms: succeeded.quantile_ms(0.5),
            p90_ms: succeeded.quantile_ms(0.9),
            p99_ms: succeeded.quantile_ms(0.99),
            max_ms: succeeded.quantile_ms(1.0),
            failed: begun - calls,
        }
    }
}

/// SIGINT and SIGTERM, and unless they are ignored as under `nohup`, SIGHUP and SIGQUIT.
struct EndSignals {
    always: Receiver<()>,
    others: Signals,
}

impl EndSignals {
    async fn next(&mut self) {
        let other = async { while ![Signal::HUP, Signal::QUIT].contains(&self.others.next().await) {} };
        tokio::select! {
            _ = self.always.recv() => {}
            () = other => {}
        }
    }
}

pub async fn run(client: Client, args: BenchArgs) -> Result<Report> {
    let folder = format!("{}{}", args.prefix, Commit::new().id());
    let prefix = format!("{folder}/");
    let removal = command_for(client.system_id().await?, format!("delete --prefix {}", quoted(&prefix)));
    let bench = Arc::new(Bench {
        client,
        args,
        folder,
        totals: Mutex::default(),
        recent: Mutex::default(),
        interrupted: CancellationToken::new(),
    });
    let delete = async || bench.client.delete_prefix(prefix.clone()).await.map_err(repeatable);
    // The folder is empty. This proves that the user can delete the keys, before there are any.
    delete().await.context("cannot write under --prefix")?;

    let mut signals = EndSignals { always: signals()?, others: Signals::catch()? };
    print_note(format!("writing {} keys under {prefix}", bench.args.keys));
    let mut began = Instant::now();
    let work = async {
        bench.fill().await?;
        began = Instant::now();
        bench.measure().await
    };
    let ended = bench.until_signal(work, &mut signals).await;
    let elapsed = began.elapsed();

    let mut deleted = Err(anyhow!("interrupted"));
    if ended.is_some() {
        print_note("deleting the keys");
        tokio::select! {
            result = delete() => deleted = result,
            () = signals.next() => {}
        }
    }
    if deleted.is_err() {
        print_note(format!("warning: keys may remain; to delete them, run: {removal}"));
    }

    let has_measured = !bench.totals.lock().is_empty();
    let report = if has_measured { bench.report(elapsed.as_secs_f64()) } else { Report::empty() };
    Ok(report.fail_if(ended.transpose().and(deleted)))
}

impl Bench {
    /// `None` if calls are still in flight at the second signal, or a while after the first.
    async fn until_signal(
        &self,
        work: impl Future<Output = Result<()>>,
        signals: &mut EndSignals,
    ) -> Option<Result<()>> {
        let mut work = pin!(work);
        tokio::select! {
            outcome = &mut work => return Some(outcome),
            () = signals.next() => self.interrupted.cancel(),
        }
        tokio::select! {
            outcome = work => Some(outcome),
            () = signals.next() => None,
            () = sleep(LAST_CALLS_WAIT) => None,
        }
    }

    async fn fill(&self) -> Result<()> {
        // A commit must fit into the smallest WAL segment, where a key with a subscription counts twice.
        let step = keys_per_commit(self.args.value_size + 2 * self.folder.len() + PUT_OVERHEAD_BYTES);
        let mut shown = Instant::now();
        for first in (0..self.args.keys).step_by(step) {
            ensure!(!self.interrupted.is_cancelled(), "interrupted");
            if shown.elapsed() >= PROGRESS_INTERVAL {
                print_note(format!("{first} keys written"));
                shown = Instant::now();
            }
            // At a lower level, the first reads could miss the keys.
            self.put(first..self.args.keys.min(first + step as u64), Some(DurabilityLevel::On)).await?;
        }
        Ok(())
    }

    async fn measure(self: &Arc<Self>) -> Result<()> {
        let schedule = Arc::new(Schedule::start(self.args.duration.0, self.args.rate));
        let mut tasks: JoinSet<_> =
            (0..self.args.in_flight).map(|_| Arc::clone(self).repeat_calls(Arc::clone(&schedule))).collect();

        let began = Instant::now();
        let mut shown = began;
        let mut outcome = Ok(());
        while !tasks.is_empty() {
            tokio::select! {
                Some(ended) = tasks.join_next() => outcome = outcome.and(ended?),
                () = self.interrupted.cancelled(), if outcome.is_ok() => outcome = Err(anyhow!("interrupted")),
                () = sleep_until(shown + PROGRESS_INTERVAL) => {
                    self.print_progress(began, shown);
                    shown = Instant::now();
                }
            }
            if outcome.is_err() {
                schedule.stop();
            }
        }
        outcome
    }

    async fn repeat_calls(self: Arc<Self>, schedule: Arc<Schedule>) -> Result<()> {
        while let Some(due) = schedule.next_call().await {
            let kind = self.call().await?;
            let latency = due.elapsed();
            self.totals.lock().entry(kind).or_default().succeeded.record(latency);
            self.recent.lock().record(latency);
        }
        Ok(())
    }

    /// Returns the kind of the call.
    async fn call(&self) -> Result<&'static str> {
        let key = |number| key_in(&self.folder, number);
        let number = fastrand::u64(..self.args.keys);
        let begin = |kind| {
            self.totals.lock().entry(kind).or_default().begun += 1;
            kind
        };

        match (self.args.workload, fastrand::u8(..100)) {
            (Workload::Reads, _) | (Workload::Mix, ..70) => {
                let kind = begin("reads");
                self.client.get(key(number)).await?.found.context(MISSING)?;
                Ok(kind)
            }
            (Workload::Commits, _) | (Workload::Mix, 70..90) => {
                let kind = begin("commits");
                self.put(number..number + 1, self.args.durability).await?;
                Ok(kind)
            }
            (Workload::Scans, _) | (Workload::Mix, 90..) => {
                let kind = begin("scans");
                let first = number.min(self.args.keys - SCAN_KEYS);
                let scan = Scan::range(key(first), key(first + SCAN_KEYS)).limit(SCAN_KEYS);
                let mut entries = self.client.scan(scan).await?;
                while entries.next().await.transpose()?.is_some() {}
                Ok(kind)
            }
        }
    }

    async fn put(&self, numbers: Range<u64>, level: Option<DurabilityLevel>) -> Result<()> {
        let mut commit = level.map_or_else(Commit::new, |level| Commit::new().level(level));
        for number in numbers {
            commit = commit.put(key_in(&self.folder, number), value(self.args.value_size));
        }
        self.client.commit(commit).await.map(drop).map_err(repeatable)
    }

    fn print_progress(&self, began: Instant, shown: Instant) {
        let recent = std::mem::take(&mut *self.recent.lock());
        let rate = recent.count() as f64 / shown.elapsed().as_secs_f64();
        let p99 = if rate > 0.0 { format!(", p99 {:.2} ms", recent.quantile_ms(0.99)) } else { String::new() };
        print_note(format!("{} s: {rate:.0} calls per second{p99}", began.elapsed().as_secs()));
    }

    fn report(&self, seconds: f64) -> Report {
        let rows: Vec<_> = self.totals.lock().iter().map(|(kind, calls)| Figures::of(kind, calls, seconds)).collect();

        let latency = |row: &Figures, ms: f64| value_or_dash((row.calls > 0).then(|| format!("{ms:.2} ms")));
        let table = Table::of(&rows)
            .text("KIND", |row| row.kind)
            .number("CALLS", |row| row.calls)
            .number("PER SECOND", |row| format!("{:.0}", row.per_second))
            .number("P50", |row| latency(row, row.p50_ms))
            .number("P90", |row| latency(row, row.p90_ms))
            .number("P99", |row| latency(row, row.p99_ms))
            .number("MAX", |row| latency(row, row.max_ms))
            .number("FAILED", |row| row.failed);

        let mut json = json!({ "seconds": seconds });
        for row in &rows {
            json[row.kind] = json!(row);
        }
        Report::new(table.render(), json)
    }
}
