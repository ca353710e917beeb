//! All hosts of a simulation, and the passing of time.

mod remote;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::cluster::{Cluster, ExternalNode, Options};
use cluster_tests::soak::surroundings::Surroundings;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use understudy_member::machine::Machine;
use understudy_member::node::{ExitReason, NodeHandles};
use understudy_net::Dialer;
use understudy_server::config::{Sources, load};
use understudy_server::server::{Server, ServerError};
use understudy_testkit::random::Random;

use self::remote::{Flags, Remote, Wishes, flags};
use crate::clock::{self, NodeClock};
use crate::copies::Copies;
use crate::disk::Disk;
use crate::host::Host;
use crate::invariants::{Invariants, Sample};
use crate::network::{HostNetwork, Network};
use crate::settle::Settle;

const CLIENT_PORT: u16 = 7400;
const ETCD_PORT: u16 = 2379;
const PEER_PORT: u16 = 7500;
/// How long a sync takes, unless the surroundings make it longer. Each start of a node finds another speed.
const SYNC_TIMES_MS: [u64; 4] = [0, 0, 4, 20];
/// Every node finds another time of day after each such interval.
const CLOCK_JUMP_INTERVAL_MS: u128 = 5_000;
const CLOCK_ERRORS_SECONDS: [i64; 8] = [0, 0, 0, 0, 1, -1, 3_600, -3_600];
const SEGMENT_BYTES: u64 = 1 << 20;
/// The name of the host on which all clients run.
const CLIENTS: &str = "clients";

fn address(number: usize) -> IpAddr {
    let [.., high, low] = number.to_be_bytes();
    Ipv4Addr::new(10, 0, high, low).into()
}

type Served = JoinHandle<Result<ExitReason, ServerError>>;

struct Node {
    flags: Flags,
    address: IpAddr,
    disk: Arc<Disk>,
    clock: Arc<NodeClock>,
    /// Set when the server has started.
    handles: Arc<OnceLock<Weak<NodeHandles>>>,
    /// `None` while it does not run.
    running: Option<(Host, Served)>,
    frozen_at: Option<Duration>,
    /// Stands for SIGTERM.
    signal: CancellationToken,
}

impl Node {
    fn new(flags: Flags, address: IpAddr) -> Self {
        let clock = Arc::new(NodeClock { base: Instant::now(), error_seconds: 0.into() });
        Self {
            flags,
            address,
            disk: Arc::default(),
            clock,
            handles: Arc::default(),
            running: None,
            frozen_at: None,
            signal: CancellationToken::new(),
        }
    }

    /// Whether the entry `name` is a second server on the host of a member.
    fn is_clone(&self, name: &str) -> bool {
        self.flags["name"] != name
    }
}

pub struct World {
    network: Arc<Network>,
    wishes: Arc<Mutex<Wishes>>,
    nodes: BTreeMap<String, Node>,
    clients: Host,
    now: Duration,
    /// Time passes in such steps. No message arrives earlier than in the next one.
    step: Duration,
    settle: Settle,
    surroundings: Surroundings,
    invariants: Invariants,
    copies: Copies,
    random: Random,
}

impl World {
    /// The nodes of `options`. Their data is in `dir`.
    pub fn new(
        seed: u64,
        step: Duration,
        dir: &Path,
        options: &Options,
        surroundings: Surroundings,
        settle: Settle,
    ) -> Result<Self> {
        let names = &options.names;
        let members = || names.iter().zip(1..).map(|(name, number)| (name.clone(), address(number)));
        let hosts = members().map(|(name, address)| (address, name)).chain([(address(0), CLIENTS.to_owned())]);
        let network = Network::new(seed, hosts.collect(), surroundings.clone());
        let initial = || members().filter(|(name, _)| !options.joining.contains(name));
        let create = initial().map(|(name, address)| format!("{name}={address}:{PEER_PORT}")).collect::<Vec<_>>();
        let join = initial().map(|(_, address)| format!("{address}:{PEER_PORT}")).collect::<Vec<_>>();
        let (create, join) = (("initial_cluster", create.join(",")), ("join", join.join(",")));
        let node = |(name, address): (String, IpAddr)| {
            let mut flags = self::flags(&options.arguments);
            flags.extend(self::flags(options.node_arguments.get(&name).map_or(&[], Vec::as_slice)));
            // Scenes expect a fixed timeout, as the tests with real processes do.
            flags.entry("adaptive_timeout".to_owned()).or_insert_with(|| "off".to_owned());
            let (cluster, value) = if options.joining.contains(&name) { &join } else { &create };
            flags.extend([
                ((*cluster).to_owned(), value.clone()),
                ("wal_segment_size".to_owned(), options.segment_size.unwrap_or(SEGMENT_BYTES).to_string()),
                // All nodes share the memory of the machine.
                ("disk_reserve".to_owned(), "4MiB".to_owned()),
                ("memory".to_owned(), "1GiB".to_owned()),
                ("allow_open".to_owned(), "true".to_owned()),
                ("name".to_owned(), name.clone()),
                ("data_dir".to_owned(), dir.join(&name).display().to_string()),
                ("listen".to_owned(), format!("{address}:{CLIENT_PORT}")),
                ("etcd_listen".to_owned(), format!("{address}:{ETCD_PORT}")),
                ("peer_listen".to_owned(), format!("{address}:{PEER_PORT}")),
            ]);
            (name, Node::new(flags, address))
        };
        clock::set_elapsed(Duration::ZERO);
        Ok(Self {
            nodes: members().map(node).collect(),
            network,
            wishes: Arc::default(),
            clients: Host::new()?,
            now: Duration::ZERO,
            step,
            settle,
            surroundings,
            invariants: Invariants::default(),
            copies: Copies::default(),
            random: Random::new(seed),
        })
    }

    /// For the test that runs in this world.
    pub fn cluster(&self) -> Result<Cluster> {
        let node = |(name, node): (&String, &Node)| ExternalNode {
            name: name.clone(),
            address: SocketAddr::new(node.address, CLIENT_PORT).to_string(),
            data_dir: PathBuf::from(&node.flags["data_dir"]),
        };
        let transport = HostNetwork { network: Arc::clone(&self.network), host: address(0) };
        let disks = self.nodes.iter().map(|(name, node)| (name.clone(), Arc::clone(&node.disk))).collect();
        let control = Remote {
            network: Arc::clone(&self.network),
            disks,
            wishes: Arc::clone(&self.wishes),
            latency: self.surroundings.latency(),
        };
        let dialer = Dialer::over(Arc::new(transport));
        let mut cluster = Cluster::external(self.nodes.iter().map(node).collect(), dialer, Some(Arc::new(control)))?;
        for (name, node) in &self.nodes {
            for (setting, value) in &node.flags {
                cluster.launch_mut(name).set_flag(&format!("--{}", setting.replace('_', "-")), value);
            }
            cluster.set_peer_address(name, node.flags["peer_listen"].clone());
            // It joins later.
            if node.flags.contains_key("join") {
                cluster.exclude(name);
            }
        }
        Ok(cluster)
    }

    /// Runs `test` on the host of the clients, for at most `time_max` of simulated time. Returns its result and the time.
    pub fn run<T: 'static>(
        &mut self,
        time_max: Duration,
        test: impl Future<Output = Result<T>> + 'static,
    ) -> Result<T> {
        let outcome = self.run_until_finished(time_max, test);
        // After a violation, a thread may still wait for a hung disk, and would never end.
        self.nodes.values().for_each(|node| node.disk.kill());
        outcome
    }

    fn run_until_finished<T: 'static>(
        &mut self,
        time_max: Duration,
        test: impl Future<Output = Result<T>> + 'static,
    ) -> Result<T> {
        let test = self.clients.spawn(test);
        while !test.is_finished() {
            ensure!(self.now < time_max, "the simulation does not end");
            self.step()?;
        }
        let outcome = futures::FutureExt::now_or_never(test).context("the test has finished")?;
        outcome.context("the test panicked")?
    }

    fn step(&mut self) -> Result<()> {
        self.grant_wishes()?;
        self.now += self.step;
        clock::set_elapsed(self.now);
        self.network.advance(self.now);
        for (name, node) in &mut self.nodes {
            node.disk.advance();
            if self.now.as_millis().is_multiple_of(CLOCK_JUMP_INTERVAL_MS) {
                node.clock.error_seconds.store(self.random.pick(&CLOCK_ERRORS_SECONDS), Ordering::Relaxed);
            }
            let Some((host, _)) = node.running.as_mut().filter(|_| node.frozen_at.is_none()) else { continue };
            let _span = tracing::info_span!("node", %name).entered();
            host.run(self.step, &self.settle);
        }
        self.clients.run(self.step, &self.settle);
        self.settle.wait();
        self.notice_ended()?;
        self.check_invariants()
    }

    fn check_invariants(&mut self) -> Result<()> {
        let running = self.nodes.values().filter(|node| node.running.is_some());
        self.copies.observe(running.filter_map(|node| node.handles.get()?.upgrade()));

        for (name, node) in self.nodes.iter().filter(|(name, node)| node.running.is_some() && !node.is_clone(name)) {
            if let Some(handles) = node.handles.get().and_then(Weak::upgrade) {
                self.invariants
                    .check(Sample::of(&handles))
                    .with_context(|| format!("{name} after {:.3?}", self.now))?;
            }
        }
        Ok(())
    }

    fn notice_ended(&mut self) -> Result<()> {
        let mut restarting = Vec::new();
        for (name, node) in &mut self.nodes {
            if !node.running.as_ref().is_some_and(|(_, served)| served.is_finished()) {
                continue;
            }
            let Some((host, served)) = node.running.take() else { continue };
            let ended = futures::FutureExt::now_or_never(served).context("it has ended")?;
            node.disk.kill();
            host.kill();
            if matches!(ended, Ok(Ok(ExitReason::Restarting))) {
                restarting.push(name.clone());
                continue;
            }
            self.wishes.lock().running.remove(name);
            match ended {
                Ok(Ok(ended)) => tracing::error!(%name, ?ended, "a server ended"),
                Ok(Err(error)) => tracing::error!(%name, error = ?anyhow::Error::from(error), "a server ended"),
                Err(error) => bail!("{name} panicked: {error}"),
            }
        }
        if !restarting.is_empty() {
            // The old process must have closed its data.
            self.settle.wait();
        }
        restarting.iter().try_for_each(|name| self.start(name))
    }

    fn grant_wishes(&mut self) -> Result<()> {
        let mut wishes = self.wishes.lock();
        let Wishes { start, kill, terminate, freeze, thaw, has_reverted, durable, running } =
            std::mem::take(&mut *wishes);
        wishes.running = running;
        drop(wishes);
        for commit in durable {
            self.copies.check(commit).with_context(|| format!("after {:.3?}", self.now))?;
        }
        for name in terminate {
            self.nodes.get(&name).context("a node")?.signal.cancel();
        }
        for name in kill {
            let node = self.nodes.get_mut(&name).context("a node")?;
            node.frozen_at = None;
            if let Some((host, _)) = node.running.take() {
                // In tests with real processes, only the process can be killed.
                let has_power = self.random.pick(&[true, false]) || node.is_clone(&name);
                if has_power {
                    node.disk.kill();
                } else {
                    tracing::info!(%name, "the power fails");
                    node.disk.lose_power(&mut self.random)?;
                    self.network.set_power(node.address, false);
                }
                host.kill();
                self.settle.wait();
            }
        }
        for name in freeze {
            self.nodes.get_mut(&name).context("a node")?.frozen_at = Some(self.now);
        }
        for name in thaw {
            let node = self.nodes.get_mut(&name).context("a node")?;
            if let (Some(since), Some((host, _))) = (node.frozen_at.take(), &mut node.running) {
                host.skip(self.now - since);
            }
        }
        if has_reverted {
            self.invariants.forget_seals();
        }
        for (name, flags) in start {
            let address = self.nodes.get(&flags["name"]).context("a node")?.address;
            self.nodes.entry(name.clone()).or_insert_with(|| Node::new(Flags::new(), address)).flags = flags;
            self.start(&name)?;
        }
        Ok(())
    }

    fn start(&mut self, name: &str) -> Result<()> {
        let node = self.nodes.get_mut(name).context("a node")?;
        ensure!(node.running.is_none(), "{name} is already running");
        self.network.set_power(node.address, true);
        let host = Host::new()?;
        let transport = HostNetwork { network: Arc::clone(&self.network), host: node.address };
        let sync_time = Duration::from_millis(self.random.pick(&SYNC_TIMES_MS));
        let machine = Machine {
            dialer: Dialer::over(Arc::new(transport)),
            files: node.disk.start(sync_time.max(self.surroundings.flush(&node.flags["name"]))),
            clock: Arc::<NodeClock>::clone(&node.clock),
        };
        node.handles = Arc::default();
        node.signal = CancellationToken::new();
        let signal = node.signal.clone();
        let config = load(Sources { flags: node.flags.clone(), ..Sources::default() })?;
        let (handles, disk) = (Arc::clone(&node.handles), Arc::clone(&node.disk));
        let served = host.spawn(async move {
            let server = Server::start(config, machine, signal, Arc::default()).await?;
            handles.get_or_init(|| Arc::downgrade(server.node()));
            // A server that ends while it opens its data waits for the WAL writer on this thread, so no time would pass in
            // which a sync could end.
            let ending = server.node().stop_serving.clone();
            tokio::spawn(async move {
                ending.cancelled().await;
                disk.kill();
            });
            server.run().await
        });
        node.running = Some((host, served));
        Ok(())
    }
}
