//! What the agent does when an action has ended that ran outside its task.

use tokio::time::Instant;
use understudy_engine::RejoinError;
use understudy_replication::FetchError;
use understudy_types::{Lsn, TimelineId};

use super::data::DataOpened;
use super::primary::Streams;
use super::seeding::SeedAttempt;
use super::{Agent, AgentError, Primary};
use crate::confirmer::Claim;
use crate::error::NodeError;
use crate::promises::PromiseFile;
use crate::sync_list::SyncListHandle;

/// The result of an action that ran outside the agent's task. Actions that used the promise file return it.
pub enum Done {
    Sealed { file: Box<PromiseFile>, outcome: Result<(), AgentError> },
    DamageMarked { file: Box<PromiseFile>, outcome: Result<(), AgentError>, why: String },
    DamageCleared { file: Box<PromiseFile>, outcome: Result<(), AgentError> },
    LeasePromised { file: Box<PromiseFile>, lease_ms: u64, outcome: Result<(), AgentError> },
    SeedAttempted(SeedAttempt),
    DataOpened(DataOpened),
    DataSwapped(Result<(), NodeError>),
    Rejoined(Result<(), RejoinError>),
    Opened { timeline: TimelineId, outcome: Result<(), String> },
    StoppedFollowing,
    Fetched(Result<Lsn, FetchError>),
    Proposed,
    LeadershipTransferred,
    ClearDamageProposed,
    MembersChanged,
}

impl Agent {
    pub(super) async fn on_done(&mut self, done: Done) -> Result<(), AgentError> {
        match done {
            Done::StoppedFollowing => self.busy = None,
            Done::Proposed => self.leading.on_proposed(),
            Done::LeadershipTransferred => self.leading.on_leadership_transferred(),
            Done::ClearDamageProposed => self.clearing_damage = false,
            Done::MembersChanged => self.leading.is_changing_members = false,
            Done::Sealed { file, outcome } => {
                self.busy = None;
                self.promises = file.get();
                self.promise_file = Some(*file);
                self.publish_voter_state();
                outcome?;
                self.seal_complete = true;
                self.node.upstream.set_sealed_for(self.promises.sealed);
                let wal_end = self.data.as_ref().map(|data| data.engine.wal().end()).unwrap_or_default();
                tracing::info!(timeline = %self.promises.sealed, %wal_end, "sealed");
            }
            Done::DamageCleared { file, outcome } => {
                self.busy = None;
                self.promises = file.get();
                self.promise_file = Some(*file);
                outcome?;
                tracing::info!(damage_epoch = self.promises.damage_epoch, "this node is no longer damaged");
            }
            Done::LeasePromised { file, lease_ms, outcome } => {
                self.busy = None;
                self.promises = file.get();
                self.promise_file = Some(*file);
                outcome?;
                self.node.voter_state.send_modify(|voter_state| voter_state.grants.promised(lease_ms));
                tracing::info!(lease_ms, "saved the maximum length of leases");
            }
            Done::DamageMarked { file, outcome, why } => {
                self.busy = None;
                self.promises = file.get();
                self.promise_file = Some(*file);
                outcome?;
                self.start_seeding(why);
            }
            Done::SeedAttempted(attempt) => self.on_seed_attempted(attempt),
            Done::DataOpened(opened) => self.on_data_opened(opened)?,
            Done::DataSwapped(outcome) => self.on_data_swapped(outcome)?,
            Done::Rejoined(outcome) => {
                self.busy = None;
                self.on_rejoined(outcome)?;
            }
            Done::Opened { timeline, outcome } => {
                self.busy = None;
                self.on_opened(timeline, outcome).await;
            }
            Done::Fetched(outcome) => {
                self.busy = None;
                match outcome {
                    Ok(end) => tracing::info!(%end, "fetched the missing wal"),
                    Err(cancelled @ FetchError::Cancelled { .. }) => tracing::info!(%cancelled),
                    Err(error) => {
                        tracing::warn!(%error, "cannot fetch the missing wal");
                        self.could_not_fetch = Some(self.cluster.fence());
                    }
                }
            }
        }
        Ok(())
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
            self.failed_to_open = Some(timeline);
            return;
        }
        if self.cluster.fence() > timeline {
            // An election has begun meanwhile. Nothing was acknowledged, and the next step seals.
            tracing::warn!(%timeline, "the timeline was opened too late: the next election has begun");
            return;
        }
        let Some(engine) = self.engine() else { return };
        self.seal_complete = false;
        let sync = SyncListHandle::start(self.node.me.node_id, timeline, &self.cluster, &engine, &self.node.control);
        for (node, report) in self.table.reports() {
            sync.heard(node, report);
        }
        let claim = Claim { timeline, voters: self.cluster.voters(), engine: engine.clone() };
        self.node.confirmer.claim(Some(claim)).await;
        self.node.upstream.set_sealed_for(TimelineId::NONE);
        self.node.upstream.serve(self.cluster.timeline_history(), Some(sync.clone()));
        self.primary = Some(Primary {
            timeline,
            sync,
            opened_at: Instant::now(),
            unconfirmed_since: None,
            streams: Streams::default(),
        });
        tracing::info!(%timeline, wal_end = %engine.wal().end(), "this node is now the primary");
    }
}
