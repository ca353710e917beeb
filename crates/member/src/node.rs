//! A node from its start to its end.
//!
//! ```text
//! NodeDir::open     locks the data directory, finishes an interrupted move, makes room on a full disk
//! Node::start       Raft, heartbeats, confirmation: the node answers the others, and has no role yet
//! Node::run         `admission`, then the failover agent: joins the cluster, opens the data, takes the role that the cluster gives it;
//!                   or, on restored data that belongs to no cluster yet, see `recovery`
//! Node::stop        Raft last
//! ```
//!
//! A failed WAL, store or Raft log ends the node at once: nothing may be acknowledged after it, and recovery starts
//! over from the disk.

use std::convert::Infallible;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use tokio::sync::{Mutex, RwLock, mpsc, watch};
use tokio_util::sync::CancellationToken;
use understudy_backup::archive::ArchiveLocation;
use understudy_backup::seed::{SeedSender, SeedSenderSettings};
use understudy_engine::{Engine, Mark};
use understudy_rules::access::InitialAdmin;
use understudy_rules::reads::read_lease::Grants;
use understudy_rules::resources::memory::MemoryPlan;
use understudy_rules::settings::Settings;
use understudy_rules::state::{ClusterState, MemberKind, Tags};
use understudy_types::data_dir::{DAMAGE_FOUND, LOCK, RAFT, RESEEDED};
use understudy_types::text::with_causes;
use understudy_types::{Incarnation, Lsn, NodeId, NodeName, SegmentSize, SystemId, WatchExt, run_blocking};
use understudy_wal::files::replace_file;

use crate::agent::upstream::Upstream;
use crate::agent::{Agent, AgentError};
use crate::directory::identity::random_u64;
use crate::directory::lost_raft_state::{Loss, LostRaftState};
use crate::directory::opening::DataOpener;
use crate::directory::promises::PromiseFile;
use crate::directory::reseed::Order;
use crate::directory::seed_wait::SeedWait;
use crate::directory::trial::Trial;
use crate::directory::vanish;
pub use crate::error::NodeError;
use crate::exposure::Exposure;
use crate::lifecycle::KnownSuccessors;
use crate::mesh::admission::{self, PeerFilter, Sources, Verdict};
use crate::mesh::bootstrap::{InitialCluster, objection};
use crate::mesh::confirmer::Confirmer;
use crate::mesh::freshness::boot_ms;
use crate::mesh::join::JoinService;
use crate::mesh::join::automatic::{self, AutoJoin, InitialRestore};
use crate::mesh::{
    EVENTS_MAX, LocalNode, MeshEvent, MeshHandles, MeshService, OutgoingHeartbeat, VoterState, distance,
};
use crate::recover::spare;
use crate::restored::{Callers, Promoter, RestoredNode, StandbyOf};
use crate::users;
use crate::view::NodeView;

pub use self::dir::NodeDir;
use self::handles::first_failure;
pub use self::handles::{NodeHandles, StopHandle, StopMode, StopOrder};
use self::start::{raft_parent, recovery_state, settle_standby_of, start_raft};

mod dir;
mod handles;
mod start;

/// Answers of voters that wait for the confirmer.
const ANSWERS_MAX: usize = 1024;

#[derive(Debug, Clone)]
pub struct NodeConfig {
    pub name: NodeName,
    pub data_dir: PathBuf,
    /// `host:port` at which other nodes reach it.
    pub address: String,
    /// The members of a new cluster. Empty: the node joins a cluster, or waits for one that it belongs to already.
    pub initial_cluster: InitialCluster,
    /// Members of an existing cluster that a new node asks to add it, `host:port` for other nodes.
    pub join: Vec<String>,
    pub auto_join: Option<AutoJoin>,
    /// How long the node listens for an existing cluster before it creates one; `None` for what suits the network.
    pub creation_wait: Option<Duration>,
    /// The clusters whose backups do not keep this node from creating an empty one.
    pub ignore_backups_of: Vec<SystemId>,
    /// How long the node runs a new release before the cluster version may rise.
    pub trial_period: Duration,
    /// The archive that the node follows, until its data is promoted.
    pub standby_of: Option<StandbyOf>,
    /// Opens an encrypted repository.
    pub archive_key_file: Option<Arc<Path>>,
    /// Of a new cluster.
    pub segment_size: SegmentSize,
    /// Of a new cluster.
    pub settings: Settings,
    /// Of a new cluster, and of this node until it has a cluster with users.
    pub initial_admin: Option<InitialAdmin>,
    /// What the node becomes when it joins.
    pub kind: MemberKind,
    /// Whether this node runs the shell commands that settings give.
    pub allow_shell_commands: bool,
    /// Whether a call may give a new shell command or password file.
    pub accepts_shell_commands: bool,
    /// Free space that is kept for recovery, in bytes; `None` for what suits the disk.
    pub disk_reserve: Option<u64>,
    pub memory: MemoryPlan,
    /// The files that the store may keep open.
    pub store_files_max: usize,
    pub tags: Tags,
    pub exposure: Exposure,
}

impl NodeConfig {
    /// Where this node archives in the cluster `state`; `None` if WAL is not archived.
    pub(crate) fn archive_location(&self, state: &ClusterState) -> Option<ArchiveLocation> {
        ArchiveLocation::of(state, &self.name, self.archive_key_file.as_deref())
    }

    pub(crate) fn restore(&self) -> Option<&InitialRestore> {
        self.auto_join.as_ref()?.restore.as_ref()
    }
}

/// Sees what the engine and the mesh do, for metrics and traces.
pub trait NodeObserver: Send + Sync + 'static {
    /// Called before the engine takes its first commit.
    fn engine_opened(&self, engine: &Engine);

    /// See [`crate::agent::upstream::SendObserver`].
    fn sending(&self, standby: NodeId, piece: Range<Lsn>, read_began: Instant) -> Vec<Mark>;

    fn heartbeat_answered(&self, peer: NodeId, round_trip_ms: u64);

    /// The stream of heartbeats to `peer` has broken, or could not be opened.
    fn heartbeat_failed(&self, peer: NodeId);
}

/// Why a node ended without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    Stopped,
    /// Its restored data was promoted, or it has taken over as a spare: the next start creates the cluster.
    Promoted,
    /// An operator wants it to start again, or its admission, `auto_join` or damaged data needs that.
    Restarting,
}

/// A running node. See the module.
pub struct Node {
    handles: Arc<NodeHandles>,
    segment_size: SegmentSize,
    known_system_id: SystemId,
    /// The node has started with restored data, for which it creates a cluster.
    is_restored: bool,
    loss: Option<Loss>,
    agent: Agent,
    events: mpsc::Receiver<MeshEvent>,
    /// Runs instead of the agent.
    recovery: Option<RestoredNode>,
    /// The calls that ask a spare to take over; `None` if `recovery` takes them.
    promotions: Option<Callers>,
}

impl Node {
    /// Its [`MeshService`] and the one of Raft must be served for the others to hear it. `stop` ends [`Node::run`];
    /// `stop_serving`, which comes later, ends what answers the others.
    pub async fn start(
        mut config: NodeConfig,
        dir: NodeDir,
        observer: Arc<dyn NodeObserver>,
        stop: CancellationToken,
        stop_serving: CancellationToken,
    ) -> Result<Self, NodeError> {
        let NodeDir { machine, data_dir, space, checkpoints, lost_raft_state: LostRaftState { loss, has_lost_raft } } =
            dir;
        let is_restored = data_dir.new_cluster().is_some();
        if is_restored {
            config.initial_cluster = InitialCluster::from([(config.name.clone(), config.address.clone())]);
            config.join.clear();
            // A spare that was recovered is the only voter of its new cluster.
            if config.kind == MemberKind::NonVoter {
                config.kind = MemberKind::Regular;
            }
        }
        let identity = data_dir.identity();
        let (segment_size, known_system_id) = (identity.segment_size, identity.system_id);
        let me = LocalNode { node_id: identity.node_id, incarnation: Incarnation::new(random_u64()?) };
        tracing::info!(name = %config.name, node_id = %me.node_id, incarnation = %me.incarnation,
            data_dir = %config.data_dir.display(), "starting");
        data_dir.warn_of_other_owner();
        let path = data_dir.path().to_owned();
        let peer_filter = Arc::new(PeerFilter::new(me, run_blocking(move || admission::read_marks(&path)).await));
        let control = start_raft(&config, loss.as_ref(), &data_dir, &machine.dialer, Arc::clone(&peer_filter)).await?;
        distance::follow(machine.dialer.clone(), control.state());
        // The next start checks it, when the node knows its history again.
        config.standby_of.take_if(|_| has_lost_raft);
        settle_standby_of(&mut config, &data_dir, &control).await?;
        let recovery_state = recovery_state(&config, &data_dir);
        // Before the port is served: what this node has promised binds its first answer to a heartbeat.
        let (files, path) = (Arc::clone(&machine.files), data_dir.path().to_owned());
        let is_member = known_system_id != SystemId::default();
        let promises = match run_blocking(move || PromiseFile::open(files, &path, is_member)).await {
            Err(_) if loss.is_some() => PromiseFile::unknown(Arc::clone(&machine.files), data_dir.path()),
            opened => opened?,
        };
        let seed_wait = SeedWait::open(Arc::clone(&machine.files), data_dir.path()).await;
        let path = data_dir.path().to_owned();
        let reseeded = run_blocking(move || Order::read(&path.join(RESEEDED))).await?;
        let files = Arc::clone(&machine.files);
        let path = data_dir.path().to_owned();
        let lifecycle = run_blocking(move || KnownSuccessors::open(&*files, &path, known_system_id)).await;
        let lifecycle =
            lifecycle.map_err(|error| NodeError::Failed(format!("cannot read the file successors: {error}")))?;
        let files = Arc::clone(&machine.files);
        let path = data_dir.path().to_owned();
        let trial_period = config.trial_period;
        let trial = Arc::new(run_blocking(move || Trial::open(files, &path, trial_period)).await);
        let promised = promises.get();
        let voter_state = watch::Sender::new(VoterState {
            system_id: known_system_id,
            sealed: promised.sealed,
            voters_version: None,
            grants: Grants::at_start(promised.lease_ms, boot_ms(&*machine.clock)),
        });
        let outgoing = watch::Sender::new(OutgoingHeartbeat::default());
        let (voter, applied) = (voter_state.subscribe(), control.state());
        peer_filter
            .connect(Sources { raft: control.stored(), applied, voter, outgoing: outgoing.subscribe() }, promised);
        tokio::spawn(admission::keep_marks(Arc::clone(&peer_filter), config.data_dir.clone(), stop_serving.clone()));
        let (events_tx, events) = mpsc::channel(EVENTS_MAX);
        let (answers_tx, answers) = mpsc::channel(ANSWERS_MAX);
        let (fresh, confirmed) = watch::channel(None);
        let mesh = MeshHandles {
            me,
            machine: machine.clone(),
            peer_filter: Arc::clone(&peer_filter),
            outgoing: outgoing.subscribe(),
            voter_state: voter_state.clone(),
            removed: watch::Sender::default(),
            events: events_tx,
            answers: answers_tx,
            confirmed,
            heard: Arc::default(),
            last_replies: Arc::default(),
            waiting_for: watch::Sender::default(),
            foreign_heartbeats: Default::default(),
            lifecycle: Arc::new(lifecycle),
            address: config.address.as_str().into(),
            observer: Some(Arc::clone(&observer)),
        };
        let sending = Arc::clone(&observer);
        let on_send = move |standby, piece, read_began| sending.sending(standby, piece, read_began);
        let is_recovering = recovery_state.is_some();
        let access = users::at_start(&config, &data_dir, &control).await?;
        let view = NodeView {
            cluster: Arc::new(ClusterState { access, ..ClusterState::default() }),
            leadership: control.leadership().get(),
            recovery: recovery_state,
            has_lost_users: has_lost_raft,
            gate: config.exposure.gate(config.initial_admin.as_ref()),
            archive_key_file: config.archive_key_file.clone(),
            ..NodeView::starting(me.node_id)
        };
        let (promoter, promotions) = Promoter::new();
        let handles = Arc::new(NodeHandles {
            tags: watch::Sender::new(config.tags.clone()),
            objection: watch::Sender::new(objection::at_start(&config).filter(|_| !is_member && !is_restored)),
            config,
            me,
            is_new: known_system_id == SystemId::default(),
            confirmer: Confirmer::spawn(
                me.node_id,
                outgoing.clone(),
                answers,
                fresh,
                Arc::clone(&machine.clock),
                stop_serving.clone(),
            ),
            machine,
            control,
            upstream: Arc::new(Upstream::new(Box::new(on_send), Some(Arc::clone(&peer_filter)))),
            peer_filter,
            seed_sender: Arc::new(SeedSender::new(Arc::clone(&checkpoints), SeedSenderSettings::default())),
            checkpoints,
            trial,
            space,
            view: watch::Sender::new(Arc::new(view)),
            outgoing,
            voter_state,
            mesh,
            observer,
            promoter,
            stop_order: watch::Sender::new(None),
            left_behind: watch::Sender::new(None),
            checking_stop: RwLock::new(()),
            switching_over: Mutex::new(()),
            failure: watch::Sender::new(None),
            paths: vanish::WatchedPaths::default(),
            archiver: StopHandle::with(&stop),
            problems: Default::default(),
            server_facts: Default::default(),
            stop,
            stop_serving,
        });
        let restored = data_dir.recovery().cloned();
        let (recovery, promotions) = match is_recovering {
            true => (Some(RestoredNode::new(Arc::clone(&handles), promotions, restored)), None),
            false => (None, Some(promotions)),
        };
        let opener = DataOpener::new(Arc::clone(&handles), data_dir);
        let agent = Agent::new(Arc::clone(&handles), opener, promises, seed_wait, reseeded);
        Ok(Self { handles, segment_size, known_system_id, is_restored, loss, agent, events, recovery, promotions })
    }

    pub fn handles(&self) -> &Arc<NodeHandles> {
        &self.handles
    }

    /// Answers the heartbeats of other nodes, and who this one is.
    pub fn mesh_service(&self) -> MeshService {
        let (handles, segment_size, known) = (Arc::clone(&self.handles), self.segment_size, self.known_system_id);
        let identify = move || handles.identity(segment_size, known);
        MeshService::new(self.handles.mesh.clone(), Box::new(identify), self.handles.stop_serving.clone())
    }

    /// Adds new nodes to the cluster.
    pub fn join_service(&self) -> JoinService {
        JoinService::new(Arc::clone(&self.handles))
    }

    /// Runs until `stop`, or until the node must not go on.
    pub fn run(&mut self) -> LocalBoxFuture<'_, Result<ExitReason, NodeError>> {
        // The box makes rustc compile the agent once, here, instead of in each crate that awaits this.
        Box::pin(self.run_to_end())
    }

    async fn run_to_end(&mut self) -> Result<ExitReason, NodeError> {
        let mut raft_failure = self.handles.control.failure();
        let mut data_failure = self.handles.failure.subscribe();
        let recovery = self.recovery.take();
        let is_restored = self.is_restored;
        let loss = self.loss.take();
        let (node, agent, events) = (&self.handles, &mut self.agent, &mut self.events);
        // The parts that a running node never moves.
        let dir = &node.config.data_dir;
        let _watching =
            node.paths.add([dir.clone(), dir.join(LOCK), raft_parent(&node.config, loss.as_ref()).join(RAFT)]);
        let exposed = node.config.exposure.guard(node.view.subscribe());
        let running = async {
            match node.stop.run_until_cancelled(admission::admit(node, loss, events)).await.transpose()? {
                None => return Ok(ExitReason::Stopped),
                Some(Verdict::StartAgain) => return Ok(ExitReason::Restarting),
                Some(Verdict::Admitted) => {}
            }
            if let Some(recovery) = recovery {
                return recovery.run().await;
            }
            tokio::select! {
                biased;
                ended = agent.run(events) => ended.map(|()| ExitReason::Stopped).map_err(|error| match error {
                    AgentError::Node(error) => *error,
                    error @ (AgentError::Promise(_) | AgentError::Action { .. } | AgentError::Raft) => {
                        NodeError::Failed(error.to_string())
                    }
                }),
                ended = Box::pin(automatic::run(node, is_restored)), if node.config.auto_join.is_some() => {
                    ended.map(|()| ExitReason::Restarting)
                }
            }
        };
        let mut callers = self.promotions.take();
        let mut takeover = None;
        let leaving = async {
            if let Some(callers) = &mut callers {
                takeover = Some(spare::wait_for_promotion(node, callers).await);
                node.stop.cancel();
            }
            std::future::pending::<Infallible>().await
        };
        let mut conflict = None;
        let outcome = tokio::select! {
            // A conflict comes first, because other parts fail as a result of it.
            biased;
            found = node.peer_filter.late_conflict() => {
                conflict = Some(found);
                Ok(ExitReason::Restarting)
            }
            ended = running => ended,
            never = leaving => match never {},
            error = node.paths.vanished() => Err(error),
            error = exposed => Err(error.into()),
            Some(why) = first_failure(&mut raft_failure) => Err(NodeError::Failed(why)),
            Ok(why) = data_failure.wait_for(Option::is_some) => Err(NodeError::Failed(why.clone().unwrap_or_default())),
        };
        self.handles.upstream.stop_serving();
        if let (Some(promotion), Some(callers), Ok(ExitReason::Stopped)) = (takeover, callers, &outcome) {
            return Ok(spare::take_over(node, callers, promotion, self.agent.close_data()).await);
        }
        if let Some(engine) = self.agent.engine() {
            // However it ended: nothing more is acknowledged.
            engine.set_confirmed_until(None);
            if outcome.is_ok()
                && let Err(error) = run_blocking(move || engine.stop()).await
            {
                tracing::warn!(error = with_causes(&error), "the engine did not stop cleanly: the next start recovers");
            }
        }
        if let Some(conflict) = conflict {
            admission::record(&self.handles, conflict).await?;
        }
        let Err(error) = outcome else { return outcome };
        let cause = node.paths.cause_of(error).await;
        if matches!(cause, NodeError::Vanished { .. }) {
            vanish::tell_others(node).await;
        } else if let Some(engine) = self.agent.engine() {
            let node = Arc::clone(node);
            if run_blocking(move || Self::record_damage(&node, &engine)).await {
                tracing::error!(error = %cause, "a file of this node is damaged or unreadable, so this server starts again");
                return Ok(ExitReason::Restarting);
            }
        }
        Err(cause)
    }

    /// If the engine has failed on a damaged or unreadable file, records that for the next start, and returns true (INV-DURABLE). Blocks on IO.
    fn record_damage(node: &NodeHandles, engine: &Engine) -> bool {
        let found = match (engine.failure().get(), engine.wal().failure().get()) {
            (Some(failure), _) if engine.mark_failed_store(&failure) => return true,
            (Some(failure), _) if failure.is_file_fault() => with_causes(&*failure),
            (_, Some(failure)) if failure.is_file_fault() => with_causes(&*failure),
            (Some(_) | None, Some(_) | None) => return false,
        };
        let path = node.config.data_dir.join(DAMAGE_FOUND);
        if let Err(error) = replace_file(&*node.machine.files, &path, format!("{found}\n").as_bytes()) {
            tracing::error!(%error, "cannot record the fault of the data");
            return false;
        }
        true
    }

    pub async fn stop(self) {
        if let Err(error) = self.handles.control.shutdown().await {
            tracing::warn!(%error, "raft did not stop in order");
        }
    }
}
