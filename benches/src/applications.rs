//! What transactions, watches, expiry and forwarding cost.
//!
//! Each measurement has a new cluster with default settings.

mod expiry;
mod forwarding;
mod watches;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use cluster_tests::cluster;
use serde::Serialize;
use understudy_types::DurabilityLevel;

pub use self::expiry::Expiry;
pub use self::forwarding::Forwarding;
pub use self::watches::{CatchUp, IdleWatchers, WATCHERS};
use crate::figures::Figures;
use crate::load::closed_loop;
use crate::scratch::{Scratch, key, scramble, value};
use crate::turns::{Comparison, Turns};
use crate::workloads;

pub const CLIENTS: usize = 64;
const OVERWRITTEN_KEYS: u64 = 100_000;
const IDLE_WATCHERS: u64 = 10_000;
const CHANGES: u64 = 1_000_000;
const CHANGES_PER_COMMIT: [u64; 2] = [1, 100];
const EXPIRING_KEYS: u64 = 100_000;
/// A quick run divides the numbers above by this one.
const QUICK_DIVISOR: u64 = 100;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Options of the part `applications`")]
pub struct ApplicationsOptions {
    /// An earlier server binary, with which plain puts are compared [default: no such comparison]
    #[arg(long, value_name = "FILE")]
    pub baseline: Option<PathBuf>,
    /// How often each side of a comparison is measured, for half of --seconds
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub turns: u16,
}

/// Missing results were not measured.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Applications {
    pub turns: usize,
    /// Compared with the baseline server, as are `overwrites`.
    pub new_keys: Option<Comparison>,
    pub overwrites: Option<Comparison>,
    /// Increments of one key, compared with puts of different keys.
    pub increments: Option<Comparison>,
    /// Puts beside watchers of other keys, compared with puts without watchers.
    pub unwatched_puts: Option<Comparison>,
    /// The same if each put reaches one watcher.
    pub watched_puts: Option<Comparison>,
    pub idle_watchers: Option<IdleWatchers>,
    pub catch_ups: Vec<CatchUp>,
    pub expiry: Option<Expiry>,
    pub forwarding: Option<Forwarding>,
    /// Any failover makes the results invalid.
    pub failovers: u32,
}

pub async fn measure(
    options: &ApplicationsOptions,
    quick: bool,
    turns: Turns,
    servers: &cluster::Options,
    result: &mut Applications,
) -> Result<()> {
    let turns = Turns { window: turns.window / 2, ..turns };
    let size = |full| if quick { full / QUICK_DIVISOR } else { full };
    result.turns = turns.count;
    if let Some(baseline) = &options.baseline {
        let earlier = cluster::Options { binary: Some(baseline.clone()), ..servers.clone() };
        let sides = [Scratch::start(&earlier, "baseline").await?, Scratch::start(servers, "puts").await?];
        [result.new_keys, result.overwrites] = plain_puts(&sides, size(OVERWRITTEN_KEYS), turns).await?.map(Some);
        for side in sides {
            result.failovers += side.finish().await?;
        }
    }

    let mut on_new_cluster = OnNewCluster { servers, failovers: &mut result.failovers };
    result.increments = Some(on_new_cluster.run(async |it| increments(it, turns).await).await?);
    [result.unwatched_puts, result.watched_puts] =
        on_new_cluster.run(async |it| watches::puts(it, turns).await).await?.map(Some);
    result.idle_watchers = Some(on_new_cluster.run(async |it| watches::idle(it, size(IDLE_WATCHERS)).await).await?);
    for per_commit in CHANGES_PER_COMMIT {
        result
            .catch_ups
            .push(on_new_cluster.run(async |it| watches::catch_up(it, size(CHANGES), per_commit).await).await?);
    }
    result.expiry = Some(on_new_cluster.run(async |it| expiry::measure(it, size(EXPIRING_KEYS)).await).await?);
    result.forwarding = Some(on_new_cluster.run(async |it| forwarding::measure(it, turns).await).await?);
    Ok(())
}

struct OnNewCluster<'a> {
    servers: &'a cluster::Options,
    failovers: &'a mut u32,
}

impl OnNewCluster<'_> {
    async fn run<T>(&mut self, measure: impl AsyncFnOnce(&Scratch) -> Result<T>) -> Result<T> {
        let scratch = Scratch::start(self.servers, "applications").await?;
        let measured = measure(&scratch).await?;
        *self.failovers += scratch.finish().await?;
        Ok(measured)
    }
}

/// Compares the second cluster with the first: puts of new keys, and puts of `keys` existing ones.
async fn plain_puts(sides: &[Scratch; 2], keys: u64, turns: Turns) -> Result<[Comparison; 2]> {
    for side in sides {
        side.load(keys).await?;
    }
    let calls = Arc::new(AtomicU64::new(keys));
    let compare = async |pick: fn(u64, u64) -> u64| {
        let measure = async |side: usize| {
            let calls = Arc::clone(&calls);
            puts(&sides[side], turns.window, move |_, _| key(pick(calls.fetch_add(1, Ordering::Relaxed), keys))).await
        };
        turns.take(measure).await.map(|[earlier, present]| Comparison::new(&earlier, &present))
    };
    eprintln!("bench: puts on this server and on the baseline");
    Ok([compare(|call, _| call).await?, compare(|call, keys| scramble(!call) % keys).await?])
}

/// `key_of` gets the number of the client, and that of its call.
async fn puts(
    scratch: &Scratch,
    window: Duration,
    key_of: impl Fn(usize, u64) -> String + Clone + Send + 'static,
) -> Result<Figures> {
    let clients = scratch.clients.clone();
    closed_loop(CLIENTS, window, move |client, number| {
        let (handle, key) = (clients.of(client).clone(), key_of(client, number));
        async move { Ok(handle.put(key, value(number)).await.map(drop)?) }
    })
    .await
}

async fn increments(scratch: &Scratch, turns: Turns) -> Result<Comparison> {
    let measure = async |side| {
        if side == 0 {
            return workloads::puts(&scratch.clients, DurabilityLevel::On, CLIENTS, turns.window).await;
        }
        eprintln!("bench: increments of one key, {CLIENTS} clients");
        let clients = scratch.clients.clone();
        closed_loop(CLIENTS, turns.window, move |client, _| {
            let handle = clients.of(client).clone();
            async move { Ok(handle.increment("counter", 1).await.map(drop)?) }
        })
        .await
    };
    turns.take(measure).await.map(|[puts, increments]| Comparison::new(&puts, &increments))
}
