//! A node that has the data of a cluster but belongs to none: a standby that follows an archive, or a paused restore.
//!
//! ```text
//! fetch the newest backup -> open the data -> replay what is archived, again and again
//!                                               | understudy promote
//!                                               v
//!            close the data -> it becomes that of a new cluster -> the process starts again, as its first member
//! ```
//!
//! This task runs instead of the failover agent, and Raft has no members yet. Reads, `status`, probes and metrics use the
//! [`NodeView`](crate::view::NodeView), as on a member. What the data is, and what happens with it, is in the data directory:
//! see [`understudy_backup::follow::recovery`].

mod cleanup;
mod promoter;
mod publish;
mod report;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use understudy_backup::follow::recovery::{Promotion, Recovery};
use understudy_backup::follow::{CommandArchive, FollowError, ReplayEnd};
use understudy_backup::new_cluster::NewCluster;
use understudy_backup::reading::ArchiveError;
use understudy_backup::replacement::{CaughtUp, Claim, DataError, LocalEvidence, PausedData, Promoted};
use understudy_backup::repository::Repository;
use understudy_backup::restore::{RestoreError, RestoreProgress};
use understudy_engine::Engine;
use understudy_rules::replacement::Kind;
use understudy_types::text::with_causes;
use understudy_types::{SystemId, WatchExt, WatchReceiverExt, run_blocking};

use self::cleanup::clean_up;
pub(crate) use self::promoter::Callers;
pub use self::promoter::Promoter;
pub use self::report::PromotionReport;
use crate::agent::close;
use crate::directory::disk::format_mib;
use crate::directory::identity::DataDirError;
use crate::directory::opening::Data;
use crate::error::NodeError;
use crate::mesh::HEARTBEAT_INTERVAL;
use crate::node::{ExitReason, NodeHandles};
use crate::tasks::Task;
use crate::users::regain::Inbox;

/// How often to look for new WAL in the archive.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The archive that a new standby follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbyOf {
    /// The URL of the repository.
    pub url: String,
    /// The cluster. `None` if the repository contains only one.
    pub system_id: Option<SystemId>,
    /// `None` if the WAL is in the repository.
    pub restore_command: Option<String>,
    /// The exit codes of the restore command that mean that the archive lacks a file, whatever its message is.
    pub absent_codes: Vec<u8>,
    pub cleanup_command: Option<String>,
}

/// The open data during a promotion.
struct Promoting<'a> {
    node: &'a NodeHandles,
    recovery: &'a mut Recovery,
    engine: &'a Engine,
    promotion: Promotion,
    callers: &'a mut Callers,
    /// Gets each change of [`Recovery::announced_as`].
    announce: &'a watch::Sender<Option<SystemId>>,
}

impl PausedData for Promoting<'_> {
    async fn catch_up(&mut self) -> Result<CaughtUp, DataError> {
        let before = self.engine.wal().end();
        let replayed = self.node.replay_round(self.recovery, self.engine, Some(self.promotion)).await;
        let (cluster, mut findings) = self.recovery.describe(self.engine, self.promotion).await?;

        let end = cluster.end;
        let unreplayed = match replayed {
            Ok(ReplayEnd::All) => None,
            Ok(ReplayEnd::Part) => Some(format!("this server is still replaying the archive, at {end}")),
            Err(why) => Some(format!("the archive cannot be replayed after {end}: {why}")),
        };
        // The replay of a standby that is far behind may never end, so no promotion waits for that.
        let has_grown = end != before && unreplayed.is_none();
        findings.extend(unreplayed.map(|why| (Kind::Unreplayed, why)));
        Ok(CaughtUp { cluster, has_grown, evidence: LocalEvidence { findings, ..LocalEvidence::default() } })
    }

    fn remember(&mut self, attempt: SystemId) -> Result<(), DataError> {
        self.recovery.remember(attempt)?;
        self.announce.send_replace(Some(attempt));
        Ok(())
    }

    fn show_claim(&mut self, claim: Claim) {
        self.node.show_claim(Some(claim));
    }

    fn is_cancelled(&mut self) -> bool {
        self.callers.end_if_cancelled()
    }
}

/// The task; see the module.
pub(crate) struct RestoredNode {
    node: Arc<NodeHandles>,
    callers: Callers,
    /// `None` for a standby without data.
    recovery: Option<Recovery>,
}

fn failed(error: RestoreError) -> NodeError {
    DataDirError::from(Box::new(error)).into()
}

/// What a new standby waits for after `error`. `None` if waiting does not help.
async fn awaited_after(error: &RestoreError) -> Option<&'static str> {
    if matches!(error, RestoreError::Repository(error) if error.is_unread()) {
        return Some("the archive");
    }

    // An id without a directory is probably a wrong one.
    let RestoreError::Archive(ArchiveError::NoBackup { url, system_id, .. }) = error else { return None };
    let is_archiving = Repository::clusters(url).await.is_ok_and(|clusters| clusters.contains(system_id));
    is_archiving.then_some("the first backup")
}

impl RestoredNode {
    /// `recovery` is the data in the directory. Without it, the configuration must name an archive.
    pub fn new(node: Arc<NodeHandles>, callers: Callers, recovery: Option<Recovery>) -> Self {
        Self { node, callers, recovery }
    }

    /// Runs until the node stops, or until its data belongs to a new cluster.
    pub async fn run(mut self) -> Result<ExitReason, NodeError> {
        let stop = self.node.stop.clone();
        let Some(prepared) = stop.run_until_cancelled(self.prepare()).await else { return Ok(ExitReason::Stopped) };
        let mut recovery = prepared?;
        let data = recovery.data();
        let Data { engine, store_in_use } = Data::open(&self.node, data.old_system_id, data.segment_size).await?;
        self.node.observer.engine_opened(&engine);
        self.node.watch_for_failure(&engine);
        engine.set_retention((&data.settings).into());
        // Everything comes from the archive, so no failover takes it back.
        engine.advance_safe(engine.wal().end().lsn);
        self.node.publish_history(&recovery);
        self.node.change_view(|view| (view.engine, view.waiting_for) = (Some(engine.clone()), None));
        let promotion = stop.run_until_cancelled(self.follow(&mut recovery, &engine)).await;
        self.node.change_view(|view| {
            (view.engine, view.waiting_for) = (None, Some("this server is stopping or starting again".to_owned()));
        });
        if promotion.is_some() {
            // Data that is not on disk completely must stay that of a standby.
            let store = Arc::clone(engine.store());
            run_blocking(move || store.flush()).await.map_err(|error| failed(error.into()))?;
        }
        close(engine, store_in_use).await?;
        let Some(promoted) = promotion else { return Ok(ExitReason::Stopped) };

        PromotionReport::keep(&promoted, &self.node.config.data_dir).await;
        recovery.promote(&promoted.cluster).await.map_err(failed)?;
        let NewCluster { system_id, old_system_id, end, .. } = &promoted.cluster;
        tracing::info!(%system_id, %old_system_id, %end, complete = promoted.is_complete, "the data belongs to a new cluster");
        for (_, warning) in &promoted.warnings {
            tracing::warn!("{warning}");
        }
        self.callers.succeed(&promoted);
        Ok(ExitReason::Promoted)
    }

    /// Fetches the backup of a new standby. Waits while the archive cannot be reached, or has no backup yet.
    async fn prepare(&mut self) -> Result<Recovery, NodeError> {
        let (progress, mut shown) = watch::channel(RestoreProgress::default());
        let node = Arc::clone(&self.node);
        let showing = async move {
            while shown.changed().await.is_ok() {
                let RestoreProgress { done, total, .. } = shown.get_and_update();
                let (done, total) = (format_mib(done), format_mib(total));
                node.set_waiting_for(Some(format!(
                    "this server fetches the newest backup: {done} of {total} are here"
                )));
            }
        };
        let fetching = async {
            loop {
                let error = match self.fetch(&progress).await {
                    Ok(recovery) => return Ok(recovery),
                    Err(error) => error,
                };
                let Some(awaited) = awaited_after(&error).await else { return Err(failed(error)) };
                self.node.set_waiting_for(Some(format!("this server waits for {awaited}")));
                self.node.show_problem(Some(error.to_string()));
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            fetched = fetching => fetched,
            () = showing => unreachable!("the sender lives as long as the fetch"),
        }
    }

    async fn fetch(&mut self, progress: &watch::Sender<RestoreProgress>) -> Result<Recovery, RestoreError> {
        let key_file = self.node.config.archive_key_file.as_deref();
        if let Some(StandbyOf { url, system_id, .. }) = &self.node.config.standby_of {
            match &mut self.recovery {
                Some(recovery) => recovery.follow(url, *system_id).await?,
                None => {
                    let data_dir = &self.node.config.data_dir;
                    self.recovery = Some(Recovery::begin_standby(url, *system_id, key_file, data_dir).await?);
                }
            }
        }
        let recovery = self.recovery.as_mut().expect("without data, the configuration names an archive");
        recovery.use_key_file(key_file);
        if let Some(StandbyOf { restore_command: Some(command), absent_codes, .. }) = &self.node.config.standby_of {
            recovery.take_wal_from(CommandArchive::new(command, absent_codes, &self.node.config.data_dir));
        }
        // A standby also answers while the archive is away. The error is shown when the replay begins.
        drop(tokio::time::timeout(CHECK_INTERVAL, recovery.update_access()).await);
        self.node.publish_users(recovery, false);
        recovery.fetch(progress).await?;
        self.node.publish_users(recovery, false);
        Ok(recovery.clone())
    }

    /// Returns when a promotion has succeeded.
    async fn follow(&mut self, recovery: &mut Recovery, engine: &Engine) -> Promoted {
        let node = Arc::clone(&self.node);
        let followed = recovery.repository().ok().filter(|_| !recovery.is_paused());
        let (announce, announced_as) = watch::channel(recovery.announced_as());
        let promoting = self.replay_until_promoted(recovery, engine, &announce);
        let publishing = async {
            loop {
                node.publish_report(engine);
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
        };

        let cleanup_command = node.config.standby_of.as_ref().and_then(|archive| archive.cleanup_command.as_deref());
        tokio::select! {
            promoted = promoting => promoted,
            never = clean_up(cleanup_command, engine, &node.problems) => match never {},
            never = node.publish_source(followed, engine, announced_as) => match never {},
            () = publishing => unreachable!("it never ends"),
        }
    }

    /// `announce` gets each change of [`Recovery::announced_as`].
    async fn replay_until_promoted(
        &mut self,
        recovery: &mut Recovery,
        engine: &Engine,
        announce: &watch::Sender<Option<SystemId>>,
    ) -> Promoted {
        let mut inbox = Inbox::new(&self.node.config.data_dir);
        let node = &self.node;
        let callers = &mut self.callers;
        let mut has_failed = false;
        loop {
            if let Some((request, _)) = inbox.take().await {
                let checked = request.check_name(node, &recovery.access());
                let outcome =
                    checked.and_then(|()| recovery.regain(request.change()).map_err(|error| with_causes(&error)));
                node.publish_users(recovery, true);
                inbox.end(&request, outcome).await;
            }

            let mut pause = CHECK_INTERVAL;
            if recovery.has_news(engine, has_failed).await {
                let replayed = node.replay_round(recovery, engine, None).await;
                has_failed = replayed.is_err();
                if replayed == Ok(ReplayEnd::Part) {
                    pause = Duration::ZERO;
                } else {
                    node.problems.update(Task::Identity, recovery.rival().await);
                }
            }
            let Some(promotion) = callers.next(pause).await else { continue };

            recovery.forget_checks();
            let promoting = async {
                let mut replacement = recovery.replacement(promotion)?;
                replacement.promote(&mut Promoting { node, recovery, engine, promotion, callers, announce }).await
            };
            match promoting.await {
                Ok(promoted) => return promoted,
                Err(error) => callers.refuse(promotion, &error),
            }
            node.show_claim(None);
            has_failed = true;
        }
    }
}

impl NodeHandles {
    /// Takes the newest users and WAL, and shows what fails. The error is a text for people.
    async fn replay_round(
        &self,
        recovery: &mut Recovery,
        engine: &Engine,
        promotion: Option<Promotion>,
    ) -> Result<ReplayEnd, String> {
        // The users come first, so that no commit is shown to somebody who was revoked before it. An operator who goes on without
        // them still gets the commits.
        let updated = recovery.update_access().await;
        self.publish_users(recovery, false);
        let of_users = updated.err().map(|error| {
            format!("the users cannot be read, and a promotion goes on with older users: {}", with_causes(&error))
        });
        let replays = of_users.is_none() || promotion.is_some_and(|promotion| promotion.accepts_loss);
        let replayed =
            if replays { self.catch_up(recovery, engine, promotion.is_some()).await } else { Ok(ReplayEnd::All) };

        let problem = of_users.into_iter().chain(replayed.clone().err()).reduce(|users, wal| format!("{users}; {wal}"));
        self.show_problem(problem.clone());
        problem.map_or(replayed, Err)
    }

    /// Replays what is archived. The error is a text for users.
    async fn catch_up(
        &self,
        recovery: &mut Recovery,
        engine: &Engine,
        is_promoting: bool,
    ) -> Result<ReplayEnd, String> {
        if recovery.is_paused() {
            return Ok(ReplayEnd::All);
        }
        let space = self.space.get();
        if space.refuses_wal {
            let (free, needed) = (format_mib(space.free_bytes), format_mib(space.needed_for_wal()));
            return Err(format!("the disk has {free} free: nothing is replayed until {needed} are free"));
        }
        let replaying = async {
            recovery.update_history(engine).await?;
            self.publish_users(recovery, false);
            self.publish_history(recovery);
            if let Err(error) = recovery.update_settings().await {
                tracing::warn!(%error, "cannot take the settings of the newest backup");
            }
            if is_promoting { recovery.replay_all(engine).await } else { recovery.replay(engine).await }
        };
        replaying.await.map_err(|error: FollowError| with_causes(&error))
    }
}
