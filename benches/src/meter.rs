//! Measures a load on one of the compared systems: its rate and latency, and what each call costs in CPU time.
//!
//! The CPU time includes the warm-up and what the servers still do after the last call, such as applying on a standby. That
//! work therefore counts for the system that caused it, and does not disturb the next measurement.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;

use crate::connection::Connection;
use crate::cpu::Threads;
use crate::dataset::Dataset;
use crate::deployment::Deployment;
use crate::figures::Figures;
use crate::load::closed_loop;

const QUIET: Duration = Duration::from_millis(50);

/// Numbers the calls of all measurements, so that none repeats the keys of an earlier one.
static CALLS: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Serialize)]
pub struct Measurement {
    #[serde(flatten)]
    pub figures: Figures,
    /// `None` if only one duration was measured.
    pub cost: Option<Cost>,
    /// An unplanned change of the primary makes the result invalid.
    pub had_failover: bool,
}

/// CPU microseconds for each call, and memory.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Cost {
    pub primary_us: f64,
    /// One for each standby.
    pub standbys_us: Vec<f64>,
    pub generator_us: f64,
    /// The parts of `primary_us` by the name of the threads, in descending order.
    pub primary_threads_us: Vec<(String, f64)>,
    /// See [`Deployment::memory_bytes`].
    pub primary_memory_bytes: u64,
}

impl Measurement {
    /// Something that happened once, such as a pause. Its duration is the median of the figures.
    pub fn once(took: Duration) -> Self {
        Self { figures: Figures::new(vec![took], took, 0), cost: None, had_failover: false }
    }
}

impl Cost {
    pub fn servers_us(&self) -> f64 {
        self.primary_us + self.standbys_us.iter().sum::<f64>()
    }
}

/// A load for a fixed time.
#[derive(Clone, Copy)]
pub struct Meter<'a> {
    pub deployment: &'a Deployment,
    pub window: Duration,
    /// Each client has one call in flight.
    pub clients: usize,
}

/// The connection for one call.
pub struct Lane {
    connections: Arc<[Connection]>,
    index: usize,
}

impl Lane {
    pub fn connection(&self) -> &Connection {
        &self.connections[self.index]
    }
}

impl Meter<'_> {
    /// Overwrites random keys.
    pub async fn puts(self, connections: &Arc<[Connection]>, dataset: Dataset) -> Result<Measurement> {
        self.on(connections, move |lane, call| async move {
            lane.connection().put(dataset.random_key(call), dataset.value(call)).await
        })
        .await
    }

    /// Reads random keys.
    pub async fn gets(self, connections: &Arc<[Connection]>, dataset: Dataset) -> Result<Measurement> {
        let get = move |lane: Lane, call| async move { lane.connection().get_existing(dataset.random_key(call)).await };
        self.on(connections, get).await
    }

    /// Each client has its own connection if there are as many of them. Otherwise the calls use the connections in turn.
    pub async fn on<F: Future<Output = Result<()>> + Send + 'static>(
        self,
        connections: &Arc<[Connection]>,
        call: impl Fn(Lane, u64) -> F + Clone + Send + 'static,
    ) -> Result<Measurement> {
        let (shared, clients) = (Arc::clone(connections), self.clients);
        self.run(move |client, number| {
            let index = if shared.len() == clients { client } else { (number % shared.len() as u64) as usize };
            call(Lane { connections: Arc::clone(&shared), index }, number)
        })
        .await
    }

    /// Repeats `call(client, number)`. No number occurs twice. The caller keeps the connections open until this returns,
    /// because the CPU time of a process of PostgreSQL ends with its connection.
    pub async fn run<F: Future<Output = Result<()>> + Send + 'static>(
        self,
        call: impl Fn(usize, u64) -> F + Clone + Send + 'static,
    ) -> Result<Measurement> {
        let Self { deployment, window, clients } = self;
        let primary = deployment.primary().await?;
        let (nodes, generator) = (deployment.processes()?, [std::process::id()]);
        let sample_nodes = || nodes.iter().map(|processes| Threads::sample(processes)).collect::<Vec<_>>();

        let (nodes_before, generator_before) = (sample_nodes(), Threads::sample(&generator));
        let first = CALLS.load(Ordering::Relaxed);
        let numbered = move |client, _| call(client, CALLS.fetch_add(1, Ordering::Relaxed));
        let figures = closed_loop(clients, window, numbered).await?;
        let generator_seconds = Threads::sample(&generator).seconds_since(&generator_before);
        deployment.wait_until_quiet(QUIET).await?;
        let nodes_after = sample_nodes();

        let calls = CALLS.load(Ordering::Relaxed) - first;
        let us = |seconds: f64| seconds * 1e6 / calls as f64;
        let node_us = |node: usize| us(nodes_after[node].seconds_since(&nodes_before[node]));
        let threads = nodes_after[primary].by_name_since(&nodes_before[primary]);
        let cost = Cost {
            primary_us: node_us(primary),
            standbys_us: (0..nodes.len()).filter(|node| *node != primary).map(node_us).collect(),
            generator_us: us(generator_seconds),
            primary_threads_us: threads.into_iter().map(|(name, seconds)| (name, us(seconds))).collect(),
            primary_memory_bytes: deployment.memory_bytes(primary)?,
        };
        Ok(Measurement { figures, cost: Some(cost), had_failover: deployment.primary().await? != primary })
    }
}
