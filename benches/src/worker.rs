//! One client of a load, and what each kind of [`Call`] does.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::TryStreamExt;
use understudy_workload::{SCAN_KEYS, key_in, keys_per_commit, value};

use crate::connection::{Connection, Target, Watch};
use crate::dataset::{Dataset, key};
use crate::rows::{Call, Load};
use crate::systems::Api;

const YCSB_SCAN_KEYS_MAX: u64 = 100;
/// The page size of kubectl and of Kubernetes' controllers.
pub const PAGE_KEYS: u64 = 500;
const LARGE_VALUE_BYTES: usize = 100_000;
const LARGE_KEYS: u64 = 1_000;
const SMALL_VALUE_BYTES: usize = 100;
const SMALL_KEYS: u64 = 1_000;

pub struct Worker {
    call: Call,
    dataset: Dataset,
    connection: Connection,
    /// Rows and systems that share a cluster have separate queues, so that none steps over the tombstones of another.
    queue: String,
    /// No other worker writes this key.
    own_key: Bytes,
    own_revision: i64,
    watches: Vec<Watch>,
}

/// Connects the clients of a load to the primary.
pub async fn connect(
    target: &Target,
    primary: usize,
    load: Load,
    dataset: Dataset,
    grpc_connections: usize,
) -> Result<Vec<Worker>> {
    let mut connections = Vec::new();
    if target.api == Api::RustClient {
        connections.push(Connection::RustClient(target.rust_client().await?));
    } else {
        let count = match (target.api, load.pipelines_sql) {
            (Api::Postgres, true) => std::thread::available_parallelism()?.get(),
            (Api::Postgres, false) => load.clients,
            _ => grpc_connections,
        };
        let node = (primary + usize::from(load.call == Call::StandbyGet)) % target.addresses.len();
        for _ in 0..count.min(load.clients) {
            connections.push(target.connect(node).await?);
        }
    }

    let mut workers = Vec::new();
    for connection in connections.into_iter().cycle().take(load.clients) {
        let own_key = key_in("own", next_number());
        let mut watches = Vec::new();
        if load.call == Call::WatchedPut {
            for node in 0..target.addresses.len() {
                watches.push(target.connect(node).await?.watch(own_key.clone()).await?);
            }
        }
        let queue = format!("jobs/{:?}/{}", target.api, u8::from(load.is_client_only));
        workers.push(Worker { call: load.call, dataset, connection, queue, own_key, own_revision: 0, watches });
    }
    Ok(workers)
}

impl Worker {
    pub async fn call(&mut self) -> Result<()> {
        let connection = &self.connection;
        let dataset = self.dataset;
        let new_value = || value(dataset.value_bytes);

        match self.call {
            Call::Get | Call::StandbyGet => connection.get(dataset.random_key()).await?,
            Call::ScanOrPut if fastrand::u8(..10) == 0 => connection.put(dataset.random_key(), new_value()).await?,
            Call::Scan | Call::ScanOrPut => {
                scan(connection, fastrand::u64(..=dataset.keys - SCAN_KEYS), SCAN_KEYS).await?
            }
            Call::List => {
                for first in (0..dataset.keys).step_by(PAGE_KEYS as usize) {
                    connection.scan(key(first)..key(dataset.keys), PAGE_KEYS.min(dataset.keys - first)).await?;
                }
            }
            Call::Put => connection.put(dataset.random_key(), new_value()).await?,
            Call::SmallPut => {
                connection.put(key_in("small", fastrand::u64(..SMALL_KEYS)), value(SMALL_VALUE_BYTES)).await?
            }
            Call::Batch => connection.put_all(batch(dataset, || dataset.random_key())).await?,
            Call::NewBatch => connection.put_all(batch(dataset, || key_in("new", fastrand::u64(..)))).await?,
            Call::LargePut => {
                connection.put(key_in("large", fastrand::u64(..LARGE_KEYS)), value(LARGE_VALUE_BYTES)).await?
            }
            Call::WatchedPut => {
                connection.put(self.own_key.clone(), new_value()).await?;
                for watch in &mut self.watches {
                    while watch.try_next().await?.context("a watch has ended")? == 0 {}
                }
            }
            Call::Update => {
                self.own_revision = connection.update(self.own_key.clone(), new_value(), self.own_revision).await?
            }
            Call::Job => {
                // Each client deletes its own job, so the queue has at most one job for each client.
                let job = key_in(&self.queue, next_number());
                connection.put(job.clone(), new_value()).await?;
                connection.scan(key_in(&self.queue, 0)..key_in(&self.queue, u64::MAX), 1).await?;
                connection.delete(job).await?;
            }
            Call::YcsbGet { update_percent } if fastrand::u8(..100) < update_percent => {
                connection.put(key(dataset.popular_number()), new_value()).await?;
            }
            Call::YcsbGet { .. } => connection.get(key(dataset.popular_number())).await?,
            Call::YcsbScan { insert_percent } if fastrand::u8(..100) < insert_percent => {
                connection.put(key(dataset.keys + next_number()), new_value()).await?;
            }
            Call::YcsbScan { .. } => {
                let first = dataset.popular_number();
                scan(connection, first, fastrand::u64(1..=YCSB_SCAN_KEYS_MAX).min(dataset.keys - first)).await?;
            }
        }
        Ok(())
    }
}

pub fn batch_keys(dataset: Dataset) -> usize {
    keys_per_commit(dataset.value_bytes).min(dataset.keys as usize)
}

/// The keys are sorted, because concurrent batches would deadlock in PostgreSQL otherwise.
fn batch(dataset: Dataset, draw_key: impl Fn() -> Bytes) -> Vec<(Bytes, Bytes)> {
    let mut keys = BTreeSet::new();
    while keys.len() < batch_keys(dataset) {
        keys.insert(draw_key());
    }
    keys.into_iter().map(|key| (key, value(dataset.value_bytes))).collect()
}

/// The range ends after its last wanted key, because etcd's API counts all keys of a range, whatever the limit.
async fn scan(connection: &Connection, first: u64, count: u64) -> Result<()> {
    connection.scan(key(first)..key(first + count), count).await
}

/// Rises through all turns, so that a new key is never one of an earlier turn.
fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}
