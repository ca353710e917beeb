//! What watchers cost the primary, and how fast a watcher catches up.
//!
//! The watchers use the generated stubs, so that all of them are on the primary, which is the worst case for commits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::process::memory_bytes;
use futures::future::try_join_all;
use serde::Serialize;
use tokio::task::JoinSet;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};
use understudy_api::v1;
use understudy_api::v1::kv_client::KvClient;
use understudy_client::{Commit, Keys, Watch};

use super::{CLIENTS, Comparison, Turns};
use crate::scratch::{Scratch, value};

pub const WATCHERS: u64 = 1_000;
/// Below the server's limit of requests in progress on a connection.
const WATCHERS_PER_CONNECTION: usize = 200;
/// Idle watchers get progress messages during this time.
const IDLE: Duration = Duration::from_secs(3);
const CHANGES_PER_BATCH: u64 = 1_000;
const LOADERS: usize = 4;

#[derive(Debug, Clone, Copy, Serialize)]
pub struct IdleWatchers {
    pub watchers: u64,
    /// The growth of the server's resident memory, which includes the connections.
    pub memory_bytes: u64,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub struct CatchUp {
    pub changes: u64,
    pub changes_per_commit: u64,
    pub changes_per_second: f64,
}

/// Open watches of one key each, whose messages are read and counted.
struct Watchers {
    tasks: JoinSet<Result<()>>,
    changes: Arc<AtomicU64>,
}

impl Watchers {
    /// Returns when each watch has sent its first message. The keys are `prefix` and a number.
    async fn open(scratch: &Scratch, prefix: &str, count: u64) -> Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{}", scratch.cluster.address(&scratch.primary)))?;
        let mut watchers = Self { tasks: JoinSet::new(), changes: Arc::default() };
        for first in (0..count).step_by(WATCHERS_PER_CONNECTION) {
            let kv = KvClient::new(endpoint.connect().await?);
            let numbers = (first..count).take(WATCHERS_PER_CONNECTION);
            for mut stream in try_join_all(numbers.map(|number| watch(kv.clone(), format!("{prefix}{number}")))).await?
            {
                let changes = Arc::clone(&watchers.changes);
                watchers.tasks.spawn(async move {
                    while let Some(message) = stream.message().await? {
                        changes.fetch_add(message.changes.len() as u64, Ordering::Relaxed);
                    }
                    Ok(())
                });
            }
        }
        Ok(watchers)
    }

    /// Returns the number of changes that have arrived. It is an error if a watch has ended before.
    async fn close(mut self) -> Result<u64> {
        let ended = self.tasks.try_join_next();
        ensure!(ended.is_none(), "a watch has ended: {ended:?}");
        self.tasks.shutdown().await;
        Ok(self.changes.load(Ordering::Relaxed))
    }
}

async fn watch(mut kv: KvClient<Channel>, key: String) -> Result<Streaming<v1::WatchResponse>> {
    let keys = vec![v1::Keys { keys: Some(v1::keys::Keys::Key(key.into())) }];
    let mut stream = kv.watch(v1::WatchRequest { keys, ..v1::WatchRequest::default() }).await?.into_inner();
    stream.message().await?.context("a watch has ended")?;
    Ok(stream)
}

/// Compares puts without watchers with puts beside watchers of other keys, and with puts that each reach one watcher.
pub(super) async fn puts(scratch: &Scratch, turns: Turns) -> Result<[Comparison; 2]> {
    eprintln!("bench: puts without and with {WATCHERS} watchers");
    let measure = async |side: usize| {
        let (prefix, count) = [("", 0), ("other/", WATCHERS), ("written/", WATCHERS)][side];
        let watchers = Watchers::open(scratch, prefix, count).await?;
        let key = |client, number| format!("written/{}", (number * CLIENTS as u64 + client as u64) % WATCHERS);
        let figures = super::puts(scratch, turns.window, key).await?;
        let changes = watchers.close().await?;
        // Watchers that fall behind would make the commits look cheap.
        let expected = if prefix == "written/" { figures.count as u64 } else { 0 };
        ensure!(changes >= expected, "the watchers got only {changes} of {expected} changes");
        Ok(figures)
    };
    let [none, unwatched, watched] = turns.take(measure).await?;
    Ok([Comparison::new(&none, &unwatched), Comparison::new(&none, &watched)])
}

pub(super) async fn idle(scratch: &Scratch, count: u64) -> Result<IdleWatchers> {
    eprintln!("bench: {count} idle watchers");
    let process = scratch.cluster.process_ids()[&scratch.primary];
    let before = memory_bytes(process, "VmRSS")?;
    let watchers = Watchers::open(scratch, "idle/", count).await?;
    scratch.clients.of(0).put("unwatched", "").await?;
    tokio::time::sleep(IDLE).await;
    let after = memory_bytes(process, "VmRSS")?;
    watchers.close().await?;
    Ok(IdleWatchers { watchers: count, memory_bytes: after.saturating_sub(before) })
}

/// Writes `changes` keys, and measures a watch of the Rust client that begins before them.
pub(super) async fn catch_up(scratch: &Scratch, changes: u64, changes_per_commit: u64) -> Result<CatchUp> {
    eprintln!("bench: a watcher that begins {changes} changes back, {changes_per_commit} in each commit");
    let client = scratch.clients.of(0);
    let before = client.put("before", "").await?.position;
    let next = AtomicU64::new(0);
    let loader = async |loader| loop {
        let first = next.fetch_add(CHANGES_PER_BATCH, Ordering::Relaxed);
        if first >= changes {
            return anyhow::Ok(());
        }
        let numbers: Vec<u64> = (first..changes.min(first + CHANGES_PER_BATCH)).collect();
        let put = |commit: Commit, number: &u64| commit.put(format!("change/{number:08}"), value(*number));
        let commits = numbers.chunks(changes_per_commit as usize).map(|chunk| chunk.iter().fold(Commit::new(), put));
        let results = scratch.clients.of(loader).commit_batch(commits.collect()).await?;
        results.into_iter().try_for_each(|result| result.map(drop))?;
    };
    try_join_all((0..LOADERS).map(loader)).await?;
    let end = client.put("after", "").await?.position;
    cluster_tests::scenario::caught_up(&scratch.cluster, end.lsn).await?;

    let began = Instant::now();
    let read_all = async {
        let mut stream = client.watch(Watch::new(Keys::prefix("change/")).after(before)).await?;
        let mut received = 0;
        while received < changes {
            received += stream.next().await.context("the watch has ended")??.changes.len() as u64;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(5 * WAIT_MAX, read_all).await.context("the watcher does not catch up")??;
    Ok(CatchUp { changes, changes_per_commit, changes_per_second: changes as f64 / began.elapsed().as_secs_f64() })
}
