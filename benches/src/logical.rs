//! How fast subscriptions are, and what slots cost.
//!
//! A source and a subscriber are clusters of three nodes each, with default settings. Keys are spread randomly, and values do
//! not compress.

mod backlog;
mod copy;
mod slots;

use std::cell::Cell;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use cluster_tests::cluster;
use serde::Serialize;
use understudy_api::v1;
use understudy_client::{Client, Keys, Position};

pub use self::backlog::Backlog;
use crate::figures::{Figures, median};
use crate::load::closed_loop;
use crate::scratch::{Scratch, key, value};
use crate::turns::{Comparison, Turns};

/// The clients of a source at full load.
pub const WRITERS: usize = 256;
const NAME: &str = "bench";
const PREFIX: &str = "key/";
/// The turns of a backlog and of a first copy take seconds each.
const LONG_TURNS_MAX: usize = 3;
/// A small difference needs more and shorter turns.
const SLOT_TURNS_FACTOR: u32 = 3;
/// The full load lasts so many times `--seconds`.
const LOAD_WINDOWS: u32 = 5;
const LAG_INTERVAL: Duration = Duration::from_millis(100);
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(4 * 60 * 60);
/// A quick run divides the numbers of commits and keys by this one.
const QUICK_DIVISOR: u64 = 100;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Options of the part `logical`, which also takes --turns and --memory")]
pub struct LogicalOptions {
    /// The server binary of PostgreSQL, beside which its other programs are [default: no such comparison; cargo xtask bench
    /// installs one if it finds micromamba]
    #[arg(long, value_name = "FILE")]
    pub postgres: Option<PathBuf>,
    /// Number of commits that a subscriber is behind
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(100..=1_000_000))]
    pub backlog: u64,
    /// Number of keys of the first copy
    #[arg(long, value_name = "N", default_value_t = 300_000, value_parser = clap::value_parser!(u64).range(100..=1_000_000_000))]
    pub copy_keys: u64,
}

/// A subscriber of a source at full load. Its lag is the time from the acknowledgement of a commit until it has that commit
/// at level `on`.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Lag {
    pub seconds: u64,
    pub commits_per_second: f64,
    pub median_ms: f64,
    pub longest_ms: f64,
    /// When the load has ended.
    pub last_ms: f64,
}

/// Missing results were not measured.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Logical {
    pub lag: Option<Lag>,
    pub backlog: Option<Backlog>,
    pub copy_keys: u64,
    /// Keys per second, compared with `understudy load` of a dump.
    pub first_copy: Option<Comparison>,
    /// Commits beside slots without a consumer, compared with commits without slots.
    pub idle_slots: Option<Comparison>,
    /// The same beside one slot whose consumer gets and confirms every commit.
    pub consumed_slot: Option<Comparison>,
    /// Any failover makes the results invalid.
    pub failovers: u32,
}

pub async fn measure(
    options: &LogicalOptions,
    quick: bool,
    turns: Turns,
    servers: &cluster::Options,
    result: &mut Logical,
) -> Result<()> {
    let size = |full| if quick { full / QUICK_DIVISOR } else { full };
    let long_turns = Turns { count: turns.count.min(LONG_TURNS_MAX), ..turns };
    let short_turns =
        Turns { count: turns.count * SLOT_TURNS_FACTOR as usize, window: turns.window / SLOT_TURNS_FACTOR };

    let pair = Pair::start(servers).await?;
    result.lag = Some(lag(&pair, turns.window * LOAD_WINDOWS).await?);
    result.failovers += pair.finish().await?;

    let pair = Pair::start(servers).await?;
    result.backlog =
        Some(backlog::measure(&pair, options.postgres.as_deref(), size(options.backlog), long_turns).await?);
    result.failovers += pair.finish().await?;

    result.copy_keys = size(options.copy_keys);
    let (first_copy, failovers) = copy::measure(servers, result.copy_keys, long_turns).await?;
    result.first_copy = Some(first_copy);
    result.failovers += failovers;

    let scratch = Scratch::start(servers, "slots").await?;
    [result.idle_slots, result.consumed_slot] = slots::measure(&scratch, short_turns).await?.map(Some);
    result.failovers += scratch.finish().await?;
    Ok(())
}

struct Pair {
    source: Scratch,
    subscriber: Scratch,
}

impl Pair {
    async fn start(servers: &cluster::Options) -> Result<Self> {
        let (source, subscriber) =
            (Scratch::start(servers, "source").await?, Scratch::start(servers, "subscriber").await?);
        subscribe(subscriber.clients.of(0), &source).await?;
        Ok(Self { source, subscriber })
    }

    /// Returns the number of failovers.
    async fn finish(self) -> Result<u32> {
        Ok(self.subscriber.finish().await? + self.source.finish().await?)
    }

    async fn applied_commits(&self) -> Result<u64> {
        let listed = self.subscriber.clients.of(0).list_subscriptions().await?;
        Ok(listed.subscriptions.first().context("the subscription is gone")?.applied_commits)
    }
}

fn keys() -> Vec<v1::Keys> {
    vec![Keys::prefix(PREFIX).into()]
}

/// Returns when the first copy is complete.
async fn subscribe(subscriber: &Client, source: &Scratch) -> Result<()> {
    let source = Some(v1::SubscriptionSource { endpoints: source.cluster.endpoints(), ..Default::default() });
    let request = v1::CreateSubscriptionRequest { name: NAME.to_owned(), source, keys: keys(), ..Default::default() };
    subscriber.create_subscription(request).await?;
    wait_for(subscriber, None).await
}

/// `None` stands for everything that the source has.
async fn wait_for(subscriber: &Client, position: Option<Position>) -> Result<()> {
    let request = v1::WaitForSubscriptionRequest { name: NAME.to_owned(), position: position.map(Into::into) };
    subscriber.wait_for_subscription(request, CATCH_UP_TIME_MAX).await.context("the subscriber does not catch up")?;
    Ok(())
}

/// Hands out the numbers of keys that were not written yet.
#[derive(Clone, Default)]
struct NewKeys(Arc<AtomicU64>);

impl NewKeys {
    fn take(&self, count: u64) -> Range<u64> {
        let first = self.0.fetch_add(count, Ordering::Relaxed);
        first..first + count
    }

    async fn put(&self, scratch: &Scratch, clients: usize, window: Duration) -> Result<Figures> {
        let (handles, new_keys) = (scratch.clients.clone(), self.clone());
        closed_loop(clients, window, move |client, _| {
            let (handle, number) = (handles.of(client).clone(), new_keys.take(1).start);
            async move { Ok(handle.put(key(number), value(number)).await.map(drop)?) }
        })
        .await
    }
}

async fn lag(pair: &Pair, window: Duration) -> Result<Lag> {
    eprintln!("bench: a subscriber of a source with {WRITERS} clients");
    let sample = async || {
        let position = pair.source.clients.of(0).put(format!("{PREFIX}lag"), "").await?.position;
        let began = Instant::now();
        wait_for(pair.subscriber.clients.of(0), Some(position)).await?;
        anyhow::Ok(began.elapsed().as_secs_f64() * 1e3)
    };
    let is_loaded = Cell::new(true);
    let load = async {
        let figures = NewKeys::default().put(&pair.source, WRITERS, window).await?;
        is_loaded.set(false);
        anyhow::Ok((figures, sample().await?))
    };
    let samples = async {
        let mut samples = vec![sample().await?];
        while is_loaded.get() {
            tokio::time::sleep(LAG_INTERVAL).await;
            samples.push(sample().await?);
        }
        Ok(samples)
    };
    let ((figures, last_ms), samples) = tokio::try_join!(load, samples)?;
    let applied = pair.applied_commits().await?;
    ensure!(figures.failed == 0, "{} calls failed", figures.failed);
    ensure!(applied >= figures.count as u64, "the subscriber has applied {applied} of {} commits", figures.count);
    let longest_ms = samples.iter().copied().fold(0.0, f64::max);
    let (seconds, commits_per_second) = (window.as_secs(), figures.per_second);
    Ok(Lag { seconds, commits_per_second, median_ms: median(samples), longest_ms, last_ms })
}
