//! The measured workloads: puts at every durability level, batches, and reads at different consistency levels.
//!
//! A client is a task with one call in flight. Up to [`CONNECTIONS_MAX`] clients have their own connection; further
//! clients share these connections.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use cluster_tests::cluster::Cluster;
use serde::Serialize;
use understudy_client::{Client, Commit, Options, ReadOptions, ReadPreference, Security};
use understudy_types::{DurabilityLevel, SessionToken};

use crate::figures::Figures;
use crate::load::closed_loop;

/// The maximum number of connections of all clients to a node.
pub const CONNECTIONS_MAX: usize = 16;
pub const VALUE_BYTES: usize = 100;
pub const BATCH_COMMITS: usize = 100;
const KEYS: u64 = 10_000;
/// The size of the batches that write the keys before they are read.
const KEYS_PER_BATCH: u64 = 500;
/// Spreads consecutive reads over the keys. It is a prime that is not close to a power of two.
const STRIDE: u64 = 7_919;

/// The result of one workload, which is a row in a table.
#[derive(Debug, Clone, Serialize)]
pub struct Case {
    /// The durability level or the kind of read.
    pub name: String,
    /// The number of clients, each with one call in flight.
    pub clients: usize,
    /// The results per call. A call may be a batch of commits.
    #[serde(flatten)]
    pub figures: Figures,
    /// The timelines before and after the measurement. If they differ, there was a failover, and the result is not
    /// valid.
    pub timelines: (u32, u32),
}

impl Case {
    /// Whether there was a failover during the measurement.
    pub fn had_failover(&self) -> bool {
        self.timelines.0 != self.timelines.1
    }
}

/// Prints the start of a measurement to standard error.
fn announce(what: &str, clients: usize) {
    eprintln!("bench: {what}, {clients} clients");
}

/// The connections of all clients.
#[derive(Clone)]
pub struct Clients {
    handles: Vec<Client>,
}

impl Clients {
    pub async fn connect(cluster: &Cluster, clients: usize) -> Result<Clients> {
        Self::connect_with(cluster, clients, &Security::new()).await
    }

    pub async fn connect_with(cluster: &Cluster, clients: usize, security: &Security) -> Result<Clients> {
        let mut handles = Vec::new();
        for _ in 0..clients.clamp(1, CONNECTIONS_MAX) {
            handles.push(
                Client::connect_with(cluster.endpoints(), Options::default(), security.clone())
                    .await
                    .context("cannot connect to the cluster")?,
            );
        }
        Ok(Clients { handles })
    }

    pub fn of(&self, client: usize) -> &Client {
        &self.handles[client % self.handles.len()]
    }
}

/// Measures puts. The clients use different keys.
pub async fn puts(clients: &Clients, level: DurabilityLevel, count: usize, window: Duration) -> Result<Figures> {
    announce(&format!("puts at level {level}"), count);
    let (clients, value) = (clients.clone(), Bytes::from(vec![b'v'; VALUE_BYTES]));
    closed_loop(count, window, move |client, number| {
        let (handle, value) = (clients.of(client).clone(), value.clone());
        async move {
            let key = format!("put/{client:03}/{:08}", number % KEYS);
            handle.commit(Commit::new().put(key, value).level(level)).await?;
            Ok(())
        }
    })
    .await
}

/// Measures batches of independent puts at level `on`.
pub async fn batches(clients: &Clients, count: usize, window: Duration) -> Result<Figures> {
    announce(&format!("batches of {BATCH_COMMITS}"), count);
    let (clients, value) = (clients.clone(), Bytes::from(vec![b'v'; VALUE_BYTES]));
    closed_loop(count, window, move |client, number| {
        let (handle, value) = (clients.of(client).clone(), value.clone());
        async move {
            let commit = |index: usize| {
                let key = format!("batch/{client:03}/{:04}/{index:03}", number % 1_000);
                Commit::new().put(key, value.clone()).level(DurabilityLevel::On)
            };
            let results = handle.commit_batch((0..BATCH_COMMITS).map(commit).collect()).await?;
            results.into_iter().try_for_each(|result| result.map(drop))?;
            Ok(())
        }
    })
    .await
}

#[derive(Debug, Clone, Copy)]
pub enum ReadKind {
    /// From the primary, confirmed by a majority.
    Linearizable,
    /// From the primary, which holds a lease. The cluster must be configured for leases.
    Leased,
    /// From standbys, which must have applied the commit of this token.
    Session(SessionToken),
    /// From standbys, at whatever position they have applied.
    Eventual,
}

impl ReadKind {
    /// The name in the table.
    pub fn name(self) -> &'static str {
        match self {
            ReadKind::Linearizable => "linearizable by quorum, primary",
            ReadKind::Leased => "linearizable by lease, primary",
            ReadKind::Session(_) => "session, standbys",
            ReadKind::Eventual => "eventual, standbys",
        }
    }

    fn options(self) -> ReadOptions {
        match self {
            ReadKind::Linearizable | ReadKind::Leased => ReadOptions::linearizable(),
            ReadKind::Session(token) => ReadOptions::session(Some(token)).preference(ReadPreference::PreferStandby),
            ReadKind::Eventual => ReadOptions::eventual().preference(ReadPreference::PreferStandby),
        }
    }
}

fn read_key(number: u64) -> String {
    format!("read/{:06}", number % KEYS)
}

/// Writes the keys for [`reads`] and returns the token of the last commit.
pub async fn write_keys(clients: &Clients) -> Result<SessionToken> {
    let value = Bytes::from(vec![b'r'; VALUE_BYTES]);
    let mut token = None;
    for begin in (0..KEYS).step_by(KEYS_PER_BATCH as usize) {
        let keys = begin..begin + KEYS_PER_BATCH;
        let commits = keys.map(|number| Commit::new().put(read_key(number), value.clone())).collect();
        for result in clients.of(0).commit_batch(commits).await? {
            token = result?.token.or(token);
        }
    }
    token.context("the cluster returned no session token")
}

/// Measures reads of existing keys.
pub async fn reads(clients: &Clients, kind: ReadKind, count: usize, window: Duration) -> Result<Figures> {
    announce(&format!("reads, {}", kind.name()), count);
    let clients = clients.clone();
    closed_loop(count, window, move |client, number| {
        let handle = clients.of(client).clone();
        async move {
            let key = read_key((number + client as u64).wrapping_mul(STRIDE));
            let read = handle.read(key, kind.options()).await?;
            read.found.context("a written key is missing")?;
            Ok(())
        }
    })
    .await
}
