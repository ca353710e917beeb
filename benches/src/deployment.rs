//! The running servers of one compared system. Their nodes are numbered from 0.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::cluster;
use cluster_tests::etcd::RealEtcd;
use cluster_tests::process::{Server, memory_bytes, run, server_binary};
use cluster_tests::view::View;
use futures::{StreamExt, TryStreamExt, stream};
use rustix::process::Signal;
use understudy_client::{Client, Options};

use crate::connection::{self, Connection};
use crate::cpu::{self, Threads};
use crate::dataset::{self, Dataset};
use crate::etcd::{SERVERS, leader};
use crate::postgres::{Postgres, Primary};
use crate::scratch::Scratch;

/// The largest quota that etcd recommends. Its other defaults are already its fastest durable settings.
const ETCD_ARGUMENTS: [&str; 2] = ["--quota-backend-bytes", "8589934592"];
/// They are added to those of every group. Commits stay durable on the primary and on one standby.
const POSTGRES_SETTINGS: &str = "
wal_level = replica
max_connections = 400
min_wal_size = 1GB
max_wal_size = 2GB
maintenance_work_mem = 1GB
plan_cache_mode = force_generic_plan
max_parallel_workers_per_gather = 0
random_page_cost = 1.1
jit = off
";
const LOADERS: usize = 4;
const CONNECTING_MAX: usize = 32;
/// The servers are quiet when together they use less than this share of a core.
const QUIET_CORES: f64 = 0.1;
const QUIET_CHECKS_MAX: usize = 40;
/// A late beat raises the timeout for two minutes.
const SHORTEST_TIMEOUT_WAIT_MAX: Duration = Duration::from_secs(130);

/// Dropping it kills the servers and removes their data.
pub enum Deployment {
    Understudy { scratch: Box<Scratch>, has_etcd_port: bool },
    Postgres { servers: Postgres, primary: Primary },
    Etcd { etcd: RealEtcd, _dir: tempfile::TempDir },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Freeze,
    Kill,
}

impl Deployment {
    /// The nodes get etcd ports and the adaptive timeout, which tests turn off, if their binary has them.
    pub async fn understudy(servers: &cluster::Options) -> Result<Self> {
        let binary = servers.binary.clone().map_or_else(server_binary, Ok)?;
        let help = run(Command::new(binary).args(["server", "--help"]))?;
        let has_etcd_port = help.contains("--etcd-listen");
        let servers = if has_etcd_port { servers.clone().etcd()? } else { servers.clone() };
        let servers = if help.contains("--adaptive-timeout") { servers.adaptive_timeout() } else { servers };
        Ok(Self::Understudy { scratch: Box::new(Scratch::start(&servers, "understudy-").await?), has_etcd_port })
    }

    /// A primary and two standbys, each with `buffers_mib` of shared buffers.
    pub fn postgres(binary: &Path, dir: &Path, buffers_mib: u64) -> Result<Self> {
        let settings = format!("{POSTGRES_SETTINGS}shared_buffers = {buffers_mib}MB\n");
        let mut servers = Postgres::new(binary, dir)?.over_tcp(&settings)?;
        let primary = servers.start_group("primary")?;
        Ok(Self::Postgres { servers, primary })
    }

    pub async fn etcd(dir: &Path) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("etcd-").tempdir_in(dir).context("cannot create a directory")?;
        Ok(Self::Etcd { etcd: RealEtcd::start(dir.path(), SERVERS, &ETCD_ARGUMENTS).await?, _dir: dir })
    }

    pub async fn finish(self) -> Result<()> {
        match self {
            Self::Understudy { scratch, .. } => scratch.stop().await,
            Self::Postgres { .. } | Self::Etcd { .. } => Ok(()),
        }
    }

    pub fn version(&self) -> Result<String> {
        let text = match self {
            Self::Understudy { scratch, .. } => {
                run(Command::new(&scratch.cluster.launch(&scratch.primary).binary).arg("--version"))?
            }
            Self::Postgres { servers, primary } => servers.sql(*primary, &["SHOW server_version"])?,
            Self::Etcd { .. } => run(Command::new("etcd").arg("--version"))?,
        };
        let version = text.split_whitespace().find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
        Ok(version.with_context(|| format!("no version in {text:?}"))?.to_owned())
    }

    /// Waits until all nodes agree on the primary, which etcd calls the leader, and returns its number.
    pub async fn primary(&self) -> Result<usize> {
        match self {
            Self::Understudy { scratch, .. } => {
                let primary = scratch.cluster.wait_settled().await?;
                scratch.cluster.names().iter().position(|name| *name == primary).context("an unknown primary")
            }
            Self::Postgres { .. } => Ok(0),
            Self::Etcd { etcd, .. } => leader(etcd).await,
        }
    }

    /// The processes of each node.
    pub fn processes(&self) -> Result<Vec<Vec<u32>>> {
        Ok(match self {
            Self::Understudy { scratch, .. } => {
                scratch.cluster.process_ids().into_values().map(|process| vec![process]).collect()
            }
            Self::Postgres { servers, .. } => cpu::with_children(&servers.process_ids()?)?,
            Self::Etcd { etcd, .. } => etcd.servers.iter().map(|server| vec![server.id()]).collect(),
        })
    }

    /// The peak of a node's resident memory. For PostgreSQL it is the present memory, in which shared pages count once.
    pub fn memory_bytes(&self, node: usize) -> Result<u64> {
        let processes = self.processes()?.swap_remove(node);
        match self {
            Self::Postgres { .. } => Ok(processes.into_iter().filter_map(proportional_bytes).sum()),
            Self::Understudy { .. } | Self::Etcd { .. } => memory_bytes(processes[0], "VmHWM"),
        }
    }

    /// The `host:port` at which each node serves etcd's API; empty if the nodes do not.
    pub fn etcd_addresses(&self) -> Vec<String> {
        match self {
            Self::Understudy { scratch, has_etcd_port: true } => {
                scratch.cluster.names().iter().map(|name| scratch.cluster.etcd_address(name).to_owned()).collect()
            }
            Self::Understudy { .. } | Self::Postgres { .. } => Vec::new(),
            Self::Etcd { etcd, .. } => etcd.addresses.clone(),
        }
    }

    /// Opens connections to the primary, with the system's own API.
    pub async fn connect(&self, count: usize) -> Result<Arc<[Connection]>> {
        let primary = self.primary().await?;
        open(count, async |_| match self {
            Self::Understudy { scratch, .. } => {
                Ok(Connection::Understudy(Client::connect(scratch.cluster.endpoints(), Options::default()).await?))
            }
            Self::Postgres { servers, primary } => Connection::postgres(&servers.config(*primary)).await,
            Self::Etcd { etcd, .. } => Connection::etcd(&etcd.addresses[primary]).await,
        })
        .await
    }

    /// Opens connections for etcd's API, spread evenly over all nodes.
    pub async fn connect_etcd(&self, count: usize) -> Result<Arc<[Connection]>> {
        let addresses = self.etcd_addresses();
        ensure!(!addresses.is_empty(), "this server has no etcd port; name a newer one with --server");
        open(count, async |index| Connection::etcd(&addresses[index % addresses.len()]).await).await
    }

    /// Fills the empty system, and waits for the work that this causes in the background.
    pub async fn load(&self, dataset: Dataset) -> Result<()> {
        let began = Instant::now();
        match self {
            Self::Postgres { servers, primary } => {
                connection::load_postgres(&servers.config(*primary), dataset).await?;
                servers.wait_for_standbys(*primary)?;
            }
            Self::Understudy { .. } | Self::Etcd { .. } => {
                connection::load(&self.connect(LOADERS).await?, dataset).await.context("cannot load the keys")?;
            }
        }
        eprintln!("bench: loaded {} keys in {} s", dataset.keys, began.elapsed().as_secs());
        self.wait_until_quiet((began.elapsed() / 50).clamp(Duration::from_millis(100), Duration::from_secs(3))).await
    }

    /// Waits until the servers have used almost no CPU for `interval`, but for at most 40 intervals.
    pub async fn wait_until_quiet(&self, interval: Duration) -> Result<()> {
        let processes = self.processes()?.concat();
        let mut before = Threads::sample(&processes);
        for _ in 0..QUIET_CHECKS_MAX {
            tokio::time::sleep(interval).await;
            let after = Threads::sample(&processes);
            if after.seconds_since(&before) < QUIET_CORES * interval.as_secs_f64() {
                break;
            }
            before = after;
        }
        Ok(())
    }

    /// Waits until Understudy's timeout for the primary has fallen to its floor, as it does on a quiet network.
    pub async fn wait_for_shortest_timeout(&self) {
        let Self::Understudy { scratch, .. } = self else { return };
        let is_shortest = |view: View| {
            view.primary().is_some_and(|status| status.adaptive_timeout.is_none_or(|it| it.current == it.shortest))
        };
        let began = Instant::now();
        // Asking all the time would delay the beats by which the timeout goes.
        while !is_shortest(scratch.cluster.view().await) {
            if began.elapsed() >= SHORTEST_TIMEOUT_WAIT_MAX {
                return eprintln!(
                    "bench: the adaptive timeout stays above its floor, because this machine is not quiet"
                );
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    /// Begins the fault if `is_active`, and otherwise brings the node back.
    pub fn set_fault(&mut self, node: usize, fault: Fault, is_active: bool) -> Result<()> {
        match self {
            Self::Understudy { scratch, .. } => {
                let name = scratch.cluster.names().swap_remove(node);
                match (fault, is_active) {
                    (Fault::Freeze, true) => scratch.cluster.freeze(&name),
                    (Fault::Freeze, false) => scratch.cluster.thaw(&name),
                    (Fault::Kill, true) => scratch.cluster.kill9(&name),
                    (Fault::Kill, false) => scratch.cluster.start_node(&name),
                }
            }
            Self::Postgres { .. } => bail!("PostgreSQL has no automatic failover"),
            Self::Etcd { etcd, .. } => match (fault, is_active) {
                (Fault::Freeze, true) => etcd.servers[node].signal(Signal::STOP),
                (Fault::Freeze, false) => etcd.servers[node].signal(Signal::CONT),
                (Fault::Kill, true) => etcd.servers[node].kill9(),
                (Fault::Kill, false) => Server::start(&etcd.launches[node]).map(|server| etcd.servers[node] = server),
            },
        }
    }
}

/// Each connection makes one read, so that no measurement includes the time to connect.
async fn open(count: usize, connect: impl AsyncFn(usize) -> Result<Connection>) -> Result<Arc<[Connection]>> {
    let one = async |index| {
        let connection = connect(index).await?;
        connection.get(dataset::key(0)).await.map(|_| connection)
    };
    let connections: Vec<Connection> = stream::iter(0..count).map(one).buffered(CONNECTING_MAX).try_collect().await?;
    Ok(connections.into())
}

/// `None` if the process has ended.
fn proportional_bytes(process: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{process}/smaps_rollup")).ok()?;
    let kib = text.lines().find_map(|line| line.strip_prefix("Pss:"))?.trim().trim_end_matches(" kB");
    Some(kib.parse::<u64>().ok()? << 10)
}
