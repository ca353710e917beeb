//! The agent's data: opened at the start, and replaced when the node was seeded.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::DropGuard;
use understudy_backup::archive::WalSource;
use understudy_backup::checkpoint::DataSource;
use understudy_engine::Engine;
use understudy_replication::Source;
use understudy_types::data_dir::{DAMAGED, WAL};
use understudy_types::text::with_causes;
use understudy_types::{NodeId, WatchExt, run_blocking};
use understudy_wal::files::EIO_PAUSE;

use super::done::TaskResult;
use super::observe::ProgressWatches;
use super::role::Role;
use super::settings::apply_to_engine;
use super::{Agent, AgentError};
use crate::directory::moves::{self, Proof};
use crate::directory::opening::OpenOutcome;
pub(crate) use crate::directory::opening::{Data, DataOpener};
use crate::directory::promises::PromiseFile;
use crate::directory::shown::VisibleMark;
use crate::error::NodeError;

/// How long requests may hold a store that is to be replaced: longer than a request may take.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
const RELEASE_CHECK_INTERVAL: Duration = Duration::from_millis(10);
const WAITING: &str = "nothing was moved, and it waits for its files or a healthy primary";

enum DataState {
    /// The node is no member yet, or its data is being opened or replaced.
    Closed,
    /// The node is a member that holds no data.
    Witness,
    /// The data does not open. The node votes, seals and confirms like a witness, because an election may need that.
    Waiting {
        found: String,
        failed_at: Instant,
        first_failed_at: Instant,
    },
    Open {
        data: Data,
        shown: VisibleMark,
        _watching: DropGuard,
    },
}

pub(super) struct Storage {
    state: DataState,
    /// `None` while a task opens the data with it.
    opener: Option<DataOpener>,
}

impl Storage {
    pub fn closed(opener: DataOpener) -> Self {
        Self { state: DataState::Closed, opener: Some(opener) }
    }

    pub fn engine(&self) -> Option<&Engine> {
        if let DataState::Open { data, .. } = &self.state { Some(&data.engine) } else { None }
    }

    pub fn shown(&mut self) -> Option<&mut VisibleMark> {
        if let DataState::Open { shown, .. } = &mut self.state { Some(shown) } else { None }
    }

    pub fn is_witness(&self) -> bool {
        matches!(self.state, DataState::Witness)
    }

    /// Why the node is out of service, if its data does not open.
    pub fn fault(&self, is_delayed: bool) -> Option<String> {
        let DataState::Waiting { found, .. } = &self.state else { return None };
        let delay =
            if is_delayed { "; it is replaced only after recovery_min_apply_delay, which you can lower" } else { "" };
        Some(format!("its data does not open: {found}; {WAITING}{delay}"))
    }

    /// Whether the node votes, seals and confirms.
    pub fn takes_part(&self) -> bool {
        !matches!(self.state, DataState::Closed)
    }

    fn close(&mut self) -> Option<Data> {
        if let DataState::Open { data, .. } = std::mem::replace(&mut self.state, DataState::Closed) {
            Some(data)
        } else {
            None
        }
    }
}

/// How an attempt to open the data ended.
pub struct DataOpened {
    pub opener: Box<DataOpener>,
    pub promise_file: Box<PromiseFile>,
    pub outcome: Result<OpenOutcome, NodeError>,
}

impl Agent {
    /// Begins to open the data, unless that is under way. See [`DataOpener::open`].
    pub(super) fn open_data(&mut self, proof: Option<Proof>) {
        if self.tasks.is_busy() {
            return;
        }
        let (Some(mut opener), Some(mut promise_file)) = (self.storage.opener.take(), self.fencing.file.take()) else {
            return;
        };
        self.tasks.begin(None);
        self.tasks.spawn(async move {
            let outcome = opener.open(&mut promise_file, proof).await;
            TaskResult::DataOpened(DataOpened {
                opener: Box::new(opener),
                promise_file: Box::new(promise_file),
                outcome,
            })
        });
    }

    /// Tries again to open the data, or gives it up. This comes last in a step, so that a seal goes first.
    pub(super) fn retry_data(&mut self) {
        let DataState::Waiting { found, failed_at, first_failed_at } = &self.storage.state else { return };
        if self.tasks.is_busy() {
            return;
        }

        // One failure may be an accident, and no primary has the old data that a delayed standby exists for.
        let time_limit = self.node.tags.with(|tags| Duration::from_millis(tags.apply_delay_ms)).max(EIO_PAUSE);
        let has_lasted = *failed_at - *first_failed_at >= time_limit;
        if failed_at.elapsed() >= EIO_PAUSE {
            self.open_data(None);
        } else if has_lasted && let Some(proof) = Proof::by_primary(&self.cluster, &self.health) {
            tracing::error!(error = found, kept_in = %self.node.config.data_dir.join(DAMAGED).display(),
                "another node is a healthy primary, so the data of this node is set aside, and fetched again");
            self.open_data(Some(proof));
        }
    }

    pub(super) fn on_data_opened(&mut self, opened: DataOpened) -> Result<(), AgentError> {
        self.storage.opener = Some(*opened.opener);
        self.fencing.put_back(*opened.promise_file);
        self.storage.state = match opened.outcome.map_err(|error| AgentError::Node(Box::new(error)))? {
            OpenOutcome::Witness => DataState::Witness,
            OpenOutcome::Data(opened) => {
                let (data, shown, _watching) = *opened;
                self.start_engine(data.engine.clone());
                DataState::Open { data, shown, _watching }
            }
            OpenOutcome::Fault(found) => {
                let failed_at = Instant::now();
                let first_failed_at = if let DataState::Waiting { first_failed_at, .. } = self.storage.state {
                    first_failed_at
                } else {
                    tracing::error!(error = found, "the data of this node does not open; {WAITING}");
                    failed_at
                };
                DataState::Waiting { found, failed_at, first_failed_at }
            }
        };
        self.publish_voter_state();
        self.table.dial(&self.node, &self.cluster);
        Ok(())
    }

    fn start_engine(&mut self, engine: Engine) {
        // A seal from before has not covered this WAL.
        self.fencing.is_seal_complete = false;
        // Before the first commit.
        self.node.observer.engine_opened(&engine);
        self.node.watch_for_failure(&engine);
        let (node, wal_dir) = (self.node.me.node_id, self.node.config.data_dir.join(WAL));
        // Before the settings, with which the engine begins to remove WAL.
        self.archiving.open(&engine, WalSource::of(&engine, wal_dir.clone()));
        self.keep_wal_for_members(&engine);
        apply_to_engine(&self.cluster.settings, &engine);
        self.node.upstream.set_source(Source::of(&engine, node));
        self.node.upstream.set_data_source(Some(DataSource { engine, node, wal_dir }));
        self.progress = ProgressWatches::default();
    }

    /// Begins to put the seeded data in the place of the old, once nothing needs the old data any more. If this fails
    /// or the process dies, the next start does it.
    pub(super) fn swap_data_if_seeded(&mut self) {
        let Some(seeded) = self.repair.seeded().filter(|_| self.may_swap_data()) else { return };
        let Some(data) = self.storage.close() else { return };
        self.tasks.begin(None);
        self.node.control.set_fit_to_lead(false);
        self.node.upstream.clear_source();
        self.node.view.send_modify(|view| {
            let view = Arc::make_mut(view);
            view.engine = None;
            view.waiting_for = Some("this node was seeded and opens its new data".to_owned());
        });
        self.repair.on_swap(&seeded);
        (self.attempts.could_not_fetch, self.fencing.is_seal_complete) = (None, false);
        self.archiving.close();
        let data_dir = self.node.config.data_dir.clone();
        self.tasks.spawn(async move {
            TaskResult::DataSwapped(close_and_swap(data.engine, data.store_in_use, data_dir).await)
        });
    }

    /// Closes the data after the agent has ended, for a spare that takes over.
    pub(crate) async fn close_data(&mut self) -> Result<(), NodeError> {
        let not_open =
            || NodeError::Failed("its data is not open; stop the server, and use recover --replace".to_owned());
        let Data { engine, store_in_use } = self.storage.close().ok_or_else(not_open)?;
        self.node.upstream.clear_source();
        self.node.view.send_modify(|view| {
            let view = Arc::make_mut(view);
            view.engine = None;
            view.waiting_for = Some("this spare has left its cluster, and takes over".to_owned());
        });
        self.repair.release_wal();
        self.archiving.close();
        close(engine, store_in_use).await
    }

    /// There must be no election, and no action.
    fn may_swap_data(&self) -> bool {
        let is_at_rest = !self.tasks.is_busy() && matches!(self.role, Role::Idle);
        let is_electing =
            self.cluster.election.is_some() || self.fencing.promises.sealed > self.cluster.newest_timeline();
        // The primary may fail while this node has no data and plans no elections. So a Raft leader first waits until
        // it has transferred leadership, which happens because it is no longer fit to lead.
        let could_lead = |voter: &NodeId| *voter != self.node.me.node_id && self.health.runs(*voter);
        is_at_rest && !is_electing && !(self.leader.is_some() && self.cluster.present_voters().iter().any(could_lead))
    }
}

async fn close_and_swap(engine: Engine, store_in_use: Weak<()>, data_dir: PathBuf) -> Result<(), NodeError> {
    close(engine, store_in_use).await?;
    Ok(run_blocking(move || moves::complete(&data_dir)).await?)
}

/// Closes data that is to be replaced or changed. Waits until no request holds the store any more.
pub(crate) async fn close(engine: Engine, store_in_use: Weak<()>) -> Result<(), NodeError> {
    engine.set_confirmed_until(None);
    if let Err(error) = run_blocking(move || engine.stop()).await {
        tracing::warn!(error = with_causes(&error), "the engine did not stop cleanly");
    }
    let released = async {
        while store_in_use.strong_count() > 0 {
            tokio::time::sleep(RELEASE_CHECK_INTERVAL).await;
        }
    };
    if tokio::time::timeout(RELEASE_TIMEOUT, released).await.is_err() {
        return Err(NodeError::Failed(
            "requests hold the store that is to be closed; start the server again".to_owned(),
        ));
    }
    Ok(())
}
