//! `cargo xtask growth`: how rate, latency, CPU time and memory change with one thing at a time.
//!
//! Every step has a new cluster, so that its peak of memory is its own. In the part `ycsb`, the systems run one after the
//! other, because together they would not fit into the page cache, and their background work would disturb each other.

mod ycsb;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum, value_parser};
use cluster_tests::cluster;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;

use crate::compare::rows::{CLIENTS, System};
use crate::connection;
use crate::dataset::Dataset;
use crate::deployment::Deployment;
use crate::kubernetes;
use crate::meter::{Measurement, Meter};
use crate::report::Report;
use crate::setup::{self, Setup};
use crate::workloads::VALUE_BYTES;

/// The keys of the parts `nodes`, `values` and `connections`. With the largest values they are a gigabyte.
const KEYS: u64 = 1_000;
/// With more, the largest values would not fit into the primary's queue of commits.
const VALUE_CLIENTS: usize = 16;
/// The size of a typical pod of Kubernetes.
const OBJECT_BYTES: usize = 4_000;
const LARGE_LOADERS: usize = 4;
/// Files and connections that a process needs besides those of the measured clients.
const OTHER_FILES: u64 = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Clusters of different sizes
    Nodes,
    /// Values of different sizes
    Values,
    /// Different numbers of connections to one node
    Connections,
    /// YCSB's workloads A, B, C and E beside PostgreSQL; needs about 20 GB of disk
    Ycsb,
    /// One node with little memory and more data than etcd recommends, through the etcd port; needs about 15 GB of disk
    Large,
}

#[derive(Debug, Clone, Parser)]
#[command(
    name = "cargo xtask growth",
    bin_name = "cargo xtask growth",
    about = "Measures how cost grows with nodes, values, connections and keys; takes up to 30 minutes",
    after_help = "Examples:\n  cargo xtask growth\n  cargo xtask growth --only nodes --nodes 3,5 --seconds 3\n  \
                  cargo xtask growth --only large"
)]
pub struct Options {
    /// The parts to measure, separated by commas [default: all but large]
    #[arg(long, value_name = "PART", value_enum, value_delimiter = ',')]
    pub only: Vec<Part>,
    /// Duration of each measurement in seconds
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// The steps of the part `nodes`
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "1,2,3,5,7", value_parser = value_parser!(u32).range(1..=9))]
    pub nodes: Vec<u32>,
    /// The steps of the part `values`, in bytes
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "100,1000,10000,100000,1000000", value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub values: Vec<u32>,
    /// The steps of the part `connections`
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "1,10,100,1000,10000", value_parser = value_parser!(u32).range(1..=20_000))]
    pub connections: Vec<u32>,
    /// Number of keys of the part `ycsb`
    #[arg(long, value_name = "N", default_value_t = 20_000_000, value_parser = value_parser!(u64).range(1..=10_000_000_000))]
    pub keys: u64,
    /// The part `ycsb`: Understudy's `memory` and PostgreSQL's `shared_buffers`, on each node
    #[arg(long, value_name = "MIB", default_value_t = 2_048, value_parser = value_parser!(u64).range(384..=1_000_000))]
    pub memory_mib: u64,
    /// The data of the part `large`, in millions of bytes
    #[arg(long, value_name = "MB", default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=10_000_000))]
    pub large_mb: u64,
    /// The server's `memory` in the part `large`
    #[arg(long, value_name = "MIB", default_value_t = 768, value_parser = value_parser!(u64).range(384..=1_000_000))]
    pub large_memory_mib: u64,
    #[command(flatten)]
    pub setup: Setup,
}

/// The results so far.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Growth {
    pub series: Vec<Series>,
    pub ycsb: Option<Ycsb>,
    pub large: Option<Large>,
}

/// The same load while one quantity rises.
#[derive(Debug, Clone, Serialize)]
pub struct Series {
    pub load: String,
    pub quantity: &'static str,
    pub steps: Vec<(u32, Measurement)>,
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct Ycsb {
    pub keys: u64,
    pub workloads: Vec<(&'static str, System, Measurement)>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Large {
    pub keys: u64,
    pub value_bytes: usize,
    pub ranges: Measurement,
    pub puts: Measurement,
    pub list: Measurement,
    /// The peak, from the start of the server to the end of the list.
    pub memory_bytes: u64,
}

impl Growth {
    fn add(&mut self, load: String, quantity: &'static str, step: u32, measurement: Measurement) {
        eprintln!("bench: {load}; {quantity}: {step}: {:.0} a second", measurement.figures.per_second);
        match self.series.iter_mut().find(|series| series.load == load && series.quantity == quantity) {
            Some(series) => series.steps.push((step, measurement)),
            None => self.series.push(Series { load, quantity, steps: vec![(step, measurement)] }),
        }
    }
}

impl Options {
    fn wants(&self, part: Part) -> bool {
        (self.only.is_empty() && part != Part::Large) || self.only.contains(&part)
    }

    fn meter<'a>(&self, deployment: &'a Deployment, clients: usize) -> Meter<'a> {
        Meter { deployment, window: Duration::from_secs(self.seconds), clients }
    }

    async fn start(&self, dir: &Path, nodes: u32, arguments: &[String]) -> Result<Deployment> {
        let names = (1..=nodes).map(|number| format!("n{number}")).collect();
        let servers = cluster::Options { names, arguments: arguments.to_vec(), ..self.setup.servers(dir) };
        Deployment::understudy(&servers).await
    }

    fn check(&self) -> Result<()> {
        self.setup.check()?;
        for (flag, steps) in
            [("--nodes", &self.nodes), ("--values", &self.values), ("--connections", &self.connections)]
        {
            ensure!(steps.is_sorted_by(|one, next| one < next), "the steps of {flag} do not rise; sort them");
        }
        if self.wants(Part::Ycsb) {
            self.setup.postgres().context("the part ycsb compares with PostgreSQL, unless --only leaves it out")?;
        }
        if self.wants(Part::Connections) {
            allow_open_files(u64::from(self.connections.last().copied().unwrap_or_default()) + OTHER_FILES)?;
        }
        Ok(())
    }
}

/// Raises the limit of this process, which the servers inherit.
fn allow_open_files(needed: u64) -> Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let most = maximum.unwrap_or(u64::MAX);
    ensure!(needed <= most, "{needed} open files are needed, and `ulimit -Hn` allows {most}; lower --connections");
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).context("cannot raise the limit of open files")
}

/// Runs the measurements and prints the report.
pub async fn main(options: &Options) -> Result<()> {
    options.check()?;
    let measure = async |report: &mut Report| measure(options, report.growth.insert(Growth::default())).await;
    setup::report(options.setup.json, options.seconds, measure).await
}

async fn measure(options: &Options, result: &mut Growth) -> Result<()> {
    let folder = setup::folder(options.setup.dir.as_deref())?;
    let dir = folder.path();
    let small = Dataset { keys: KEYS, value_bytes: VALUE_BYTES };
    for nodes in options.nodes.iter().filter(|_| options.wants(Part::Nodes)) {
        let deployment = options.start(dir, *nodes, &[]).await?;
        commits_and_reads(options, deployment, small, CLIENTS, ("nodes", *nodes), result).await?;
    }
    for bytes in options.values.iter().filter(|_| options.wants(Part::Values)) {
        let (deployment, dataset) =
            (options.start(dir, 3, &[]).await?, Dataset { value_bytes: *bytes as usize, ..small });
        commits_and_reads(options, deployment, dataset, VALUE_CLIENTS, ("bytes of a value", *bytes), result).await?;
    }
    for count in options.connections.iter().filter(|_| options.wants(Part::Connections)) {
        connections(options, dir, *count, small, result).await?;
    }
    if options.wants(Part::Ycsb) {
        ycsb(options, dir, result.ycsb.insert(Ycsb { keys: options.keys, ..Ycsb::default() })).await?;
    }
    if options.wants(Part::Large) {
        result.large = Some(large(options, dir).await?);
    }
    Ok(())
}

async fn commits_and_reads(
    options: &Options,
    deployment: Deployment,
    dataset: Dataset,
    clients: usize,
    (quantity, step): (&'static str, u32),
    result: &mut Growth,
) -> Result<()> {
    deployment.load(dataset).await?;
    let (meter, connections) = (options.meter(&deployment, clients), deployment.connect(clients).await?);
    let reads = meter.gets(&connections, dataset).await?;
    result.add(format!("Linearizable reads of {clients} clients"), quantity, step, reads);
    result.add(format!("Commits of {clients} clients"), quantity, step, meter.puts(&connections, dataset).await?);
    drop(connections);
    deployment.finish().await
}

/// The cluster has one node, because a client connects to every node, and standbys add nothing to the cost of a connection.
async fn connections(options: &Options, dir: &Path, count: u32, dataset: Dataset, result: &mut Growth) -> Result<()> {
    let deployment = options.start(dir, 1, &[format!("--max-connections={}", count + 100)]).await?;
    deployment.load(dataset).await?;
    let connections = deployment.connect(count as usize).await?;
    let loads =
        [(format!("{CLIENTS} in flight"), CLIENTS), ("one in flight on each connection".to_owned(), count as usize)];
    for (load, clients) in loads {
        let commits = options.meter(&deployment, clients).puts(&connections, dataset).await?;
        result.add(format!("Commits on one node, {load}"), "connections", count, commits);
    }
    drop(connections);
    deployment.finish().await
}

async fn ycsb(options: &Options, dir: &Path, result: &mut Ycsb) -> Result<()> {
    let dataset = Dataset { keys: options.keys, value_bytes: VALUE_BYTES };
    for system in [System::Understudy, System::Postgres] {
        eprintln!("bench: loading {} keys into {system}", dataset.keys);
        let deployment = if system == System::Postgres {
            Deployment::postgres(options.setup.postgres()?, dir, options.memory_mib)?
        } else {
            options.start(dir, 3, &[format!("--memory={}MiB", options.memory_mib)]).await?
        };
        deployment.load(dataset).await?;
        let (meter, connections) = (options.meter(&deployment, CLIENTS), deployment.connect(CLIENTS).await?);
        // This fills the caches.
        ycsb::WORKLOADS[0].measure(meter, &connections, dataset).await?;
        for workload in ycsb::WORKLOADS {
            let measurement = workload.measure(meter, &connections, dataset).await?;
            eprintln!("bench: {system}: {}: {:.0} a second", workload.name, measurement.figures.per_second);
            result.workloads.push((workload.name, system, measurement));
        }
        drop(connections);
        deployment.finish().await?;
    }
    Ok(())
}

async fn large(options: &Options, dir: &Path) -> Result<Large> {
    let dataset = Dataset { keys: options.large_mb * 1_000_000 / OBJECT_BYTES as u64, value_bytes: OBJECT_BYTES };
    eprintln!("bench: loading {} MB into one node", options.large_mb);
    let deployment = options.start(dir, 1, &[format!("--memory={}MiB", options.large_memory_mib)]).await?;
    connection::load(&deployment.connect_etcd(LARGE_LOADERS).await?, dataset).await.context("cannot load the keys")?;
    let (meter, connections) = (options.meter(&deployment, CLIENTS), deployment.connect_etcd(CLIENTS).await?);
    let (ranges, puts) = (meter.gets(&connections, dataset).await?, meter.puts(&connections, dataset).await?);
    eprintln!("bench: listing {} keys", dataset.keys);
    let list = kubernetes::list(&deployment, dataset).await?;
    let memory_bytes = deployment.memory_bytes(0)?;
    drop(connections);
    deployment.finish().await?;
    Ok(Large { keys: dataset.keys, value_bytes: OBJECT_BYTES, ranges, puts, list, memory_bytes })
}
