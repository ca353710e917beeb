//! The handle of the control plane.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::BasicNode;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{RwLock, Semaphore, watch};
use tokio::time::{Instant, timeout};
use understudy_api::internal::raft_server::RaftServer;
use understudy_net::Dialer;
use understudy_rules::state::command::{Command, Outcome};
use understudy_types::data_dir::RAFT;
use understudy_types::{NodeId, SystemId, WatchExt};

use crate::database::{Database, DatabaseError};
use crate::error::{ControlError, HandoverError, ProposeError};
use crate::leadership::{self, Leadership, MetricsWatcher};
use crate::log_store::{DurableState, LogStore};
use crate::network::Network;
use crate::peer_filter::PeerFilter;
use crate::service::RaftService;
use crate::state_machine::{AppliedState, StateMachine};
use crate::timing;
use crate::wire::Raft;

/// Commands that may wait on the leader. Each node proposes one at a time.
const PROPOSALS_MAX: usize = 64;

#[derive(Debug, Clone)]
pub struct ControlConfig {
    /// A log of another node is refused.
    pub node_id: NodeId,
    /// The node's data directory. The log is in its subdirectory `raft`.
    pub data_dir: PathBuf,
    /// `host:port` where other nodes reach this one. Used only in messages.
    pub address: String,
    pub dialer: Dialer,
    pub peer_filter: Arc<dyn PeerFilter>,
}

/// State that the handle, the service and the tasks share.
pub(crate) struct Core {
    pub(crate) me: NodeId,
    pub(crate) address: String,
    pub(crate) raft: Raft,
    pub(crate) network: Network,
    pub(crate) peer_filter: Arc<dyn PeerFilter>,
    pub(crate) stored: watch::Receiver<DurableState>,
    pub(crate) applied: watch::Receiver<Arc<AppliedState>>,
    /// When this node last accepted a message from a leader, or when it started.
    pub(crate) last_leader_contact: watch::Sender<Instant>,
    /// See [`Control::set_fit_to_lead`].
    pub(crate) is_fit_to_lead: watch::Sender<bool>,
    pub(crate) proposals: Semaphore,
    /// Locked for reading while a command is written here, and for writing during a handover or a rise of the cluster version.
    pub(crate) handover_lock: RwLock<()>,
    /// See [`Control::failure`].
    pub(crate) failure: watch::Sender<Option<Arc<ControlError>>>,
}

impl Core {
    pub(crate) fn system_id(&self) -> SystemId {
        self.applied.get().state.system_id
    }

    /// The address of a node in Raft's membership.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        if let Some(known) = self.network.address_of(node) {
            return Some(known);
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.get_node(&node.get()).map(|node| node.addr.clone())
    }

    pub(crate) fn record_leader_contact(&self) {
        self.last_leader_contact.send_replace(Instant::now());
    }
}

/// The control plane of one node. Clones share it.
#[derive(Clone)]
pub struct Control {
    pub(crate) core: Arc<Core>,
    /// Whether there was no Raft data on disk at the start.
    started_pristine: bool,
    leadership: watch::Receiver<Leadership>,
    failure: watch::Receiver<Option<Arc<ControlError>>>,
    stopping: Arc<AtomicBool>,
    /// The sender is dropped when the database of the log is closed.
    closed: watch::Receiver<()>,
}

impl Control {
    /// Opens the node's Raft log, rebuilds the cluster state and takes part in Raft. Other nodes reach this one only
    /// while [`Control::service`] is served.
    pub fn start(config: ControlConfig) -> BoxFuture<'static, Result<Self, ControlError>> {
        // The box makes rustc compile openraft's generic code once, here, instead of in each crate that awaits this.
        Box::pin(Self::open_and_run(config))
    }

    async fn open_and_run(config: ControlConfig) -> Result<Self, ControlError> {
        let path = config.data_dir.join(RAFT);
        let me = config.node_id;
        let damaged = |error: DatabaseError| ControlError::Damaged { path: path.clone(), what: error.0 };

        let to_open = path.clone();
        let opened = tokio::task::spawn_blocking(move || Database::open(&to_open, me)).await;
        let (database, closed) =
            opened.map_err(|error| ControlError::Open { path: path.clone(), why: error.to_string() })??;
        let log_store = LogStore::open(database.clone()).map_err(damaged)?;
        let (state_machine, applied) = StateMachine::open(database).map_err(damaged)?;
        let stored = log_store.stored();
        let started_pristine = stored.get().is_pristine();

        let network = Network::new(me, config.dialer, Arc::clone(&config.peer_filter), applied.clone());
        let raft_config = Arc::new(timing::raft_config());
        let raft = Raft::new(me.get(), raft_config, network.clone(), log_store, state_machine)
            .await
            .map_err(|fatal| ControlError::Damaged { path: path.clone(), what: fatal.to_string() })?;

        let stopping = Arc::new(AtomicBool::new(false));
        let (leadership, leadership_seen) = watch::channel(Leadership::of(&raft.metrics().borrow_watched()));
        let (failure, failure_seen) = watch::channel(None);
        let watcher = MetricsWatcher { leadership, failure: failure.clone(), stopping: Arc::clone(&stopping) };
        tokio::spawn(watcher.run(raft.metrics()));

        let core = Arc::new(Core {
            me,
            address: config.address,
            raft,
            network,
            peer_filter: config.peer_filter,
            stored,
            applied,
            last_leader_contact: watch::Sender::new(Instant::now()),
            is_fit_to_lead: watch::Sender::new(true),
            proposals: Semaphore::new(PROPOSALS_MAX),
            handover_lock: RwLock::new(()),
            failure,
        });
        tokio::spawn(leadership::keep_leader_fit(Arc::clone(&core), leadership_seen.clone()));
        Ok(Self { core, started_pristine, leadership: leadership_seen, failure: failure_seen, stopping, closed })
    }

    /// The gRPC service to serve on the port for peers, with its message limits set.
    pub fn service(&self) -> RaftServer<RaftService> {
        RaftService::server(Arc::clone(&self.core))
    }

    /// The cluster state after the last entry that this node has applied.
    pub fn state(&self) -> watch::Receiver<Arc<AppliedState>> {
        self.core.applied.clone()
    }

    pub fn stored(&self) -> watch::Receiver<DurableState> {
        self.core.stored.clone()
    }

    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// When this node last accepted a message from a leader, or when it started.
    pub fn leader_contact(&self) -> watch::Receiver<Instant> {
        self.core.last_leader_contact.subscribe()
    }

    /// Set when Raft has stopped unexpectedly, for example after a failed write, and when the program is too old for the
    /// cluster. The process must exit then.
    pub fn failure(&self) -> watch::Receiver<Option<Arc<ControlError>>> {
        self.failure.clone()
    }

    /// Whether this node has never voted and has no log, so that it may take part in creating a new cluster.
    pub fn is_pristine(&self) -> bool {
        let metrics = self.core.raft.metrics();
        let metrics = metrics.borrow_watched();
        self.started_pristine && metrics.last_log_index.is_none() && metrics.current_term == 0
    }

    /// Creates a new Raft group of these nodes, which include this one. Only the initial member that
    /// [`crate::bootstrap::decide`] selects calls this. The cluster state is still empty afterwards, until the leader
    /// proposes [`Command::Bootstrap`].
    pub async fn initialize(&self, members: BTreeMap<NodeId, String>) -> Result<(), ControlError> {
        let nodes: BTreeMap<u64, BasicNode> =
            members.into_iter().map(|(id, address)| (id.get(), BasicNode::new(address))).collect();
        let after = timing::CALL_TIMEOUT;
        let initialized = timeout(after, self.core.raft.initialize(nodes)).await;
        let initialized = initialized.map_err(|_| ControlError::TimedOut { action: "initialize", after })?;
        initialized.map_err(|error| ControlError::Initialize { why: error.to_string() })
    }

    /// Runs a command: the leader writes it, any other node sends it to the leader once. Returns when the leader has
    /// applied it, and this node too unless it lags. Takes at most a few seconds ([`timing::PROPOSE_TIMEOUT`]).
    ///
    /// After [`ProposeError::Unknown`] the command may have been carried out. After any other error it was not.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.core.propose(command).await
    }

    /// Sends the messages for `node` to `new` as long as the cluster state has it at `old`. If most members have moved, Raft
    /// could otherwise never record this.
    pub fn redirect(&self, node: NodeId, old: String, new: String) {
        self.core.network.redirect(node, old, new);
    }

    /// The members that have not answered the Raft messages of this leader for `limit`, or not at all.
    pub fn silent_members(&self, limit: Duration) -> Vec<NodeId> {
        self.core.silent_members(limit)
    }

    /// Transfers Raft leadership to another voter and returns once it is elected. After an error this node continues to
    /// lead, unless another node was elected.
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), HandoverError> {
        self.core.transfer_leadership(to).await
    }

    /// Transfers leadership to any other voter if this node leads, so that the others have a leader when it stops.
    pub async fn give_up_leadership(&self) {
        if self.core.raft.metrics().borrow_watched().state.is_leader() {
            self.core.give_up_leadership().await;
        }
    }

    /// Sets whether this node is fit to lead: it reaches a majority of the voters and has its data open. True at the
    /// start. An unfit node leaves leadership to the others, and gives it up if it has it.
    pub fn set_fit_to_lead(&self, is_fit: bool) {
        self.core.is_fit_to_lead.send_if_modified(|present| std::mem::replace(present, is_fit) != is_fit);
    }

    /// Stops taking part in Raft and closes the log. May be repeated. If it does not finish in time, everything
    /// acknowledged is on disk nevertheless.
    pub async fn shutdown(&self) -> Result<(), ControlError> {
        if self.stopping.swap(true, Ordering::SeqCst) {
            return Ok(());
        }
        self.core.network.close();
        let after = timing::CLOSE_TIMEOUT;
        let timed_out = |_| ControlError::TimedOut { action: "stop", after };
        let stopped = timeout(after, self.core.raft.try_shutdown()).await.map_err(timed_out)?;
        stopped.map_err(|error| ControlError::Stopped { why: error.to_string() })?;
        let mut closed = self.closed.clone();
        // The loop ends when the database drops the sender.
        timeout(after, async move { while closed.changed().await.is_ok() {} }).await.map_err(timed_out)
    }
}
