//! The failover agent: the one task that gives the node its role.
//!
//! Everything that can change the role arrives as an event: the applied cluster state, Raft leadership, messages of the
//! other nodes, the end of an action, a tick. After each event the agent asks the pure rules what to do ([`reconcile`];
//! on the Raft leader also [`plan`](understudy_rules::failover::plan::plan)) and carries it out; see
//! [`Agent::step`]. The rules decide every role, seal and promotion. The agent decides only about its own work: when it retries,
//! and when it restarts a walreceiver. An action that blocks runs beside the task, one at a time, and its end is an event: while a disk hangs in a seal,
//! heartbeats, confirmations and the planner go on.
//!
//! The agent runs as long as the process. The engine comes and goes: there is none until the node is a member and its
//! data is open, nor while seeded data takes the place of the old. Without an engine the agent only follows the cluster
//! state and the other nodes. A witness never has one: it votes, seals and confirms, and leads elections. So does a
//! node whose data does not open.
//!
//! A seal is on disk before this node answers by it ([`VoterState`](crate::mesh::VoterState)) and before it is reported
//! (INV-SEALED). A timeline is opened at most once by this process (INV-ONE-PRIMARY).

mod act;
mod archive;
mod conditions;
mod data;
mod done;
mod election_trace;
mod events;
mod follow;
mod lead;
mod observe;
mod outage;
mod publish;
mod role;
mod seeding;
mod settings;
mod standby;
pub mod standby_stats;
pub mod sync_list;
mod table;
pub mod tags;
mod tasks;
pub mod upstream;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use understudy_engine::Engine;
use understudy_raft::Leadership;
use understudy_rules::failover::plan::is_fit_to_lead;
use understudy_rules::failover::reconcile::reconcile;
use understudy_rules::health::assess::Assessment;
use understudy_rules::health::observation::{FetchOrder, NodeReport, PassedOver, StreamState};
use understudy_rules::health::silence::{CHECK_MS, SilenceWatch, is_idle};
use understudy_rules::health::slow_disk::faster_standbys;
use understudy_rules::members::cascade::RelayChoice;
use understudy_rules::state::ClusterState;
use understudy_types::{WatchExt, WatchReceiverExt, millis};

use crate::directory::identity::DataDirError;
use crate::directory::promises::PromiseFile;
use crate::directory::reseed::Order;
use crate::directory::seed_wait::SeedWait;
use crate::mesh::MeshEvent;
use crate::node::{NodeError, NodeHandles};

pub(crate) use data::close;

use act::FencingState;
use archive::ArchiverHandle;
use conditions::Conditions;
use data::{DataOpener, Storage};
use election_trace::ElectionTrace;
use lead::Leader;
use observe::ProgressWatches;
use outage::Outage;
use publish::Publisher;
use role::{Attempts, Role};
use seeding::Repair;
use settings::AppliedSettings;
use table::Table;
use tasks::Tasks;

/// How often the agent runs without an event, unless the cluster is idle: timeouts are noticed this late at most.
const TICK: Duration = Duration::from_millis(CHECK_MS);

/// Why the agent ended. The process must exit: recovery starts over from the disk.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("a promise to the other nodes cannot be made durable: {0}")]
    Promise(#[from] DataDirError),
    /// The WAL or the store failed in the middle of an action.
    #[error("{action} failed permanently: {why}")]
    Action { action: &'static str, why: String },
    #[error("raft ended")]
    Raft,
    /// The data does not open.
    #[error(transparent)]
    Node(Box<NodeError>),
}

/// What this node has learned from Raft and from the Raft leader.
struct Orders {
    leadership: Leadership,
    /// When the current timeline or election was first seen.
    phase_since: Instant,
    fetch: Option<FetchOrder>,
    /// Set when another node reports that this node is no longer a member: the reason.
    removed: Option<String>,
}

pub struct Agent {
    node: Arc<NodeHandles>,
    tasks: Tasks,

    // What the node knows.
    cluster: Arc<ClusterState>,
    orders: Orders,
    /// As of the beginning of the last step.
    conditions: Conditions,
    table: Table,
    progress: ProgressWatches,
    silence: SilenceWatch,
    /// The assessment at the end of the last step.
    health: Arc<Assessment>,

    // What the node is.
    storage: Storage,
    fencing: FencingState,
    role: Role,
    /// `None` unless this node leads Raft.
    leader: Option<Leader>,
    /// Outlasts the leadership, which often moves after a promotion.
    passed_over: Option<PassedOver>,
    attempts: Attempts,
    relay: RelayChoice,
    repair: Repair,

    // What it does for others.
    settings: AppliedSettings,
    archiving: ArchiverHandle,
    outage: Outage,
    publisher: Publisher,
    trace: ElectionTrace,
}

impl Agent {
    /// The node has no role until [`Agent::run`] finds one.
    pub(crate) fn new(
        node: Arc<NodeHandles>,
        opener: DataOpener,
        promise_file: PromiseFile,
        seed_wait: SeedWait,
        reseeded: Option<Order>,
    ) -> Self {
        let leadership = node.control.leadership().get();
        Self {
            tasks: Tasks::new(),
            cluster: Arc::new(node.control.state().get().state.clone()),
            leader: leadership.is_leader.then(Leader::new),
            orders: Orders { leadership, phase_since: Instant::now(), fetch: None, removed: None },
            conditions: Conditions::default(),
            passed_over: None,
            table: Table::new(),
            progress: ProgressWatches::default(),
            silence: SilenceWatch::default(),
            health: Arc::default(),
            storage: Storage::closed(opener),
            fencing: FencingState::new(promise_file),
            role: Role::Idle,
            attempts: Attempts::default(),
            relay: RelayChoice::default(),
            repair: Repair::new(seed_wait, reseeded),
            settings: AppliedSettings::default(),
            archiving: ArchiverHandle::start(&node),
            outage: Outage::default(),
            publisher: Publisher::default(),
            trace: ElectionTrace::default(),
            node,
        }
    }

    /// The engine, while the data is open.
    pub(crate) fn engine(&self) -> Option<Engine> {
        self.storage.engine().cloned()
    }

    /// Runs until the node stops, or must not go on.
    pub(crate) async fn run(&mut self, events: &mut mpsc::Receiver<MeshEvent>) -> Result<(), AgentError> {
        let mut states = self.node.control.state();
        let mut leadership = self.node.control.leadership();
        let stop = self.node.stop.clone();
        let mut tick = pin!(tokio::time::sleep(Duration::ZERO));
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
                done = self.tasks.next() => {
                    self.trace_done(&done);
                    self.on_done(done).await?;
                    true
                }
                () = &mut tick => true,
                event = events.recv() => match event {
                    Some(event) => self.on_event(&event),
                    None => break,
                },
            };
            if is_urgent {
                self.step().await;
                tick.as_mut().reset(Instant::now() + self.plan_pause());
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

    /// The time until the next step, unless an event comes first. An idle node sleeps until its next report is due.
    fn plan_pause(&mut self) -> Duration {
        if !self.storage.takes_part() {
            return TICK;
        }
        let is_idle = !self.tasks.is_busy() && is_idle(&self.cluster, &self.health);
        let limits = [self.publisher.until_due(), self.until_overdue(), (!is_idle).then_some(TICK)];
        let pause = limits.into_iter().flatten().min().unwrap_or(TICK);
        self.silence.pause(millis(pause));
        pause
    }

    /// One round of work, after an event or a tick. Each phase relies on those before it.
    async fn step(&mut self) {
        // 1. Read what other tasks change, once, so that the step reports what it has enforced.
        self.conditions = Conditions::read(&self.node, &self.cluster);
        if !self.storage.takes_part() {
            return self.wait_for_data();
        }
        let engine = self.engine();
        let engine = engine.as_ref();
        self.progress.check(engine, self.orders.leadership.last_applied, &self.health, self.table.now_ms());

        // 2. Bring the data side in line with the cluster state, before an action lets the engine write or receive.
        if let Some(engine) = engine {
            self.enforce_conditions(engine);
            self.tend_role(engine);
            self.serve_others(engine);
        }
        self.promise_lease();

        // 3. Move toward the role that the cluster state assigns: seal, fetch, open, follow or seed.
        self.reconcile_role(engine).await;

        // 4. Report on this node as the actions have left it, and assess all nodes with that report.
        let now = Instant::now();
        let report = Arc::new(self.report(engine, now));
        self.assess(engine, Arc::clone(&report), now);

        // 5. On the Raft leader, plan from that assessment.
        self.lead();

        // 6. Tell the services of this node, and then the others, who also get the fetch order of the plan.
        self.announce(engine, report, now);

        // 7. Close or reopen the data last, so that a seal goes first, and the others have the report meanwhile.
        self.swap_data_if_seeded();
        self.retry_data();
    }

    /// The whole step of a node that is no member yet, or whose data is being opened or replaced.
    fn wait_for_data(&mut self) {
        // Without data a node plans no elections. A new cluster has nothing to plan yet.
        self.node.control.set_fit_to_lead(self.node.is_new && !self.publisher.has_published());
        self.silence.restart();
        self.publish_users();
        self.open_data(None);
        self.publisher.repeat(&self.node.outgoing);
    }

    /// The fence must hold before a timeline is opened, and the delay before WAL is received.
    fn enforce_conditions(&mut self, engine: &Engine) {
        engine.set_space(self.conditions.space);
        engine.set_fenced(self.conditions.fence.is_some());
        engine.set_apply_delay(self.apply_delay());
        if let Some(shown) = self.storage.shown() {
            shown.update(&self.node, engine, &self.cluster);
        }
    }

    /// Looks after the work of the present role, and ends a fetch that the election no longer wants.
    fn tend_role(&mut self, engine: &Engine) {
        self.update_primary(engine);
        self.update_standby(engine);

        let election = self.cluster.election.as_ref().map(|it| it.timeline.max(self.table.highest_seal(&self.cluster)));
        self.tasks.cancel_outdated_fetch(election, self.orders.fetch);
    }

    /// Keeps the WAL and the history that seeds, standbys, the archive and scans need, and continues the seed of this node.
    fn serve_others(&mut self, engine: &Engine) {
        self.repair.hold_wal_for_others(engine, &self.cluster, &self.table);
        self.keep_wal_for_members(engine);
        self.update_archive(engine);
        self.hold_history_for_scans(engine);

        let now_ms = self.table.now_ms();
        self.repair.continue_seeding(&self.node, engine, &self.cluster, &self.health, &self.tasks, now_ms);
    }

    /// Only one action runs beside the agent. Its end causes a step, in which the rules ask for the rest again.
    async fn reconcile_role(&mut self, engine: Option<&Engine>) {
        if self.tasks.is_busy() {
            return;
        }
        for action in reconcile(&self.node_state(engine), &self.cluster) {
            self.trace_action(&action);
            self.act(engine, action).await;
            if self.tasks.is_busy() {
                return;
            }
        }
    }

    fn lead(&mut self) {
        let is_fit = self.repair.seeded().is_none() && is_fit_to_lead(&self.cluster, &self.health);
        self.node.control.set_fit_to_lead(is_fit);

        if let Some(leader) = &mut self.leader {
            leader.lead(&self.node.control, &self.cluster, &self.health, &self.tasks, &mut self.passed_over);
            self.orders.fetch = leader.order;
        }
    }

    fn announce(&mut self, engine: Option<&Engine>, report: Arc<NodeReport>, now: Instant) {
        if let Some(primary) = self.role.primary() {
            self.outage.record(&self.node, primary.timeline);
        }
        self.publish_view(engine, Arc::clone(&report), now);
        self.outage.observe(self.node.view.with(|view| view.has_confirmed_primary()), now);

        let fetch_order = self.leader.as_ref().and_then(|leader| leader.order);
        if self.publisher.publish(&self.node.outgoing, report, fetch_order) {
            self.node.confirmer.heartbeat();
        }
        self.trace_step();
    }

    fn apply_delay(&self) -> Duration {
        let member = self.cluster.members.get(&self.node.me.node_id);
        // A removed node keeps its delay.
        self.node.tags.with(|own| member.map_or(own, |member| &member.tags).apply_delay_with(own))
    }

    fn update_primary(&mut self, engine: &Engine) {
        let (timeout_ms, now_ms) = (self.cluster.settings.primary_timeout_ms, self.table.now_ms());
        let Role::Primary(primary) = &mut self.role else { return };
        primary.sync.set_starving(self.health.starving());
        let running = self.cluster.present_and_future_voters().filter(|node| self.health.runs(*node)).collect();
        primary.primary_health.update(
            self.node.confirmer.is_confirmed(),
            primary.sync.lacks_standbys(),
            running,
            now_ms,
        );
        self.attempts.without_standbys =
            primary.primary_health.lacks_standbys(timeout_ms, now_ms).then_some(primary.timeline);

        let wal = engine.wal();
        let has_faster = faster_standbys(&self.cluster, &self.health, millis(wal.sync_time())).next().is_some();
        let is_slow = primary.disk.check(has_faster, wal.end().lsn > wal.flushed().get(), now_ms);
        // The standbys stop streaming for the election, in which the finding must still count.
        if self.cluster.election.is_none() && self.table.highest_seal(&self.cluster) <= primary.timeline {
            self.attempts.slow_disk = is_slow.then_some(primary.timeline);
        }
    }

    /// Stops a walreceiver that has failed, cannot write, or should stream from another node. A later step starts the next one.
    fn update_standby(&mut self, engine: &Engine) {
        let refuses_wal = self.disk_refuses_wal();
        let Role::Standby(standby) = &mut self.role else { return };
        // The rules stop it only after the running action, which may hang on the same disk. Commits wait while it is connected.
        if refuses_wal {
            standby.interrupt();
        }
        if standby.has_failed() {
            tracing::error!("the walreceiver ended unexpectedly; it is started again");
            self.stop_following();
            return;
        }
        self.repair.check_stream(standby, &self.cluster);
        standby.serve_others(engine, &self.cluster, &self.node.upstream);
        let now_ms = self.table.now_ms();
        if let Some(relay) = standby.relay {
            // A stream that delivers nothing counts as none.
            let starves = self.health.starves_behind(self.node.me.node_id, relay);
            let stream = if starves { StreamState::Startup } else { standby.stream_state() };
            self.relay.check(relay, stream, standby.is_wal_gone(), now_ms);
        }
        if !self.tasks.is_busy()
            && (standby.is_interrupted() || standby.relay != self.relay.wanted(&self.cluster, &self.health, now_ms))
        {
            self.stop_following_and_wait();
        }
    }
}
