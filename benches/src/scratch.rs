//! A cluster for one measurement, and keys and values for it that look random.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Context, Result};
use cluster_tests::cluster::{self, Cluster};
use futures::future::try_join_all;
use understudy_client::Commit;

use crate::run::timeline;
use crate::workloads::{CONNECTIONS_MAX, Clients, VALUE_BYTES};

const KEYS_PER_COMMIT: u64 = 2_000;
const LOADERS: usize = 4;

/// A new cluster with its clients. Its data is removed with it.
pub struct Scratch {
    pub cluster: Cluster,
    pub clients: Clients,
    /// The primary at the start.
    pub primary: String,
    first_timeline: u32,
    _dir: tempfile::TempDir,
}

impl Scratch {
    /// The data is in a new directory within that of `servers`, whose name begins with `name`.
    pub async fn start(servers: &cluster::Options, name: &str) -> Result<Self> {
        let base = servers.dir.clone().unwrap_or_else(std::env::temp_dir);
        let dir = tempfile::Builder::new().prefix(name).tempdir_in(base).context("cannot create a directory")?;
        let cluster = Cluster::start(&cluster::Options { dir: Some(dir.path().to_owned()), ..servers.clone() }).await?;
        let primary = cluster.wait_settled().await?;
        let clients = Clients::connect(&cluster, CONNECTIONS_MAX).await?;
        let first_timeline = timeline(&cluster).await?;
        Ok(Self { cluster, clients, primary, first_timeline, _dir: dir })
    }

    /// Returns the number of failovers. None is expected, so the logs are kept if there was one.
    pub async fn finish(self) -> Result<u32> {
        let failovers = timeline(&self.cluster).await?.saturating_sub(self.first_timeline);
        if failovers > 0 {
            match self.keep_logs() {
                Ok(dir) => eprintln!("bench: there was a failover; the logs are kept in {}", dir.display()),
                Err(error) => eprintln!("bench: there was a failover, and its logs cannot be kept: {error}"),
            }
        }
        self.stop().await.map(|()| failovers)
    }

    /// For measurements that may cause failovers.
    pub async fn stop(self) -> Result<()> {
        drop(self.clients);
        self.cluster.finish().await
    }

    fn keep_logs(&self) -> std::io::Result<PathBuf> {
        let dir = tempfile::Builder::new().prefix("understudy-bench-logs-").tempdir()?;
        for name in self.cluster.names() {
            std::fs::copy(&self.cluster.launch(&name).log, dir.path().join(format!("{name}.log")))?;
        }
        Ok(dir.keep())
    }

    /// Writes the keys with the numbers below `to`, in large commits.
    pub async fn load(&self, to: u64) -> Result<()> {
        eprintln!("bench: loading {to} keys");
        let (next, began) = (AtomicU64::new(0), Instant::now());
        let loader = async |client| loop {
            let first = next.fetch_add(KEYS_PER_COMMIT, Ordering::Relaxed);
            if first >= to {
                return anyhow::Ok(());
            }
            let numbers = first..to.min(first + KEYS_PER_COMMIT);
            let commit = numbers.fold(Commit::new(), |commit, number| commit.put(key(number), value(number)));
            self.clients.of(client).commit(commit).await.context("cannot load the keys")?;
        };
        try_join_all((0..LOADERS).map(loader)).await?;
        eprintln!("bench: loaded in {} s", began.elapsed().as_secs());
        Ok(())
    }
}

/// Maps numbers one to one to numbers that look random.
pub fn scramble(number: u64) -> u64 {
    const ODD: u64 = 0x9E37_79B9_7F4A_7C15;
    [32, 29, 32].iter().fold(number, |bits, shift| (bits ^ (bits >> shift)).wrapping_mul(ODD))
}

pub fn key(number: u64) -> String {
    format!("key/{:016x}", scramble(number))
}

pub fn value(seed: u64) -> Vec<u8> {
    let words = (0..).map(|index| scramble(scramble(seed).wrapping_add(index)));
    words.flat_map(u64::to_le_bytes).take(VALUE_BYTES).collect()
}
