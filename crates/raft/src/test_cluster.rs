//! A cluster of control planes in this process, for tests. The nodes use real gRPC over loopback. Each node has its own
//! runtime, so that stopping it closes its connections, as the end of a process does.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use understudy_api::internal::Greeting;
use understudy_net::Dialer;
use understudy_rules::state::command::{Command, Outcome};
use understudy_rules::state::{Member, MemberKind, Settings, Tags};
use understudy_testkit::wait::until_value;
use understudy_types::{ClusterVersion, NodeId, SegmentSize, SystemId, WatchExt};

use crate::{Control, ControlConfig, Leadership, PeerFilter};

/// Longer than any step of a test takes, even on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const SYSTEM: u64 = 0x5757;

/// Lets all messages pass, or none.
#[derive(Debug, Default)]
pub(crate) struct TestFilter {
    pub(crate) is_closed: AtomicBool,
}

impl PeerFilter for TestFilter {
    fn greet(&self, _node: NodeId) -> Result<Option<Greeting>, String> {
        self.check(None, false).map(|()| None)
    }

    fn check(&self, _greeting: Option<&Greeting>, _is_answer: bool) -> Result<(), String> {
        self.is_trusted().then_some(()).ok_or_else(|| "the gate is closed".to_owned())
    }

    fn lacks_wal(&self) -> bool {
        false
    }

    fn is_trusted(&self) -> bool {
        !self.is_closed.load(Ordering::SeqCst)
    }
}

pub(crate) struct TestNode {
    pub(crate) id: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) control: Control,
    runtime: Option<Runtime>,
}

/// Retries, because an outgoing connection of another process may use the port for a moment.
async fn bind(address: SocketAddr) -> TcpIncoming {
    let binding = async {
        loop {
            match TcpIncoming::bind(address) {
                Ok(incoming) => return incoming,
                Err(error) => eprintln!("binding {address} again: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, binding).await.expect("the address is free in time")
}

impl TestNode {
    /// Starts a node at this address; port zero means any free port.
    pub(crate) async fn start(id: NodeId, dir: &Path, address: SocketAddr) -> Self {
        Self::start_behind(Arc::default(), id, dir, address).await
    }

    pub(crate) async fn start_behind(
        peer_filter: Arc<TestFilter>,
        id: NodeId,
        dir: &Path,
        address: SocketAddr,
    ) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let data_dir = dir.to_owned();
        let started = runtime.spawn(async move {
            let incoming = bind(address).await.with_nodelay(Some(true));
            let address = incoming.local_addr().expect("bound");
            let config = ControlConfig {
                node_id: id,
                data_dir,
                address: address.to_string(),
                dialer: Dialer::default(),
                peer_filter,
            };
            let control = Control::start(config).await.expect("starts");
            let server = Server::builder().add_service(control.service());
            tokio::spawn(server.serve_with_incoming(incoming));
            (control, address)
        });
        let (control, address) = started.await.expect("no panic");
        Self { id, address, control, runtime: Some(runtime) }
    }

    /// Runs a future with the control plane on the node's own runtime.
    pub(crate) async fn run<T, F>(&self, run: impl FnOnce(Control) -> F) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let runtime = self.runtime.as_ref().expect("it runs");
        runtime.spawn(run(self.control.clone())).await.expect("no panic")
    }

    /// Proposes until the outcome is known, because the leader may change.
    pub(crate) async fn propose(&self, command: Command) -> Outcome {
        let proposing = async {
            loop {
                let attempt = command.clone();
                match self.run(|control| async move { control.propose(attempt).await }).await {
                    Ok(outcome) => return outcome,
                    Err(error) => {
                        eprintln!("proposing again: {error}");
                        tokio::time::sleep(Duration::from_millis(50)).await;
                    }
                }
            }
        };
        timeout(TIMEOUT, proposing).await.expect("a leader in time")
    }

    /// Stops the node completely, like the end of a process.
    pub(crate) async fn stop(self) {
        tokio::task::spawn_blocking(move || drop(self)).await.expect("no panic");
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        let runtime = self.runtime.take().expect("it runs");
        let control = self.control.clone();
        // A runtime can neither block nor end on a thread of another runtime.
        let ending = std::thread::spawn(move || {
            runtime.block_on(control.shutdown()).expect("stops");
            runtime.shutdown_timeout(TIMEOUT);
        });
        ending.join().expect("no panic");
    }
}

/// Nodes 1 to n. Their directories outlive them.
pub(crate) struct TestCluster {
    pub(crate) dirs: Vec<Arc<TempDir>>,
    pub(crate) nodes: BTreeMap<NodeId, TestNode>,
    addresses: BTreeMap<NodeId, SocketAddr>,
}

pub(crate) fn id(number: u64) -> NodeId {
    NodeId::new(number)
}

impl TestCluster {
    /// Starts a Raft group with a leader, but without a cluster state.
    pub(crate) async fn start(count: u64) -> Self {
        let mut cluster = Self { dirs: Vec::new(), nodes: BTreeMap::new(), addresses: BTreeMap::new() };
        for number in 1..=count {
            let dir = tempfile::tempdir().expect("a directory");
            let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
            let node = TestNode::start(id(number), dir.path(), any_port).await;
            assert!(node.control.is_pristine());
            cluster.dirs.push(Arc::new(dir));
            cluster.addresses.insert(node.id, node.address);
            cluster.nodes.insert(node.id, node);
        }
        let members = cluster.addresses.iter().map(|(id, address)| (*id, address.to_string())).collect();
        let first = &cluster.nodes[&id(1)];
        first.run(|control| async move { control.initialize(members).await }).await.expect("initialized");
        cluster.leader().await;
        cluster
    }

    /// Starts a Raft group with a leader and a cluster state.
    pub(crate) async fn bootstrapped(count: u64) -> Self {
        let cluster = Self::start(count).await;
        let leader = cluster.leader().await;
        let outcome = cluster.nodes[&leader].propose(cluster.bootstrap()).await;
        assert!(matches!(outcome, Outcome::Applied { .. }), "{outcome:?}");
        cluster.all_at_generation(1).await;
        cluster
    }

    pub(crate) fn bootstrap(&self) -> Command {
        let member = |(id, address): (&NodeId, &SocketAddr)| {
            let name = format!("node-{id}").parse().expect("a name");
            let address = address.to_string();
            let tags = Tags { failover_priority: 1, ..Tags::default() };
            let member = Member { name, address, voter: true, kind: MemberKind::Regular, tags };
            (*id, member)
        };
        Command::Bootstrap {
            system_id: SystemId::new(SYSTEM),
            members: self.addresses.iter().map(member).collect(),
            segment_size: SegmentSize::DEFAULT,
            settings: Settings::default(),
            version: ClusterVersion::OLDEST,
            origin: None,
            access: None,
        }
    }

    /// Waits until all running nodes agree on a leader.
    pub(crate) async fn leader(&self) -> NodeId {
        let agreeing = async {
            loop {
                for node in self.nodes.values() {
                    until_value("a leader is known", &mut node.control.leadership(), |seen| seen.leader.is_some())
                        .await;
                }
                let seen: Vec<Leadership> = self.nodes.values().map(|node| node.control.leadership().get()).collect();
                let leader = seen.iter().find(|one| one.is_leader).and_then(|one| one.leader);
                if leader.is_some() && seen.iter().all(|one| one.leader == leader) {
                    return leader;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(TIMEOUT, agreeing).await.expect("a leader in time").expect("a leader")
    }

    pub(crate) async fn follower(&self) -> NodeId {
        let leader = self.leader().await;
        *self.nodes.keys().find(|id| **id != leader).expect("a follower")
    }

    pub(crate) async fn all_at_generation(&self, generation: u64) {
        for node in self.nodes.values() {
            let what = format!("node {} at generation {generation}", node.id);
            until_value(&what, &mut node.control.state(), |applied| applied.state.generation.get() >= generation).await;
        }
    }

    pub(crate) async fn stop(&mut self, id: NodeId) {
        self.nodes.remove(&id).expect("it runs").stop().await;
    }

    pub(crate) fn dir(&self, id: NodeId) -> &Path {
        self.dirs[usize::try_from(id.get()).expect("small") - 1].path()
    }

    pub(crate) fn address(&self, id: NodeId) -> SocketAddr {
        self.addresses[&id]
    }

    pub(crate) async fn restart(&mut self, id: NodeId) {
        let node = TestNode::start(id, self.dir(id), self.address(id)).await;
        self.nodes.insert(id, node);
    }
}
