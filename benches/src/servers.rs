//! The three running nodes of a system, which are numbered from 0.

mod etcd;
mod postgres;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use cluster_tests::cluster::{self, Cluster, WAIT_MAX};
use cluster_tests::etcd::RealEtcd;
use cluster_tests::process::{Launch, Server, server_binary};
use cluster_tests::view::View;
use cluster_tests::{ports, wait};
use futures::{StreamExt, TryStreamExt, stream};
use rustix::process::Signal;
use tempfile::TempDir;
use understudy_client::Security;
use understudy_net::Dialer;
use understudy_types::data_dir::STORE;
use understudy_workload::{keys_per_commit, value};

use self::postgres::Postgres;
use crate::cold_disk::ColdDisk;
use crate::connection::{Connection, Target};
use crate::dataset::Dataset;
use crate::options::Options;
use crate::systems::{Api, ServerKind};
use crate::usage::{self, CpuMeter};

pub const NODES: usize = 3;
/// A fourth node of Understudy, which joins the cluster when it is started.
pub const SPARE: &str = "spare";

const FILL_COMMITS_IN_FLIGHT: usize = 4;
/// A write stall must not end a long load.
const FILL_COMMIT_DEADLINE: Duration = Duration::from_secs(180);
const FILL_QUIET_WAIT_MAX: Duration = Duration::from_secs(30);
/// The servers are quiet when together they use less than `QUIET_CPU` in this time.
const QUIET_INTERVAL: Duration = Duration::from_millis(100);
const QUIET_CPU: Duration = Duration::from_millis(20);

/// Dropping it kills the servers and removes their data.
pub struct Servers {
    pub dataset: Dataset,
    kind: ServerKind,
    nodes: Nodes,
    dialer: Dialer,
    security: Security,
    fill: Fill,
    disk: Option<ColdDisk>,
    dir: TempDir,
}

enum Fill {
    Empty,
    Loaded,
    /// The work that the load has caused in the background has ended.
    Settled,
}

enum Nodes {
    Understudy(Box<Cluster>),
    Etcd(RealEtcd),
    Postgres(Postgres),
    Floor { address: String, servers: Vec<Server> },
}

#[derive(Debug, Clone, Copy)]
pub struct Primary {
    pub node: usize,
    /// Rises with every failover: Understudy's timeline, or etcd's term.
    pub term: u64,
}

#[derive(Debug, Clone, Copy)]
pub enum Action {
    Freeze,
    Thaw,
    Kill,
    Start,
    /// The next node becomes the primary.
    Switchover,
}

pub fn binary(kind: ServerKind, options: &Options) -> Result<PathBuf> {
    let named = |file: &Option<PathBuf>, flag: &str| {
        let file = file.as_ref().with_context(|| format!("name a binary with {flag}, or choose other --systems"))?;
        file.canonicalize().with_context(|| format!("cannot find {flag} {}", file.display()))
    };
    match kind {
        ServerKind::Understudy | ServerKind::UnderstudyWithTls => {
            named(&Some(options.server.clone().map_or_else(server_binary, Ok)?), "--server")
        }
        ServerKind::Baseline => named(&options.baseline, "--baseline"),
        ServerKind::Postgres => named(&options.postgres, "--postgres"),
        ServerKind::Etcd => named(&options.etcd, "--etcd"),
        ServerKind::Floor => Ok(std::env::current_exe()?),
    }
}

impl Servers {
    /// Starts an empty cluster.
    pub async fn start(kind: ServerKind, dataset: Dataset, options: &Options) -> Result<Self> {
        let binary = binary(kind, options)?;
        let dir = TempDir::with_prefix_in("understudy-bench-", &options.dir).context("cannot write to --dir")?;
        let disk = dataset.has_cold_disk.then(|| ColdDisk::build(dir.path())).transpose()?;
        let variables = disk.as_ref().map(ColdDisk::variables).unwrap_or_default();
        let mut dialer = Dialer::default();
        let mut security = Security::new();

        let nodes = match kind {
            ServerKind::Understudy | ServerKind::Baseline => {
                let settings = understudy_settings(binary, dir.path(), dataset, options)?;
                Nodes::Understudy(Box::new(start_understudy(&settings, &variables).await?))
            }
            ServerKind::UnderstudyWithTls => {
                let settings = understudy_settings(binary, dir.path(), dataset, options)?;
                let (cluster, certificates) = Cluster::start_with_tls(&settings).await?;
                dialer = certificates.dialer(None)?;
                security = security.ca(certificates.ca_file());
                Nodes::Understudy(Box::new(cluster))
            }
            ServerKind::Etcd => Nodes::Etcd(RealEtcd::start_binary(&binary, dir.path(), NODES, &etcd::FLAGS).await?),
            ServerKind::Postgres => {
                Nodes::Postgres(Postgres::start(&binary, dir.path(), dataset.memory_mib, variables)?)
            }
            ServerKind::Floor => start_floor(&binary, dir.path()).await?,
        };
        Ok(Self { dataset, kind, nodes, dialer, security, fill: Fill::Empty, disk, dir })
    }

    pub async fn stop(self) -> Result<()> {
        if let Nodes::Understudy(mut cluster) = self.nodes {
            // A clean shutdown would flush data that is about to be removed.
            cluster.kill9_all()?;
            cluster.finish().await?;
        }
        Ok(())
    }

    pub fn understudy(&mut self) -> Result<&mut Cluster> {
        let Nodes::Understudy(cluster) = &mut self.nodes else { bail!("only Understudy takes part in this row") };
        Ok(cluster)
    }

    pub fn postgres(&self) -> Result<&Postgres> {
        let Nodes::Postgres(postgres) = &self.nodes else { bail!("this system is not PostgreSQL") };
        Ok(postgres)
    }

    pub fn set_cold(&self, is_cold: bool) -> Result<()> {
        self.disk.as_ref().map_or(Ok(()), |disk| disk.set_cold(is_cold))
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The directory with the data of a node, without its log. For PostgreSQL, it is always that of the primary.
    pub fn data_files(&self, node: usize) -> Result<PathBuf> {
        Ok(match &self.nodes {
            Nodes::Understudy(cluster) => cluster.data_dir(&cluster.names()[node]).join(STORE),
            Nodes::Etcd(_) => self.dir().join(format!("e{node}/member/snap")),
            Nodes::Postgres(_) => self.dir().join("primary/base"),
            Nodes::Floor { .. } => bail!("the floor stores no keys"),
        })
    }

    pub fn target(&self, api: Api) -> Target {
        let addresses = match &self.nodes {
            Nodes::Understudy(cluster) => {
                let address = if api == Api::Etcd { Cluster::etcd_address } else { Cluster::address };
                cluster.expected().iter().map(|name| address(cluster, name).to_owned()).collect()
            }
            Nodes::Etcd(etcd) => etcd.addresses.clone(),
            Nodes::Postgres(postgres) => vec![postgres.connection_string()],
            Nodes::Floor { address, .. } => vec![address.clone()],
        };
        Target { api, dialer: self.dialer.clone(), security: self.security.clone(), addresses }
    }

    /// The processes of each node.
    pub fn processes(&self) -> Result<Vec<Vec<u32>>> {
        Ok(match &self.nodes {
            Nodes::Understudy(cluster) => cluster.process_ids().into_values().take(NODES).map(|id| vec![id]).collect(),
            Nodes::Etcd(RealEtcd { servers, .. }) | Nodes::Floor { servers, .. } => {
                servers.iter().map(|server| vec![server.id()]).collect()
            }
            Nodes::Postgres(postgres) => postgres.process_ids()?.into_iter().map(usage::with_children).collect(),
        })
    }

    /// Does not wait for standbys that lag, which would give them a rest in the middle of a load.
    pub async fn primary(&self) -> Result<Primary> {
        match &self.nodes {
            Nodes::Understudy(cluster) => {
                let find = |view: &View| {
                    let node = cluster.names().binary_search(&view.writable_primary()?).ok()?;
                    Some(Primary { node, term: view.primary()?.timeline.into() })
                };
                cluster.wait_for("a primary", WAIT_MAX, find).await
            }
            Nodes::Etcd(etcd) => etcd::leader_and_term(etcd).await.map(|(node, term)| Primary { node, term }),
            Nodes::Postgres(_) | Nodes::Floor { .. } => Ok(Primary { node: 0, term: 0 }),
        }
    }

    /// Waits until all nodes follow the same primary.
    pub async fn wait_until_complete(&self) -> Result<()> {
        if let Nodes::Understudy(cluster) = &self.nodes {
            cluster.wait_settled().await?;
        }
        self.primary().await?;
        Ok(())
    }

    pub async fn wait_until_quiet(&self, wait_max: Duration) -> Result<()> {
        let began = Instant::now();
        let mut meter = CpuMeter::start(self.processes()?.concat());
        loop {
            tokio::time::sleep(QUIET_INTERVAL).await;
            if meter.lap() < QUIET_CPU || began.elapsed() >= wait_max {
                return Ok(());
            }
        }
    }

    pub async fn load(&mut self) -> Result<()> {
        for _ in 0..=self.dataset.overwrites {
            self.write_all_keys().await.context("cannot load the keys")?;
        }
        self.fill = Fill::Loaded;
        Ok(())
    }

    /// Loads the dataset, and waits for the work that this causes in the background. Does neither twice.
    pub async fn fill(&mut self) -> Result<()> {
        match self.fill {
            Fill::Empty => self.load().await?,
            Fill::Loaded => {}
            Fill::Settled => return Ok(()),
        }

        if let Nodes::Postgres(postgres) = &self.nodes {
            postgres.sql("VACUUM ANALYZE kv")?;
        }
        self.wait_until_complete().await?;
        self.fill = Fill::Settled;
        self.wait_until_quiet(FILL_QUIET_WAIT_MAX).await
    }

    pub async fn write_all_keys(&self) -> Result<()> {
        self.write_keys(self.dataset.keys, |index| self.dataset.loaded_key(index)).await
    }

    pub async fn write_keys(&self, keys: u64, key: impl Fn(u64) -> Bytes) -> Result<()> {
        let primary = self.primary().await?.node;
        let connection = match self.kind {
            ServerKind::Understudy | ServerKind::UnderstudyWithTls | ServerKind::Baseline => {
                let patient = understudy_client::Options { deadline: FILL_COMMIT_DEADLINE, ..Default::default() };
                Connection::RustClient(self.target(Api::RustClient).rust_client_with(patient).await?)
            }
            ServerKind::Etcd => self.target(Api::Etcd).connect(primary).await?,
            ServerKind::Postgres => self.target(Api::Postgres).connect(primary).await?,
            ServerKind::Floor => self.target(Api::Floor).connect(primary).await?,
        };

        let value_bytes = self.dataset.value_bytes;
        let step = keys_per_commit(value_bytes);
        let commits = (0..keys).step_by(step).map(|first| {
            connection.put_all((first..keys).take(step).map(|number| (key(number), value(value_bytes))).collect())
        });
        stream::iter(commits).buffer_unordered(FILL_COMMITS_IN_FLIGHT).try_collect().await
    }

    pub async fn act(&mut self, node: usize, action: Action) -> Result<()> {
        let next = (node + 1) % NODES;
        match &mut self.nodes {
            Nodes::Understudy(cluster) => {
                let names = cluster.names();
                match action {
                    Action::Freeze => cluster.freeze(&names[node])?,
                    Action::Thaw => cluster.thaw(&names[node])?,
                    Action::Kill => cluster.kill9(&names[node])?,
                    Action::Start => cluster.start_node(&names[node])?,
                    Action::Switchover => {
                        cluster.client(&names[node], WAIT_MAX).switchover(&names[next]).await?;
                    }
                }
            }
            Nodes::Etcd(etcd) => match action {
                Action::Freeze => etcd.servers[node].signal(Signal::STOP)?,
                Action::Thaw => etcd.servers[node].signal(Signal::CONT)?,
                Action::Kill => etcd.servers[node].kill9()?,
                Action::Start => etcd.servers[node] = Server::start(&etcd.launches[node])?,
                Action::Switchover => etcd::move_leader(etcd, node, next).await?,
            },
            Nodes::Postgres(_) | Nodes::Floor { .. } => bail!("this system has no failover"),
        }
        Ok(())
    }
}

/// Restores the size of WAL segments and the adaptive timeout, in which test clusters differ from the defaults.
fn understudy_settings(binary: PathBuf, dir: &Path, dataset: Dataset, options: &Options) -> Result<cluster::Options> {
    let mut settings = cluster::Options {
        binary: Some(binary),
        dir: Some(dir.to_owned()),
        segment_size: None,
        joining: vec![SPARE.to_owned()],
        arguments: options.setting_flags.clone(),
        ..cluster::Options::default()
    };
    settings.names.push(SPARE.to_owned());
    settings.arguments.extend(dataset.memory_mib.map(|mib| format!("--memory={mib}MiB")));
    settings.arguments.extend(dataset.has_read_leases.then(|| "--linearizable-reads=lease".to_owned()));
    settings.adaptive_timeout().etcd()
}

async fn start_understudy(settings: &cluster::Options, variables: &[(&str, PathBuf)]) -> Result<Cluster> {
    if variables.is_empty() {
        return Cluster::start(settings).await;
    }

    let mut cluster = Cluster::prepare(settings)?;
    for name in &settings.names[..NODES] {
        let launch = cluster.launch_mut(name);
        let server = std::mem::replace(&mut launch.binary, "env".into()).display().to_string();
        let assignments = variables.iter().map(|(name, value)| format!("{name}={}", value.display()));
        launch.arguments.splice(0..0, assignments.chain([server]));
    }
    cluster.start_all()?;
    cluster.wait_settled().await?;
    Ok(cluster)
}

async fn start_floor(binary: &Path, dir: &Path) -> Result<Nodes> {
    let address = format!("127.0.0.1:{}", ports::free(1)?[0]);
    let mut servers = Vec::new();
    for node in 0..NODES {
        let file = dir.join(node.to_string());
        let mut arguments = vec!["floor".to_owned(), address.clone(), file.display().to_string()];
        if node > 0 {
            wait::until("the floor to listen", async || Ok(tokio::net::TcpStream::connect(&address).await.ok()))
                .await?;
            arguments.push("--standby".to_owned());
        }
        servers.push(Server::start(&Launch { binary: binary.to_owned(), arguments, log: file.with_extension("log") })?);
    }
    Ok(Nodes::Floor { address, servers })
}
