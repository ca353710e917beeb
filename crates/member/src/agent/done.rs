//! What the agent does when an action has ended that ran outside its task.

use tokio::time::Instant;
use understudy_engine::RejoinError;
use understudy_replication::FetchError;
use understudy_rules::health::assess::Health;
use understudy_rules::health::primary::PrimaryHealth;
use understudy_types::{Generation, Lsn, TimelineId};

use super::data::DataOpened;
use super::lead::LeaderStep;
use super::role::{Primary, Role};
use super::seeding::SeedAttempt;
use super::{Agent, AgentError};
use crate::agent::sync_list::SyncListHandle;
use crate::directory::promises::PromiseFile;
use crate::directory::reseed::Order;
use crate::error::NodeError;
use crate::mesh::confirmer::Claim;

/// What an action has written to the promise file.
pub enum PromiseChange {
    Seal,
    Damage { why: String, ordered_at: Option<Generation> },
    DamageCleared,
    Lease { lease_ms: u64 },
}

/// The result of work that ran outside the agent's task.
pub enum TaskResult {
    Promised { what: PromiseChange, file: Box<PromiseFile>, outcome: Result<(), AgentError> },
    SeedAttempted(SeedAttempt),
    DataOpened(DataOpened),
    DataSwapped(Result<(), NodeError>),
    Rejoined(Result<(), RejoinError>),
    Opened { timeline: TimelineId, outcome: Result<(), String> },
    StoppedFollowing,
    Fetched(Result<Lsn, FetchError>),
    Led(LeaderStep),
    ClearDamageProposed,
}

impl TaskResult {
    /// Whether the next action waits for this work.
    pub fn ends_action(&self) -> bool {
        !matches!(self, Self::SeedAttempted(_) | Self::Led(_) | Self::ClearDamageProposed)
    }
}

impl Agent {
    pub(super) async fn on_done(&mut self, done: TaskResult) -> Result<(), AgentError> {
        match done {
            TaskResult::StoppedFollowing => {}
            TaskResult::Led(step) => self.leader.iter_mut().for_each(|leader| leader.on_done(step)),
            TaskResult::ClearDamageProposed => self.fencing.is_clearing_damage = false,
            TaskResult::Promised { what, file, outcome } => {
                self.fencing.put_back(*file);
                outcome?;
                self.on_promised(what);
            }
            TaskResult::SeedAttempted(attempt) => self.repair.on_attempted(attempt, &self.cluster, self.table.now_ms()),
            TaskResult::DataOpened(opened) => self.on_data_opened(opened)?,
            TaskResult::DataSwapped(outcome) => {
                outcome.map_err(|error| AgentError::Node(Box::new(error)))?;
                tracing::info!("the new data has taken the place of the old");
            }
            TaskResult::Rejoined(outcome) => self.on_rejoined(outcome)?,
            TaskResult::Opened { timeline, outcome } => self.on_opened(timeline, outcome).await,
            TaskResult::Fetched(Ok(end)) => tracing::info!(%end, "fetched the missing wal"),
            TaskResult::Fetched(Err(cancelled @ FetchError::Cancelled { .. })) => tracing::info!(%cancelled),
            TaskResult::Fetched(Err(error)) => {
                tracing::warn!(%error, "cannot fetch the missing wal");
                self.attempts.could_not_fetch = Some(self.cluster.newest_timeline());
            }
        }
        Ok(())
    }

    fn on_promised(&mut self, what: PromiseChange) {
        let promises = self.fencing.promises;
        match what {
            PromiseChange::Seal => {
                self.publish_voter_state();
                self.fencing.is_seal_complete = true;
                self.node.upstream.set_sealed_for(promises.sealed);
                let wal_end = self.storage.engine().map(|engine| engine.wal().end()).unwrap_or_default();
                tracing::info!(timeline = %promises.sealed, %wal_end, "sealed");
            }
            PromiseChange::Damage { why, ordered_at } => {
                let system_id = self.cluster.system_id;
                let order =
                    ordered_at.map(|ordered_at| Order { system_id, ordered_at, damage_epoch: promises.damage_epoch });
                let Some(engine) = self.storage.engine() else { return };
                self.repair.start_seeding(why, order, &self.node, engine, &self.cluster, self.table.now_ms());
            }
            PromiseChange::DamageCleared => {
                tracing::info!(damage_epoch = promises.damage_epoch, "this node is no longer damaged");
            }
            PromiseChange::Lease { lease_ms } => {
                self.node.voter_state.send_modify(|voter_state| voter_state.grants.promised(lease_ms));
                tracing::info!(lease_ms, "saved the maximum length of leases");
            }
        }
    }

    /// Whether the previous primary has reported that too few standbys streamed from it.
    fn predecessor_lacked_standbys(&self) -> bool {
        let Some(previous) = self.cluster.history.iter().nth_back(1) else { return false };
        let lacked = |health: &Health| health.report.health.without_standbys == Some(previous.switch.timeline);
        self.health.of(previous.node).is_some_and(lacked)
    }

    fn on_rejoined(&mut self, outcome: Result<(), RejoinError>) -> Result<(), AgentError> {
        match outcome {
            Ok(()) => tracing::info!("the wal matches the timeline history"),
            Err(error @ RejoinError::NeedsUndo { .. }) => {
                // The applied position never decreases, so the next step finds the same and begins a seed.
                tracing::warn!(%error, "cannot truncate the wal");
            }
            Err(error) => return Err(AgentError::Action { action: "truncating the wal", why: error.to_string() }),
        }
        Ok(())
    }

    async fn on_opened(&mut self, timeline: TimelineId, outcome: Result<(), String>) {
        if let Err(why) = outcome {
            tracing::error!(%timeline, %why, "cannot open the timeline");
            self.attempts.failed_to_open = Some(timeline);
            return;
        }
        if self.cluster.newest_timeline() > timeline {
            // An election has begun meanwhile. Nothing was acknowledged, and the next step seals.
            tracing::warn!(%timeline, "the timeline was opened too late: the next election has begun");
            return;
        }
        let Some(engine) = self.engine() else { return };
        self.fencing.is_seal_complete = false;
        let sync = SyncListHandle::start(self.node.me.node_id, timeline, &self.cluster, &engine, &self.node.control);
        for (node, report) in self.table.reports() {
            sync.on_report(node, report);
        }
        let claim = Claim { timeline, voters: self.cluster.present_voters(), engine: engine.clone() };
        self.node.confirmer.claim(Some(claim)).await;
        self.node.upstream.set_sealed_for(TimelineId::NONE);
        self.node.upstream.serve(self.cluster.timeline_history(), Some(sync.clone()));
        let running = self.cluster.present_and_future_voters().filter(|node| self.health.runs(*node)).collect();
        let primary_health = PrimaryHealth::begin(self.predecessor_lacked_standbys(), running, self.table.now_ms());
        self.role = Role::Primary(Primary {
            timeline,
            sync,
            opened_at: Instant::now(),
            primary_health,
            disk: Default::default(),
        });
        tracing::info!(%timeline, wal_end = %engine.wal().end(), "this node is now the primary");
    }
}
