//! Base backups of this node's data, and the repository that stores them.
//!
//! A backup ends with its call. It also ends when the node stops or replaces its data, and when the disk is nearly full,
//! because its checkpoint keeps files that the store has removed. The next backup reuses what was stored.
//!
//! A stream also ends when its caller loses the right to it. The errors are [`Status`]es, because some released ones have no reason.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_backup::archive::ArchiveLocation;
use understudy_backup::base_backup::BackupError;
use understudy_backup::base_backup::prepare::{BackupDetails, PreparedBackup};
use understudy_backup::checkpoint::{Checkpoints, DataSource};
use understudy_backup::reading::ArchiveWithEnd;
use understudy_backup::repository::{BackupManifest, Repository};
use understudy_backup::seed::SeedHooks;
use understudy_engine::{Clock, Engine, SystemClock};
use understudy_member::agent::upstream::Upstream;
use understudy_member::directory::disk::format_mib;
use understudy_member::facts;
use understudy_member::node::NodeHandles;
use understudy_member::tasks::TaskProblems;
use understudy_member::trace;
use understudy_member::view::NodeView;
use understudy_net::stream_limit::{StreamLimit, StreamPermit};
use understudy_rules::members::sources::is_new_backup_suspect;
use understudy_rules::resources::disk::DiskSpace;
use understudy_types::text::cut;
use understudy_types::{Lsn, WatchExt, command_for, run_blocking};

pub use self::calls::Stream;
pub use self::list::backup_list;
use self::scheduler::{check_archive, check_repository};
use self::wire::refusal;
pub use self::wire::{backup_info, backup_progress, expired_backups, expiry_rule};
use crate::permit::Authorizer;

mod calls;
mod list;
pub(crate) mod scheduler;
mod scrub;
mod stall;
mod wire;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
const LABEL_CHARS_MAX: usize = 200;
/// How often to look whether the next second has begun.
const START_INTERVAL: Duration = Duration::from_millis(50);
/// How long the primary may take to notice a new backup.
const NOTICE_DELAY_MAX: Duration = Duration::from_secs(5);
/// How long a setting may take from one node to another.
const SETTING_DELAY_MAX: Duration = Duration::from_secs(1);

/// The parts of the node that backups use. Clones share them.
#[derive(Clone)]
pub struct Backups {
    authorizer: Authorizer,
    upstream: Arc<Upstream>,
    checkpoints: Arc<Checkpoints>,
    space: watch::Receiver<DiskSpace>,
    slots: StreamLimit,
    problems: TaskProblems,
    facts: watch::Sender<v1::MemberStatus>,
    upload_bytes: usize,
    /// The Unix time in seconds at which the last backup started.
    last_start: Arc<AtomicI64>,
    drain: CancellationToken,
    stop: CancellationToken,
}

type Messages<M> = mpsc::Sender<Result<M, Status>>;

impl Backups {
    /// A backup occupies one of `slots`. `drain` ends the calls that have no end of their own, and `stop` all others.
    pub fn new(node: &NodeHandles, slots: StreamLimit, drain: CancellationToken, stop: CancellationToken) -> Self {
        Self {
            authorizer: Authorizer::of(node),
            upstream: Arc::clone(&node.upstream),
            checkpoints: Arc::clone(&node.checkpoints),
            space: node.space.clone(),
            slots,
            problems: node.problems.clone(),
            facts: node.server_facts.clone(),
            upload_bytes: node.config.memory.upload_bytes,
            last_start: Arc::default(),
            drain,
            stop,
        }
    }

    /// The time at which a backup starts, in microseconds. Its second becomes the id, so two backups never have the same one.
    async fn next_start(&self) -> i64 {
        loop {
            let now_us = SystemClock.now_us();
            let second = now_us / 1_000_000;
            if self.last_start.swap(second, Ordering::Relaxed) != second {
                return now_us;
            }
            tokio::time::sleep(START_INTERVAL).await;
        }
    }

    /// The repository for backups. Waits a moment for it, because the setting may just have been changed on another node.
    async fn open_repository(&self) -> Result<Repository, RpcError> {
        let mut views = self.authorizer.view.clone();
        let is_set = views.wait_for(|view| !view.cluster.settings.archive_url.is_empty());
        if timeout(SETTING_DELAY_MAX, is_set).await.is_err() {
            let set =
                command_for(self.authorizer.view.get().cluster.system_id, "config set archive_url=s3://BUCKET/PREFIX");
            return Err(RpcError::invalid_argument(format!(
                "there is no repository for backups: set one with \"{set}\" or archive_url=file:///DIRECTORY, or store the \
                 backup at the client with --to"
            )));
        }
        let repository =
            self.authorizer.view.get().repository().map_err(|error| RpcError::invalid_argument(error.to_string()))?;
        Ok(repository.with_upload_bytes(self.upload_bytes))
    }

    /// Like [`Self::open_repository`], but refuses one that has lost the archive.
    async fn repository(&self) -> Result<Repository, RpcError> {
        let repository = self.open_repository().await?;
        check_archive(&self.authorizer.view.get()).await.map(|()| repository).map_err(|error| refusal(&error.into()))
    }

    /// Like [`Self::repository`], but refuses one that holds another history.
    async fn own_repository(&self) -> Result<Repository, RpcError> {
        let repository = self.open_repository().await?;
        let checked = check_repository(&self.authorizer.view.get(), &self.upstream, &repository).await;
        checked.map(|()| repository).map_err(|error| refusal(&error.into()))
    }

    /// Waits a moment, so that `status` does not deny the first backup after its command has returned.
    async fn until_backup_is_noticed(&self) {
        let denies = |view: &NodeView| {
            let primary = view.open_primary().and_then(|primary| view.health.running(primary));
            primary.is_some_and(|primary| scrub::reports_no_backup(&facts::of(&primary.report)))
        };
        drop(timeout(NOTICE_DELAY_MAX, self.authorizer.view.clone().wait_for(|view| !denies(view))).await);
    }

    /// Makes the primary look at the repository.
    fn note_use(&self) {
        self.facts.send_modify(|facts| facts.repository_uses += 1);
    }

    /// Creates the checkpoint for a backup.
    async fn prepare(&self, source: DataSource, label: &str, started_us: i64) -> Result<PreparedBackup, BackupError> {
        let view = self.authorizer.view.get();
        let details = BackupDetails {
            label: cut(label, LABEL_CHARS_MAX),
            node: view.cluster.members.get(&view.me).map(|member| member.name.clone()).ok_or(BackupError::NotMember)?,
            history: view.cluster.history.clone(),
            generation: view.cluster.generation,
            cluster_version: view.cluster.version,
            is_suspect: is_new_backup_suspect(&view.cluster, view.me),
            access: Arc::clone(&view.cluster.access),
            settings: view.cluster.settings.clone(),
        };
        let checkpoints = Arc::clone(&self.checkpoints);
        // If the call ends, the thread stops reading files.
        let cancel = CancellationToken::new();
        let _cancel_with_the_call = cancel.clone().drop_guard();
        let creating = tokio::task::spawn_blocking(move || {
            PreparedBackup::create(&checkpoints, &source, details, started_us, &cancel)
        });
        creating.await.expect("creating a checkpoint does not panic")
    }

    fn check_space(&self) -> Result<(), RpcError> {
        if self.space.get().allows_backups() { Ok(()) } else { Err(self.no_space()) }
    }

    fn no_space(&self) -> RpcError {
        let space = self.space.get();
        let (free, needed) = (format_mib(space.free_bytes), format_mib(space.needed_for_backups()));
        let message = format!(
            "the disk of this node has {free} free, a backup needs {needed}: free some space, or back up another node; \
             files that were stored already are reused"
        );
        RpcError::new(Reason::NoSpace, message)
    }

    /// Checks whether this node can make a backup, and takes one of its slots.
    fn reserve(&self) -> Result<(DataSource, StreamPermit), Status> {
        self.check_space()?;
        let source = self.upstream.data_source();
        let source = source.ok_or_else(|| RpcError::not_ready("a backup", "its data is not open"))?;
        Ok((source, self.slots.take()?))
    }

    /// Runs `work` for a backup. Ends it when this node must not go on.
    async fn run_backup<M>(
        &self,
        engine: Engine,
        work: impl Future<Output = Result<BackupManifest, BackupError>>,
        messages: &Messages<M>,
        report: impl Fn() -> M,
    ) -> Result<BackupManifest, Status> {
        let (mut shutdown_requested, mut space) = (engine.shutdown_requested(), self.space.clone());
        let span = trace::backup();
        let work = Box::pin(work);
        // This keeps the store open only until the engine must be closed.
        let work = async move {
            let done = work.await;
            run_blocking(move || {
                if let Err(BackupError::Checkpoint(error)) = &done {
                    error.report_to(&engine);
                }
                done
            })
            .await
        };
        let outcome = tokio::select! {
            done = self.run(work, messages, report) => done,
            _ = shutdown_requested.wait_for(|shutdown_requested| *shutdown_requested) => {
                Err(RpcError::not_ready("a backup", "it stops, or replaces its data").into())
            }
            _ = space.wait_for(|space| !space.allows_backups()) => {
                Err(self.no_space().into())
            }
        };
        trace::set_outcome(&span, &outcome);
        match &outcome {
            Ok(done) => {
                span.record("understudy.backup", done.id.as_str());
                tracing::info!(id = done.id, at = %done.at, files = done.files.len(), "a base backup is complete")
            }
            Err(status) => tracing::warn!(reason = status.message(), "a base backup failed"),
        }
        outcome
    }

    /// Runs `work`, and meanwhile sends what `report` returns. Ends when the client disconnects or the node stops.
    async fn run<T, M>(
        &self,
        work: impl Future<Output = Result<T, BackupError>>,
        messages: &Messages<M>,
        report: impl Fn() -> M,
    ) -> Result<T, Status> {
        tokio::pin!(work);
        let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                done = &mut work => {
                    drop(timeout(PROGRESS_INTERVAL, messages.send(Ok(report()))).await);
                    return done.map_err(|error| refusal(&error).into());
                }
                () = messages.closed() => return Err(Status::cancelled("the client has disconnected")),
                () = self.stop.cancelled() => return Err(RpcError::not_ready("the request", "it stops").into()),
                _ = tick.tick() => {
                    // A slow client misses some of the reports.
                    drop(timeout(PROGRESS_INTERVAL, messages.send(Ok(report()))).await);
                }
            }
        }
    }
}

/// The repositories with the archived WAL of all nodes. In mode `always`, each node has one.
fn archives(view: &NodeView) -> Vec<Repository> {
    let members = view.cluster.members.values();
    let mut permits: Vec<ArchiveLocation> = members.filter_map(|member| view.archive_location(&member.name)).collect();
    permits.dedup();
    permits.iter().filter_map(|permit| permit.repository()?.ok()).collect()
}

/// Like [`archives`], each with the end of the WAL that this node knows to be archived there.
fn archives_with_ends(view: &NodeView) -> Vec<ArchiveWithEnd> {
    let with_end = |archive: Repository| {
        let own = view.archive.as_ref().filter(|(url, _)| url == archive.url());
        let progress = own.and_then(|(_, status)| status.progress);
        (archive, progress.map_or(Lsn::INVALID, |progress| view.cluster.timeline_history().position(progress.reached)))
    };
    archives(view).into_iter().map(with_end).collect()
}

#[cfg(test)]
mod tests;
