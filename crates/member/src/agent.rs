//! The failover agent: the one task that gives the node its role.
//!
//! Everything that can change the role arrives as an event: the applied cluster state, Raft leadership, messages of the
//! other nodes, the end of an action, a tick. After each event the agent asks the pure rules what to do ([`reconcile`];
//! on the Raft leader also [`plan`](understudy_rules::plan::plan)) and carries it out. It decides nothing itself. An
//! action that blocks runs beside the task, one at a time, and its end is an event: while a disk hangs in a seal,
//! beats, confirmations and the planner go on.
//!
//! The agent runs as long as the process. The engine comes and goes: there is none until the node is a member and its
//! data is open, nor while seeded data takes the place of the old. Without an engine the agent only follows the cluster
//! state and the other nodes. A witness never has one: it votes, seals and confirms, and leads elections.
//!
//! A seal is on disk before this node answers by it ([`VoterState`](crate::mesh::VoterState)) and before it is reported
//! (INV-FENCED). A timeline is opened at most once by this process (INV-ONE-PRIMARY).

mod act;
mod archive;
mod cascade;
mod data;
mod done;
mod events;
mod follow;
mod lead;
mod members;
mod observe;
mod outage;
mod primary;
mod seeding;
mod settings;
mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use understudy_engine::{Engine, Hold};
use understudy_raft::Leadership;
use understudy_replication::{ReceiverStatus, ReceiverTiming};
use understudy_rules::disk::FlushWatch;
use understudy_rules::observation::{FetchOrder, NodeReport};
use understudy_rules::reconcile::{Following, reconcile};
use understudy_rules::settings::Settings;
use understudy_rules::state::ClusterState;
use understudy_types::{Lsn, NodeId, TimelineId, WatchExt, WatchReceiverExt};

use crate::identity::DataDirError;
use crate::mesh::MeshEvent;
use crate::node::{NodeError, NodeHandles};
use crate::promises::{PromiseFile, Promises};

pub(crate) use data::close;

use archive::Archiving;
use cascade::Relay;
use data::{Data, DataOpener};
use done::Done;
use lead::Leading;
use outage::Outage;
use primary::Primary;
use seeding::Seeding;
use table::Table;

/// How often the agent runs without an event: timeouts are noticed this late at most.
const TICK: Duration = Duration::from_millis(50);
/// Ends of actions that wait for the agent.
const DONE_MAX: usize = 16;

/// Why the agent ended. The process must exit: recovery starts over from the disk.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("a promise to the other nodes cannot be made durable: {0}")]
    Promise(#[from] DataDirError),
    /// The WAL or the store failed in the middle of an action.
    #[error("{action} failed for good: {why}")]
    Action { action: &'static str, why: String },
    #[error("raft ended")]
    Raft,
    /// The data does not open.
    #[error(transparent)]
    Node(Box<NodeError>),
}

/// A walreceiver at work.
struct Follower {
    following: Following,
    /// `None` if the WAL comes from the primary itself.
    relay: Option<Relay>,
    /// Other standbys can stream from this one.
    is_serving: bool,
    stop: CancellationToken,
    status: watch::Receiver<ReceiverStatus>,
    task: JoinHandle<()>,
}

/// An action under way.
struct Busy {
    /// For a fetch.
    order: Option<FetchOrder>,
    cancel: CancellationToken,
}

pub struct Agent {
    node: Arc<NodeHandles>,
    /// `None` while the data is closed, and on a witness.
    data: Option<Data>,
    /// This node is a member that holds no data.
    is_witness: bool,
    /// `None` while a task opens the data with it.
    opener: Option<DataOpener>,
    flush_watch: FlushWatch,

    cluster: Arc<ClusterState>,
    /// The settings that were applied last.
    settings: Option<Settings>,
    receiver_timing: watch::Sender<ReceiverTiming>,
    leadership: Leadership,
    table: Table,
    dialers: BTreeMap<NodeId, (String, CancellationToken)>,

    /// `None` while a blocking action uses it.
    promise_file: Option<PromiseFile>,
    /// The promises that were last written to disk.
    promises: Promises,
    seal_complete: bool,
    /// The last timeline that this process opened or tried to open: never again (INV-ONE-PRIMARY).
    opened: Option<TimelineId>,
    failed_to_open: Option<TimelineId>,
    could_not_fetch: Option<TimelineId>,
    without_standbys: Option<TimelineId>,
    stays_out: Option<String>,
    /// Set when another node reports that this node is no longer a member: the reason.
    removed: Option<String>,
    /// The last upstream on the present timeline does not have the WAL that comes next.
    wal_gone: bool,
    seeding: Option<Seeding>,
    /// The node was seeded and does not stream yet: the other nodes keep WAL from here on.
    seeded_from: Option<Lsn>,
    /// WAL that is kept here for nodes that are being seeded.
    wal_holds: BTreeMap<NodeId, (Lsn, Hold)>,
    archiving: Archiving,
    follower: Option<Follower>,
    /// The last relay that failed to send WAL to this standby, and when.
    failed_relay: Option<(NodeId, Instant)>,
    primary: Option<Primary>,
    fetch_order: Option<FetchOrder>,

    busy: Option<Busy>,
    clearing_damage: bool,
    done: mpsc::Receiver<Done>,
    done_tx: mpsc::Sender<Done>,
    leading: Leading,
    outage: Outage,

    /// The start of the millisecond clock that the rules use.
    began: Instant,
    /// When the present timeline or election was first seen.
    phase_since: Instant,
    /// The last report that was sent.
    published: Option<Arc<NodeReport>>,
    published_at: Instant,
}

impl Agent {
    /// The node has no role until [`Agent::run`] finds one.
    pub(crate) fn new(node: Arc<NodeHandles>, opener: DataOpener, promise_file: PromiseFile) -> Self {
        let (done_tx, done) = mpsc::channel(DONE_MAX);
        let now = Instant::now();
        let leadership = node.control.leadership().get();
        let cluster = Arc::new(node.control.state().get().state.clone());
        Self {
            cluster,
            data: None,
            is_witness: false,
            opener: Some(opener),
            flush_watch: FlushWatch::default(),
            settings: None,
            receiver_timing: watch::Sender::new(ReceiverTiming::default()),
            leading: Leading::since(leadership.is_leader.then_some(now)),
            outage: Outage::default(),
            leadership,
            table: Table::default(),
            dialers: BTreeMap::new(),
            promises: promise_file.get(),
            promise_file: Some(promise_file),
            seal_complete: false,
            opened: None,
            failed_to_open: None,
            could_not_fetch: None,
            without_standbys: None,
            stays_out: None,
            removed: None,
            wal_gone: false,
            seeding: None,
            seeded_from: None,
            wal_holds: BTreeMap::new(),
            archiving: Archiving::start(&node),
            follower: None,
            failed_relay: None,
            primary: None,
            fetch_order: None,
            busy: None,
            clearing_damage: false,
            done,
            done_tx,
            began: now,
            phase_since: now,
            published: None,
            published_at: now,
            node,
        }
    }

    /// The engine, while the data is open.
    pub(crate) fn engine(&self) -> Option<Engine> {
        self.data.as_ref().map(|data| data.engine.clone())
    }

    /// Runs until the node stops, or must not go on.
    pub(crate) async fn run(&mut self, events: &mut mpsc::Receiver<MeshEvent>) -> Result<(), AgentError> {
        let mut states = self.node.control.state();
        let mut leadership = self.node.control.leadership();
        let stop = self.node.stop.clone();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let applied = states.get_and_update();
        self.on_state(&applied).await;
        loop {
            let is_urgent = tokio::select! {
                // In this order: a proposal ends after the state has changed, and the next one is planned against the
                // new state.
                biased;
                () = stop.cancelled() => break,
                changed = states.changed() => {
                    changed.map_err(|_| AgentError::Raft)?;
                    let applied = states.get_and_update();
                    self.on_state(&applied).await;
                    true
                }
                changed = leadership.changed() => {
                    changed.map_err(|_| AgentError::Raft)?;
                    let now = leadership.get_and_update();
                    self.on_leadership(now);
                    true
                }
                done = self.done.recv() => match done {
                    Some(done) => { self.on_done(done).await?; true }
                    None => true,
                },
                _ = tick.tick() => true,
                event = events.recv() => match event {
                    Some(event) => self.on_event(&event),
                    None => break,
                },
            };
            if is_urgent {
                self.step().await;
            }
        }
        self.step_down("the server stops").await;
        if let Some(task) = self.stop_following()
            && let Err(error) = task.await
        {
            tracing::warn!(%error, "the walreceiver did not end cleanly");
        }
        Ok(())
    }

    async fn step(&mut self) {
        let engine = self.engine();
        if engine.is_none() && !self.is_witness {
            // Without data a node plans no elections. A new cluster has nothing to plan yet.
            self.node.control.set_fit_to_lead(self.node.is_new && self.published.is_none());
            self.open_data();
            self.repeat_report();
            return;
        }
        if let Some(engine) = &engine {
            self.update_disk(engine);
            self.update_primary();
            self.cancel_stale_fetch();
            self.remove_ended_follower();
            self.update_wal_gone();
            self.update_relay();
            self.serve_other_standbys(engine);
            self.hold_wal_for_seeds(engine);
            self.update_archive(engine);
            self.hold_history_for_scans(engine);
            self.continue_seeding();
        }
        self.promise_lease();
        self.node.control.set_fit_to_lead(self.is_fit_to_lead());
        let engine = engine.as_ref();
        let state = self.node_state(engine);
        if self.busy.is_none() {
            for action in reconcile(&state, &self.cluster) {
                self.act(engine, action).await;
            }
        }
        self.lead(engine);
        self.record_outage();
        self.publish_report(engine);
        self.swap_data_if_seeded();
    }

    fn update_primary(&mut self) {
        let (timeout, now) = (self.primary_timeout(), Instant::now());
        let heard = self.table.hears(timeout, now).len();
        let Some(primary) = &mut self.primary else { return };
        primary.update_confirmation(self.node.confirmer.is_confirmed(), now);
        let reason = self.cluster.primary().map_or("", |entry| &entry.reason);
        // It stays after this node has sealed, so that the election prefers another one.
        self.without_standbys = primary.lacks_standbys(heard, reason, timeout, now).then_some(primary.timeline);
    }

    fn now_ms(&self) -> u64 {
        self.ms_of(Instant::now())
    }

    fn ms_of(&self, at: Instant) -> u64 {
        let since = at.saturating_duration_since(self.began);
        u64::try_from(since.as_millis()).expect("a process lives less than 584 million years")
    }
}
