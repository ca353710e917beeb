//! How fast many keys that expire together are gone, and how long other commits wait meanwhile.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use serde::Serialize;
use understudy_client::{Client, Keys, ReadOptions, Step, Txn};

use crate::scratch::{Scratch, key, value};

const KEYS_PER_TXN: u64 = 1_000;
/// The time for writing the keys.
const LOAD_TIME_MAX: Duration = Duration::from_secs(12);
/// The time between the load and the expiry, in which commits are measured for comparison.
const QUIET: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, Serialize)]
pub struct Expiry {
    pub keys: u64,
    /// From the earliest time at which any key may expire until a count finds none.
    pub gone_after_ms: f64,
    /// Of one client that commits all the time.
    pub longest_commit_ms: f64,
    pub longest_commit_before_ms: f64,
}

pub(super) async fn measure(scratch: &Scratch, keys: u64) -> Result<Expiry> {
    eprintln!("bench: {keys} keys that expire together");
    let (client, writer) = (scratch.clients.of(0), scratch.clients.of(1));
    let loaded_by = Instant::now() + LOAD_TIME_MAX;
    let due = loaded_by + QUIET;
    for first in (0..keys).step_by(KEYS_PER_TXN as usize) {
        let ttl = due.saturating_duration_since(Instant::now());
        let put = |txn: Txn, number| txn.then(Step::put(key(number), value(number)).ttl(ttl));
        client.txn((first..keys.min(first + KEYS_PER_TXN)).fold(Txn::new(), put)).await?;
        ensure!(Instant::now() < loaded_by, "writing the keys takes more than {} s", LOAD_TIME_MAX.as_secs());
    }
    tokio::time::sleep_until(loaded_by.into()).await;
    let ((), longest_before) = longest_commit(writer, tokio::time::sleep_until(due.into())).await?;

    let gone = async {
        // A count of many keys would take CPU time from the expiry, so one of the last keys is polled first.
        while client.get(key(keys - 1)).await?.found.is_some() {
            tokio::time::sleep(POLL).await;
        }
        while client.count(Keys::prefix("key/"), ReadOptions::linearizable()).await?.count > 0 {
            tokio::time::sleep(POLL).await;
        }
        anyhow::Ok(due.elapsed())
    };
    let (gone_after, longest) = longest_commit(writer, tokio::time::timeout(WAIT_MAX, gone)).await?;
    let [gone_after_ms, longest_commit_ms, longest_commit_before_ms] =
        [gone_after.context("the keys do not expire")??, longest, longest_before].map(|time| time.as_secs_f64() * 1e3);
    Ok(Expiry { keys, gone_after_ms, longest_commit_ms, longest_commit_before_ms })
}

/// Commits until `event` is ready. Returns its output and the longest commit, including the one then in progress.
async fn longest_commit<T>(client: &Client, event: impl Future<Output = T>) -> Result<(T, Duration)> {
    let mut event = std::pin::pin!(futures::future::maybe_done(event));
    let mut longest = Duration::ZERO;
    loop {
        let began = Instant::now();
        let mut put = std::pin::pin!(client.put("meanwhile", "value"));
        tokio::select! {
            done = &mut put => done?,
            () = &mut event => put.await?,
        };
        longest = longest.max(began.elapsed());
        if let Some(output) = event.as_mut().take_output() {
            return Ok((output, longest));
        }
    }
}
