//! A fake cluster for tests of clients: its nodes answer real gRPC calls on loopback and share one history.
//!
//! Each node has its own runtime, so that killing it closes its connections, as for a killed process. Freezing it
//! leaves the connections open without answers.

mod changes;
mod leases;
pub mod script;
pub mod sites;
mod slots;
pub mod users;

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use understudy_api::convert;
use understudy_api::error::RpcError;
use understudy_api::v1::{
    self, MemberRole, MemberState, access_server, cluster_server, kv_server, leases_server, operation, precondition,
    slots_server,
};
use understudy_types::limits::CONNECTION_REQUESTS_MAX;
use understudy_types::{SessionToken, SystemId, WatchExt};

/// How a node treats the next commit, instead of the normal way.
pub enum Step {
    Refuse(RpcError),
    /// Makes the commit, then fails like a broken connection.
    DoThenLose,
    /// Makes the commit, then reports that the outcome is unknown.
    DoThenUnknown(RpcError),
    Hang,
}

#[derive(Default)]
struct World {
    primary: Option<usize>,
    timeline: u32,
    lsn: u64,
    /// The value and the version by key.
    data: BTreeMap<Bytes, (Bytes, v1::Position)>,
    /// The position of each commit by its request id.
    done: BTreeMap<Bytes, v1::Position>,
    nodes: Vec<NodeState>,
    names: Vec<(String, String)>,
    /// The number of commits that all nodes have received.
    commit_requests: watch::Sender<usize>,
    /// The changes of all commits.
    log: watch::Sender<Vec<v1::WatchResponse>>,
    leases: leases::Leases,
    /// The number of leases in each call of `KeepAliveMany`.
    shared_renewals: Vec<usize>,
    /// The lease by key.
    leased: BTreeMap<Bytes, u64>,
    slot: slots::Slot,
    /// Each status shows a later position, as if other clients were writing.
    is_busy: bool,
    site: sites::Site,
    scripted: script::Scripted,
}

#[derive(Default)]
struct NodeState {
    steps: VecDeque<Step>,
    frozen: bool,
    /// Set when the node still believes that it is the primary of this timeline.
    stale: Option<u32>,
    /// The node has no connection to the others.
    isolated: bool,
    status_delay: Duration,
    read_delay: Duration,
    scan_breaks_after: Option<usize>,
    /// A scan that breaks sends no error.
    scan_stalls: bool,
    /// The errors with which the node answers the next reads.
    read_refusals: VecDeque<RpcError>,
    /// The node is a standby that does not stream.
    not_streaming: bool,
    /// The LSN at which the node answers reads, if it is behind.
    applied_lsn: Option<u64>,
    /// The node belongs to another cluster than the others.
    foreign: bool,
    /// The address that all nodes report for it, if it differs from the real one.
    advertised: Option<String>,
    commits: Vec<Bytes>,
    status_requests: usize,
    gets: usize,
    watches: usize,
    quiet_watches: usize,
    /// The number of commits after which each watch ends, and the error.
    watch_ends: Option<(usize, RpcError)>,
    /// The options of the read requests, in the order of arrival.
    reads: Vec<v1::ReadOptions>,
}

pub struct Cluster {
    world: Arc<Mutex<World>>,
    users: Arc<Mutex<users::State>>,
    runtimes: Vec<Option<Runtime>>,
    /// The number of status requests to all nodes.
    pub status_requests: watch::Receiver<u64>,
    status_request_sender: watch::Sender<u64>,
}

/// Forwards connections to another address, like a load balancer or a forwarded port. Existing connections stay with
/// the address to which they were forwarded. Must be created in the runtime of the test, which serves it.
pub struct Forwarder {
    address: String,
    /// The target of new connections; with `None` they are closed at once.
    to: Arc<Mutex<Option<String>>>,
    /// A change closes the existing connections.
    reset: watch::Sender<()>,
}

impl Forwarder {
    pub async fn start(to: Option<String>) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let (to, reset) = (Arc::new(Mutex::new(to)), watch::Sender::new(()));
        let (target, resets) = (Arc::clone(&to), reset.subscribe());
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let Some(to) = target.lock().clone() else { continue };
                let mut reset = resets.clone();
                reset.mark_unchanged();
                tokio::spawn(async move {
                    let Ok(mut server) = tokio::net::TcpStream::connect(to).await else { return };
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                        _ = reset.changed() => {}
                    }
                });
            }
        });
        Self { address, to, reset }
    }

    pub fn address(&self) -> String {
        self.address.clone()
    }

    /// Closes the existing connections, and forwards new ones to `address`.
    pub fn forward_to(&self, address: String) {
        self.forward_new_to(address);
        self.reset.send_replace(());
    }

    /// Keeps the existing connections, as the change of a host name does.
    pub fn forward_new_to(&self, address: String) {
        *self.to.lock() = Some(address);
    }
}

struct Node {
    me: usize,
    world: Arc<Mutex<World>>,
    status_requests: watch::Sender<u64>,
}

impl Cluster {
    /// Starts `count` nodes, in the order of their addresses. `primary` has opened timeline 1.
    pub fn start(count: usize, primary: Option<usize>) -> Self {
        let world = Arc::new(Mutex::new(World { primary, timeline: 1, lsn: 1 << 24, ..World::default() }));
        let (status_request_sender, status_requests) = watch::channel(0);
        let mut cluster =
            Self { world, users: Arc::default(), runtimes: Vec::new(), status_requests, status_request_sender };

        let listen = |_| {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
            (listener.local_addr().expect("an address").to_string(), listener)
        };
        let listeners: BTreeMap<_, _> = (0..count).map(listen).collect();
        for (me, (address, listener)) in listeners.into_iter().enumerate() {
            {
                let mut world = cluster.lock();
                world.nodes.push(NodeState::default());
                world.names.push((format!("n{me}"), address));
            }
            let runtime = cluster.serve(me, listener);
            cluster.runtimes.push(Some(runtime));
        }
        cluster
    }

    fn serve(&self, me: usize, listener: std::net::TcpListener) -> Runtime {
        listener.set_nonblocking(true).expect("a socket");
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let node = || Node { me, world: Arc::clone(&self.world), status_requests: self.status_request_sender.clone() };
        let users = users::Users { me, state: Arc::clone(&self.users) };
        let services = Routes::default()
            .add_service(leases_server::LeasesServer::with_interceptor(node(), users.clone()))
            .add_service(slots_server::SlotsServer::with_interceptor(node(), users.clone()))
            .add_service(kv_server::KvServer::with_interceptor(node(), users.clone()))
            .add_service(cluster_server::ClusterServer::with_interceptor(node(), users.clone()))
            .add_service(access_server::AccessServer::new(users));
        let port = script::Port { me, world: Arc::clone(&self.world), services: services.prepare() };
        let server = tonic::transport::Server::builder().max_concurrent_streams(CONNECTION_REQUESTS_MAX);
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
            server.serve_with_incoming(port, TcpListenerStream::new(listener)).await.expect("a server");
        });
        runtime
    }

    pub fn users(&self) -> parking_lot::MutexGuard<'_, users::State> {
        self.users.lock()
    }

    pub fn address(&self, node: usize) -> String {
        self.lock().names[node].1.clone()
    }

    pub fn addresses(&self) -> Vec<String> {
        self.lock().names.iter().map(|(_, address)| address.clone()).collect()
    }

    pub fn script(&self, node: usize, steps: impl IntoIterator<Item = Step>) {
        self.lock().nodes[node].steps.extend(steps);
    }

    /// `node` becomes the primary of the next timeline.
    pub fn promote(&self, node: usize) {
        let mut world = self.lock();
        world.primary = Some(node);
        world.timeline += 1;
    }

    /// From now on `node` reports that it is the primary of the current timeline, even after another node is promoted.
    pub fn keep_old_state(&self, node: usize) {
        let mut world = self.lock();
        world.nodes[node].stale = Some(world.timeline);
    }

    /// `node` keeps its old state and reports the other nodes as unreachable. They report that it does not stream.
    pub fn isolate(&self, node: usize) {
        self.keep_old_state(node);
        self.stop_streaming(node);
        self.lock().nodes[node].isolated = true;
    }

    /// Delays the status answers of `node`.
    pub fn delay_status(&self, node: usize, time: Duration) {
        self.lock().nodes[node].status_delay = time;
    }

    /// Delays the answers of `node` to reads of single keys.
    pub fn delay_reads(&self, node: usize, time: Duration) {
        self.lock().nodes[node].read_delay = time;
    }

    pub fn freeze(&self, node: usize) {
        self.lock().nodes[node].frozen = true;
    }

    pub fn thaw(&self, node: usize) {
        self.lock().nodes[node].frozen = false;
    }

    pub fn kill(&mut self, node: usize) {
        if let Some(runtime) = self.runtimes[node].take() {
            runtime.shutdown_background();
        }
    }

    /// Starts the killed `node` again at its old address.
    pub fn restart(&mut self, node: usize) {
        let listener = loop {
            // The previous runtime may not have closed the port yet.
            if let Ok(listener) = std::net::TcpListener::bind(self.address(node)) {
                break listener;
            }
        };
        self.runtimes[node] = Some(self.serve(node, listener));
    }

    /// `node` breaks every scan that has more than `messages` messages.
    pub fn break_scans_after(&self, node: usize, messages: usize) {
        self.lock().nodes[node].scan_breaks_after = Some(messages);
    }

    /// `node` falls silent in every scan that has more than `messages` messages.
    pub fn stall_scans_after(&self, node: usize, messages: usize) {
        self.break_scans_after(node, messages);
        self.lock().nodes[node].scan_stalls = true;
    }

    /// The request ids of the commits that `node` received, in order of arrival.
    pub fn commits_at(&self, node: usize) -> Vec<Bytes> {
        self.lock().nodes[node].commits.clone()
    }

    /// The number of commits that all nodes have received.
    pub fn commit_requests(&self) -> watch::Receiver<usize> {
        self.lock().commit_requests.subscribe()
    }

    pub fn status_requests_at(&self, node: usize) -> usize {
        self.lock().nodes[node].status_requests
    }

    pub fn gets_at(&self, node: usize) -> usize {
        self.lock().nodes[node].gets
    }

    /// The options of the read requests that `node` received.
    pub fn reads_at(&self, node: usize) -> Vec<v1::ReadOptions> {
        self.lock().nodes[node].reads.clone()
    }

    /// `node` answers its next reads with `errors`.
    pub fn refuse_reads(&self, node: usize, errors: impl IntoIterator<Item = RpcError>) {
        self.lock().nodes[node].read_refusals.extend(errors);
    }

    /// All nodes report that `node` does not stream.
    pub fn stop_streaming(&self, node: usize) {
        self.lock().nodes[node].not_streaming = true;
    }

    /// `node` applies no further commits: its reads stay at the current state.
    pub fn stop_applying(&self, node: usize) {
        let mut world = self.lock();
        world.nodes[node].applied_lsn = Some(world.lsn);
    }

    /// Makes `node` a member of another cluster.
    pub fn move_to_other_cluster(&self, node: usize) {
        self.lock().nodes[node].foreign = true;
    }

    /// All nodes report `address` as the address of `node`, as in a container network.
    pub fn advertise(&self, node: usize, address: &str) {
        self.lock().nodes[node].advertised = Some(address.to_owned());
    }

    pub fn set_busy(&self, is_busy: bool) {
        self.lock().is_busy = is_busy;
    }

    /// The number of commits that took effect.
    pub fn commit_count(&self) -> usize {
        self.lock().done.len()
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, World> {
        self.world.lock()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for runtime in self.runtimes.drain(..).flatten() {
            runtime.shutdown_background();
        }
    }
}

impl World {
    fn is_primary(&self, node: usize) -> bool {
        !self.site.is_fenced && (self.primary == Some(node) || self.nodes[node].stale.is_some())
    }

    /// The address that all nodes report for `node`.
    fn advertised(&self, node: usize) -> String {
        self.nodes[node].advertised.clone().unwrap_or_else(|| self.names[node].1.clone())
    }

    fn refusal(&self, operation: &str) -> RpcError {
        if self.site.is_fenced {
            return sites::refusal();
        }
        match self.primary {
            Some(primary) => RpcError::not_primary(operation, &self.names[primary].0, &self.advertised(primary)),
            None => RpcError::no_primary(operation, "a primary for timeline 2 is being elected"),
        }
    }

    fn commit(&mut self, request: &v1::CommitRequest) -> Result<(v1::Position, bool), RpcError> {
        if let Some(position) = self.done.get(&request.request_id) {
            return Ok((*position, true));
        }
        for precondition in &request.preconditions {
            let found = self.data.contains_key(&precondition.key);
            let absent = matches!(precondition.condition, Some(precondition::Condition::Absent(_)));
            if absent == found {
                return Err(RpcError::precondition_failed(&precondition.key, "no value", "a value"));
            }
        }
        self.lsn += 100;
        let position = v1::Position { timeline: self.timeline, lsn: self.lsn };
        let mut changes = Vec::new();
        for operation in &request.operations {
            let (key, value) = match operation.operation.clone().expect("an operation") {
                operation::Operation::Put(put) => (put.key, Some(put.value)),
                operation::Operation::Delete(delete) => (delete.key, None),
            };
            match value.clone() {
                Some(value) => self.data.insert(key.clone(), (value, position)),
                None => self.data.remove(&key),
            };
            changes.push(v1::Change { key, value, ..v1::Change::default() });
        }
        self.log.send_modify(|log| log.push(v1::WatchResponse { position: Some(position), changes, time: None }));
        self.done.insert(request.request_id.clone(), position);
        Ok((position, false))
    }
}

fn token_bytes(position: v1::Position) -> Bytes {
    convert::token_bytes(SessionToken::new(SystemId::new(0xaa), position.into()))
}

impl Node {
    /// The shared state. Waits for ever if this node is frozen.
    async fn world(&self) -> parking_lot::MutexGuard<'_, World> {
        if self.world.lock().nodes[self.me].frozen {
            std::future::pending::<()>().await;
        }
        self.world.lock()
    }
}

#[tonic::async_trait]
impl kv_server::Kv for Node {
    /// Knows only a single increment, or the put of a lock, and makes it like a commit. No compare holds.
    async fn txn(&self, request: Request<v1::TxnRequest>) -> Result<Response<v1::TxnResponse>, Status> {
        let number = |value: &[u8]| String::from_utf8_lossy(value).parse::<i64>().expect("a number");
        let v1::TxnRequest { request_id, txn, .. } = request.into_inner();
        let mut txn = txn.expect("a transaction");
        if !txn.compares.is_empty() {
            let nested = v1::StepResult { result: Some(v1::step_result::Result::Txn(v1::TxnResult::default())) };
            let results = vec![nested; txn.otherwise.len()];
            return Ok(Response::new(v1::TxnResponse { results, ..v1::TxnResponse::default() }));
        }

        let put = {
            let mut world = self.world().await;
            match txn.then.remove(0).step {
                Some(v1::step::Step::Increment(step)) => {
                    let sum = world.data.get(&step.key).map_or(0, |(value, _)| number(value)) + step.by;
                    v1::Put { key: step.key, value: sum.to_string().into() }
                }
                Some(v1::step::Step::Put(v1::PutStep {
                    key,
                    expiry: Some(v1::put_step::Expiry::Lease(lease)),
                    ..
                })) => {
                    world.leased.insert(key.clone(), lease);
                    v1::Put { key, value: "0".into() }
                }
                Some(_) | None => panic!("neither an increment nor a put with a lease"),
            }
        };
        let operations = vec![v1::Operation { operation: Some(operation::Operation::Put(put)) }];
        let commit = v1::CommitRequest { request_id, operations, ..v1::CommitRequest::default() };
        let v1::CommitResponse { position, token, already_done, .. } =
            self.commit(Request::new(commit)).await?.into_inner();
        let made = self.world().await.log.with(|log| log.iter().find(|commit| commit.position == position).cloned());
        let value = number(made.expect("the commit").changes[0].value());
        let results =
            vec![v1::StepResult { result: Some(v1::step_result::Result::Increment(v1::IncrementResult { value })) }];
        let no_results_reason = String::new();
        Ok(Response::new(v1::TxnResponse {
            succeeded: true,
            results,
            position,
            token,
            already_done,
            no_results_reason,
            revision: 0,
        }))
    }

    async fn count(&self, _: Request<v1::CountRequest>) -> Result<Response<v1::CountResponse>, Status> {
        let takes = self.world().await.nodes[self.me].read_delay;
        tokio::time::sleep(takes).await;
        Err(Status::unimplemented("released servers lack this call"))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::WatchResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let is_quiet = request.metadata().contains_key("understudy-watch-progress");
        self.world().await.nodes[self.me].quiet_watches += usize::from(is_quiet);
        self.changes(request.into_inner()).await.map(Response::new)
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let takes = {
            let mut world = self.world().await;
            world.nodes[self.me].gets += 1;
            world.nodes[self.me].read_delay
        };
        tokio::time::sleep(takes).await;
        let mut world = self.world().await;
        let v1::GetRequest { key, options } = request.into_inner();
        let options = options.unwrap_or_default();
        world.nodes[self.me].reads.push(options.clone());
        if let Some(error) = world.nodes[self.me].read_refusals.pop_front() {
            return Err(error.into());
        }
        let needs_primary = options.consistency < v1::Consistency::Eventual as i32;
        if needs_primary && !world.is_primary(self.me) {
            return Err(world.refusal("a linearizable read").into());
        }
        let position =
            v1::Position { timeline: world.timeline, lsn: world.nodes[self.me].applied_lsn.unwrap_or(world.lsn) };
        if let Some(token) = convert::token(&options.token)?
            && token.position > position.into()
        {
            let error = RpcError::position_not_reached("the read", token.position, position.into(), "it is behind");
            return Err(error.into());
        }
        let found = world.data.get(&key).filter(|(_, version)| version.lsn <= position.lsn).cloned();
        Ok(Response::new(v1::GetResponse {
            value: found.as_ref().map(|(value, _)| value.clone()),
            version: found.map(|(_, version)| version),
            read_position: Some(position),
            token: token_bytes(position),
            info: None,
        }))
    }

    type ScanStream = Pin<Box<dyn Stream<Item = Result<v1::ScanResponse, Status>> + Send>>;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let mut world = self.world().await;
        let request = request.into_inner();
        let options = request.options.unwrap_or_default();
        world.nodes[self.me].reads.push(options.clone());
        if let Some(error) = world.nodes[self.me].read_refusals.pop_front() {
            return Err(error.into());
        }
        let needs_primary = options.consistency < v1::Consistency::Eventual as i32;
        if needs_primary && !world.is_primary(self.me) {
            return Err(world.refusal("a linearizable scan").into());
        }
        let position = options.at.unwrap_or(v1::Position { timeline: world.timeline, lsn: world.lsn });
        let within = |key: &Bytes| *key >= request.start && (request.end.is_empty() || *key < request.end);
        let limit = if request.limit == 0 { usize::MAX } else { usize::try_from(request.limit).expect("small") };
        let (reverse, mut data) = (request.reverse, Vec::from_iter(&world.data));
        if reverse {
            data.reverse();
        }
        let mut messages: Vec<Result<v1::ScanResponse, Status>> = data
            .into_iter()
            .filter(|(key, (_, version))| within(key) && version.lsn <= position.lsn && !world.has_lost_lease(key))
            .take(limit)
            .map(|(key, (value, version))| v1::Entry {
                key: key.clone(),
                value: value.clone(),
                version: Some(*version),
                info: world.key_info(key),
            })
            .map(|entry| {
                Ok(v1::ScanResponse {
                    entries: [entry].into_iter().collect(),
                    read_position: Some(position),
                    token: token_bytes(position),
                    reverse,
                })
            })
            .collect();
        if let Some(count) = world.nodes[self.me].scan_breaks_after.filter(|count| messages.len() > *count) {
            messages.truncate(count);
            if world.nodes[self.me].scan_stalls {
                return Ok(Response::new(futures::stream::iter(messages).chain(futures::stream::pending()).boxed()));
            }
            messages.push(Err(Status::unavailable("broken")));
        }
        Ok(Response::new(futures::stream::iter(messages).boxed()))
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Result<Response<v1::CommitResponse>, Status> {
        let step = {
            let mut world = self.world().await;
            let node = &mut world.nodes[self.me];
            node.commits.push(request.get_ref().request_id.clone());
            let step = node.steps.pop_front();
            world.commit_requests.send_modify(|count| *count += 1);
            step
        };
        let request = request.into_inner();
        match &step {
            Some(Step::Hang) => return std::future::pending().await,
            Some(Step::Refuse(error)) => return Err(error.clone().into()),
            Some(Step::DoThenLose | Step::DoThenUnknown(_)) | None => {}
        }
        let mut world = self.world().await;
        if !world.is_primary(self.me) {
            return Err(world.refusal("a commit").into());
        }
        let (position, already_done) = world.commit(&request)?;
        match step {
            Some(Step::DoThenLose) => Err(Status::unavailable("broken pipe")),
            Some(Step::DoThenUnknown(error)) => Err(error.into()),
            Some(Step::Hang | Step::Refuse(_)) | None => Ok(Response::new(v1::CommitResponse {
                position: Some(position),
                already_done,
                node_id: format!("{:016x}", self.me + 1),
                node_name: world.names[self.me].0.clone(),
                token: token_bytes(position),
            })),
        }
    }

    /// Makes each commit like a single one. A node that is not the primary refuses the whole batch.
    async fn commit_batch(
        &self,
        request: Request<v1::CommitBatchRequest>,
    ) -> Result<Response<v1::CommitBatchResponse>, Status> {
        {
            let world = self.world().await;
            if !world.is_primary(self.me) {
                return Err(world.refusal("a commit").into());
            }
        }
        let mut results = Vec::new();
        for commit in request.into_inner().commits {
            let result = match self.commit(Request::new(commit)).await {
                Ok(committed) => v1::commit_result::Result::Committed(committed.into_inner()),
                Err(status) => match RpcError::from_status(&status) {
                    Some(error) => v1::commit_result::Result::Failed(error.into()),
                    None => return Err(status),
                },
            };
            results.push(v1::CommitResult { result: Some(result) });
        }
        Ok(Response::new(v1::CommitBatchResponse { results }))
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for Node {
    async fn replication(
        &self,
        _: Request<v1::ReplicationRequest>,
    ) -> Result<Response<v1::ReplicationResponse>, Status> {
        let world = self.world().await;
        if world.primary != Some(self.me) {
            return Err(world.refusal("the state of replication").into());
        }
        let primary = world.names[self.me].0.clone();
        Ok(Response::new(v1::ReplicationResponse { primary, ..v1::ReplicationResponse::default() }))
    }

    async fn switchover(
        &self,
        request: Request<v1::SwitchoverRequest>,
    ) -> Result<Response<v1::SwitchoverResponse>, Status> {
        let mut world = self.world().await;
        if world.primary != Some(self.me) {
            return Err(world.refusal("a switchover").into());
        }
        let (from, to) = (world.names[self.me].0.clone(), request.into_inner().to);
        let Some(next) = world.names.iter().position(|(name, _)| *name == to) else {
            return Err(RpcError::refused("a switchover", "no node can take over").into());
        };
        (world.primary, world.timeline) = (Some(next), world.timeline + 1);
        Ok(Response::new(v1::SwitchoverResponse { from, to, timeline: world.timeline, ..Default::default() }))
    }

    async fn schedule_switchover(
        &self,
        request: Request<v1::ScheduleSwitchoverRequest>,
    ) -> Result<Response<v1::ScheduleSwitchoverResponse>, Status> {
        Ok(Response::new(v1::ScheduleSwitchoverResponse { scheduled: request.into_inner().to }))
    }

    async fn failover(&self, request: Request<v1::FailoverRequest>) -> Result<Response<v1::FailoverResponse>, Status> {
        let v1::FailoverRequest { to, allow_data_loss, .. } = request.into_inner();
        if !allow_data_loss {
            return Err(RpcError::refused("a failover", "commits may be lost").into());
        }
        Ok(Response::new(v1::FailoverResponse { to, timeline: 2, ..Default::default() }))
    }

    async fn stop(&self, _: Request<v1::StopRequest>) -> Result<Response<v1::StopResponse>, Status> {
        let name = self.world().await.names[self.me].0.clone();
        Ok(Response::new(v1::StopResponse { name, ..Default::default() }))
    }

    async fn add_member(&self, _: Request<v1::AddMemberRequest>) -> Result<Response<v1::AddMemberResponse>, Status> {
        Ok(Response::new(v1::AddMemberResponse { name: "d".to_owned() }))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::RemoveMemberResponse>, Status> {
        let world = self.world().await;
        let name = request.into_inner().name;
        if world.primary.is_some_and(|primary| world.names[primary].0 == name) && world.primary != Some(self.me) {
            return Err(world.refusal("the removal of the primary").into());
        }
        Ok(Response::new(v1::RemoveMemberResponse { node_id: "00000000000000c1".to_owned() }))
    }

    async fn set_member_address(
        &self,
        _: Request<v1::SetMemberAddressRequest>,
    ) -> Result<Response<v1::SetMemberAddressResponse>, Status> {
        Ok(Response::new(v1::SetMemberAddressResponse { generation: 3 }))
    }

    async fn events(&self, _: Request<v1::EventsRequest>) -> Result<Response<v1::EventsResponse>, Status> {
        let event = v1::Event { text: self.world().await.names[self.me].1.clone(), ..v1::Event::default() };
        Ok(Response::new(v1::EventsResponse { events: vec![event] }))
    }

    async fn doctor(&self, _: Request<v1::DoctorRequest>) -> Result<Response<v1::DoctorResponse>, Status> {
        Err(Status::unimplemented("released servers lack this call"))
    }

    async fn explain(&self, _: Request<v1::ExplainRequest>) -> Result<Response<v1::ExplainResponse>, Status> {
        Ok(Response::new(v1::ExplainResponse::default()))
    }

    async fn waiting(&self, request: Request<v1::WaitingRequest>) -> Result<Response<v1::WaitingResponse>, Status> {
        let total = u64::from(request.into_inner().limit);
        Ok(Response::new(v1::WaitingResponse { total, ..v1::WaitingResponse::default() }))
    }

    async fn cancel_waiting(
        &self,
        request: Request<v1::CancelWaitingRequest>,
    ) -> Result<Response<v1::CancelWaitingResponse>, Status> {
        let all = matches!(request.into_inner().which, Some(v1::cancel_waiting_request::Which::All(true)));
        Ok(Response::new(v1::CancelWaitingResponse { cancelled: if all { 7 } else { 1 } }))
    }

    async fn create_restore_point(
        &self,
        request: Request<v1::CreateRestorePointRequest>,
    ) -> Result<Response<v1::CreateRestorePointResponse>, Status> {
        assert_eq!(request.into_inner().name, "before migration");
        let position = Some(v1::Position { timeline: 1, lsn: 0x0100_00A0 });
        Ok(Response::new(v1::CreateRestorePointResponse {
            position,
            time: Some(convert::timestamp_from_micros(1_797_491_700_000_001)),
        }))
    }

    async fn switch_segment(
        &self,
        _: Request<v1::SwitchSegmentRequest>,
    ) -> Result<Response<v1::SwitchSegmentResponse>, Status> {
        let position = Some(v1::Position { timeline: 1, lsn: 0x0200_0000 });
        Ok(Response::new(v1::SwitchSegmentResponse { position }))
    }

    async fn promote(&self, _: Request<v1::PromoteRequest>) -> Result<Response<v1::PromoteResponse>, Status> {
        Err(RpcError::invalid_argument("this server is a member of a cluster").into())
    }

    async fn status(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        let takes = self.world().await.nodes[self.me].status_delay;
        tokio::time::sleep(takes).await;
        let mut world = self.world().await;
        world.nodes[self.me].status_requests += 1;
        self.status_requests.send_modify(|count| *count += 1);
        let (primary, timeline) = match world.nodes[self.me].stale {
            Some(timeline) => (Some(self.me), timeline),
            None => (world.primary, world.timeline),
        };
        let name = primary.map(|primary| world.names[primary].0.clone()).unwrap_or_default();
        let address = primary.map(|primary| world.advertised(primary)).unwrap_or_default();
        let member = |(index, (name, _)): (usize, &(String, String))| v1::MemberStatus {
            name: name.clone(),
            address: world.advertised(index),
            role: if primary == Some(index) { MemberRole::Primary } else { MemberRole::Standby }.into(),
            state: match (primary == Some(index), world.nodes[self.me].isolated, world.nodes[index].not_streaming) {
                (true, _, _) => MemberState::Running,
                (false, true, _) => MemberState::Unreachable,
                (false, false, true) => MemberState::Catchup,
                (false, false, false) => MemberState::Streaming,
            }
            .into(),
            apply_lsn: if world.is_busy { world.nodes[self.me].status_requests as u64 } else { 0 },
            ..v1::MemberStatus::default()
        };
        let foreign = world.nodes[self.me].foreign;
        let status = v1::StatusResponse {
            system_id: format!("{:016x}", if foreign { 0xbb } else { 0xaa + world.site.moves }),
            fenced: if world.site.is_fenced { sites::DEMOTED } else { "" }.to_owned(),
            succeeds: (0..world.site.moves).map(|moves| format!("{:016x}", 0xaa + moves)).collect(),
            recovery: world.site.is_standby.then(v1::RecoveryStatus::default),
            generation: u64::from(timeline),
            timeline,
            primary: name,
            primary_address: address,
            writable: primary.is_some() && !world.site.is_fenced,
            members: world
                .names
                .iter()
                .enumerate()
                .filter(|(index, _)| world.nodes[*index].foreign == foreign)
                .map(member)
                .collect(),
            answered_by: world.names[self.me].0.clone(),
            ..v1::StatusResponse::default()
        };
        world.scripted_status(self.me, status).map(Response::new)
    }

    async fn history(&self, _: Request<v1::HistoryRequest>) -> Result<Response<v1::HistoryResponse>, Status> {
        Ok(Response::new(v1::HistoryResponse::default()))
    }

    async fn replace_member(
        &self,
        request: Request<v1::ReplaceMemberRequest>,
    ) -> Result<Response<v1::ReplaceMemberResponse>, Status> {
        let name = request.into_inner().name;
        if name != "c" {
            return Err(RpcError::invalid_argument(format!("{name} is not a member of the cluster")).into());
        }
        let (old_node_id, new_node_id) = ("00000000000000c1".to_owned(), "00000000000000c2".to_owned());
        Ok(Response::new(v1::ReplaceMemberResponse { old_node_id, new_node_id, generation: 9 }))
    }

    async fn show_settings(
        &self,
        request: Request<v1::ShowSettingsRequest>,
    ) -> Result<Response<v1::ShowSettingsResponse>, Status> {
        let name = request.into_inner().name;
        let setting = v1::Setting { name, value: "as it is".to_owned(), ..v1::Setting::default() };
        Ok(Response::new(v1::ShowSettingsResponse { settings: vec![setting], ..v1::ShowSettingsResponse::default() }))
    }

    async fn set_settings(
        &self,
        request: Request<v1::SetSettingsRequest>,
    ) -> Result<Response<v1::SetSettingsResponse>, Status> {
        let settings = request.into_inner().settings;
        if settings.contains_key("nonsense") {
            return Err(RpcError::invalid_argument("there is no setting \"nonsense\"").into());
        }
        let change = |(name, after)| v1::SettingChange { name, after, ..v1::SettingChange::default() };
        let changes = settings.into_iter().map(change).collect();
        Ok(Response::new(v1::SetSettingsResponse { generation: 2, changes, warning: String::new() }))
    }
}
