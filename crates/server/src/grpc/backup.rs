//! The `Backup` service: base backups of this node's data, and the repository that stores them.
//!
//! A backup ends with its call. It also ends when the node stops or replaces its data, and when the disk is nearly full,
//! because its checkpoint keeps files that the store has removed. The next backup reuses what was stored.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use understudy_api::convert::{duration, millis};
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_backup::archive::ArchivePlace;
use understudy_backup::base_backup::create::{Progress, store_backup};
use understudy_backup::base_backup::expire::expire_along;
use understudy_backup::base_backup::prepare::{BackupDetails, Prepared};
use understudy_backup::base_backup::transfer::send_backup;
use understudy_backup::base_backup::verify::{Verified, verify};
use understudy_backup::base_backup::{BackupError, Throttle};
use understudy_backup::checkpoint::{Checkpoints, DataSource};
use understudy_backup::repository::{BackupManifest, Repository};
use understudy_backup::seed::SeedHooks;
use understudy_backup::seed::manifest::Digest;
use understudy_backup::wal_copy::{begin, send_wal};
use understudy_engine::{Clock, Engine, SystemClock};
use understudy_member::agent::upstream::Upstream;
use understudy_member::directory::disk::format_mib;
use understudy_member::node::NodeHandles;
use understudy_member::tasks::TaskProblems;
use understudy_member::view::NodeView;
use understudy_net::slots::{SenderSlot, SenderSlots};
use understudy_rules::disk::DiskSpace;
use understudy_rules::state::Member;
use understudy_types::text::cut;
use understudy_types::{Lsn, Position, WatchExt};

pub use self::list::backup_list;
use self::stall::report_stall;
pub use self::wire::{backup_info, backup_progress, expired_backups, expiry_rule};
use self::wire::{beginning_to_wire, copy_refusal, piece_to_wire, records_to_wire, refusal};
use crate::backups::{check_archive, check_repository};

mod list;
mod stall;
mod wire;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of messages that wait for the client.
const MESSAGES_MAX: usize = 2;
const LABEL_CHARS_MAX: usize = 200;
/// How often to look whether the next second has begun.
const START_INTERVAL: Duration = Duration::from_millis(50);
/// How long a setting may take from one node to another.
const SETTING_DELAY_MAX: Duration = Duration::from_secs(1);

/// The parts of the node that backups use. Clones share them.
#[derive(Clone)]
pub struct BackupService {
    view: watch::Receiver<Arc<NodeView>>,
    upstream: Arc<Upstream>,
    checkpoints: Arc<Checkpoints>,
    space: watch::Receiver<DiskSpace>,
    slots: SenderSlots,
    problems: TaskProblems,
    upload_bytes: usize,
    /// The Unix time in seconds at which the last backup started.
    last_start: Arc<AtomicI64>,
    drain: CancellationToken,
    stop: CancellationToken,
}

type Messages<M> = mpsc::Sender<Result<M, Status>>;
type Responses<M> = Response<ReceiverStream<Result<M, Status>>>;

impl BackupService {
    /// A backup occupies one of `slots`. `drain` ends the calls that have no end of their own, and `stop` all others.
    pub fn new(node: &NodeHandles, slots: SenderSlots, drain: CancellationToken, stop: CancellationToken) -> Self {
        Self {
            view: node.view.subscribe(),
            upstream: Arc::clone(&node.upstream),
            checkpoints: Arc::clone(&node.checkpoints),
            space: node.space.clone(),
            slots,
            problems: node.problems.clone(),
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
    async fn repository(&self) -> Result<Repository, RpcError> {
        let mut views = self.view.clone();
        let is_set = views.wait_for(|view| !view.cluster.settings.archive_url.is_empty());
        if timeout(SETTING_DELAY_MAX, is_set).await.is_err() {
            return Err(RpcError::invalid_argument(
                "there is no repository for backups: set one with \"understudy config set archive_url=s3://BUCKET/PREFIX\" \
                 or archive_url=file:///DIRECTORY, or store the backup at the client with --to",
            ));
        }
        let view = self.view.get();
        let repository = Repository::open(&view.cluster.settings.archive_url, view.cluster.system_id)
            .map_err(|error| RpcError::invalid_argument(error.to_string()))?;
        check_archive(&view).await.map_err(|error| refusal(&error.into()))?;
        Ok(repository.with_upload_bytes(self.upload_bytes))
    }

    /// Like [`Self::repository`], but refuses one that holds another history.
    async fn own_repository(&self) -> Result<Repository, RpcError> {
        let repository = self.repository().await?;
        let checked = check_repository(&self.view.get(), &self.upstream, &repository).await;
        checked.map(|()| repository).map_err(|error| refusal(&error.into()))
    }

    /// The end of the WAL that the cluster has archived in `repository`; invalid if this node does not know it.
    fn archived(&self, repository: &Repository) -> Lsn {
        let view = self.view.get();
        let Some((url, status)) = &view.archive else { return Lsn::INVALID };
        let progress = status.progress.as_ref().filter(|_| url == repository.url());
        progress.map_or(Lsn::INVALID, |progress| view.cluster.timeline_history().position(progress.reached))
    }

    /// Creates the checkpoint for a backup.
    async fn prepare(&self, source: DataSource, label: &str, started_us: i64) -> Result<Prepared, BackupError> {
        let view = self.view.get();
        let details = BackupDetails {
            label: cut(label, LABEL_CHARS_MAX),
            node: view.cluster.members.get(&view.me).map(|member| member.name.clone()).ok_or(BackupError::NotMember)?,
            history: view.cluster.history.clone(),
            settings: view.cluster.settings.clone(),
        };
        let checkpoints = Arc::clone(&self.checkpoints);
        // If the call ends, the thread stops reading files.
        let cancel = CancellationToken::new();
        let _cancel_with_the_call = cancel.clone().drop_guard();
        let creating =
            tokio::task::spawn_blocking(move || Prepared::create(&checkpoints, &source, details, started_us, &cancel));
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
    fn admit(&self) -> Result<(DataSource, SenderSlot), Status> {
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
        // Otherwise this would keep the store open.
        drop(engine);
        let outcome = tokio::select! {
            done = self.run(work, messages, report) => done,
            _ = shutdown_requested.wait_for(|shutdown_requested| *shutdown_requested) => {
                Err(RpcError::not_ready("a backup", "it stops, or replaces its data").into())
            }
            _ = space.wait_for(|space| !space.allows_backups()) => {
                Err(self.no_space().into())
            }
        };
        match &outcome {
            Ok(done) => {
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

/// Runs `work` in the background. It sends messages to the client; its result is the last one.
fn respond<M, F>(work: impl FnOnce(Messages<M>) -> F) -> Responses<M>
where
    M: Send + 'static,
    F: Future<Output = Result<Option<M>, Status>> + Send + 'static,
{
    let (messages, responses) = mpsc::channel(MESSAGES_MAX);
    let running = work(messages.clone());
    tokio::spawn(async move {
        if let Some(last) = running.await.transpose()
            && messages.send(last).await.is_err()
        {
            tracing::debug!("the client has disconnected before the end of its request");
        }
    });
    Response::new(ReceiverStream::new(responses))
}

#[tonic::async_trait]
impl v1::backup_server::Backup for BackupService {
    type CreateBackupStream = ReceiverStream<Result<v1::CreateBackupResponse, Status>>;
    type FetchBackupStream = ReceiverStream<Result<v1::FetchBackupResponse, Status>>;
    type ReceiveWalStream = ReceiverStream<Result<v1::ReceiveWalResponse, Status>>;
    type VerifyBackupsStream = ReceiverStream<Result<v1::VerifyBackupsResponse, Status>>;

    async fn create_backup(
        &self,
        request: Request<v1::CreateBackupRequest>,
    ) -> Result<Response<Self::CreateBackupStream>, Status> {
        use v1::create_backup_response::Event;
        let v1::CreateBackupRequest { label, rate_limit, start_time } = request.into_inner();
        let repository = self.own_repository().await?;
        let (source, slot) = self.admit()?;
        let service = self.clone();
        let message = |event| v1::CreateBackupResponse { event: Some(event) };
        Ok(respond(move |messages| async move {
            let _slot = slot;
            let (engine, progress) = (source.engine.clone(), watch::Sender::new(Progress::default()));
            let throttle = Throttle::new(rate_limit);
            let work = async {
                // If the id is taken, the repository gives the backup the next free one.
                let started_us = match start_time {
                    Some(time) => millis(time).saturating_mul(1_000),
                    None => service.next_start().await,
                };
                let prepared = service.prepare(source, &label, started_us).await?;
                store_backup(&repository, prepared, &throttle, &progress).await
            };
            let work = report_stall(work, &service.problems, &progress, &throttle, || repository.answers());
            let report = || message(Event::Progress(backup_progress(&progress.get())));
            let manifest = service.run_backup(engine, work, &messages, report).await?;
            Ok(Some(message(Event::Finished(backup_info(&manifest)))))
        }))
    }

    async fn fetch_backup(
        &self,
        request: Request<v1::FetchBackupRequest>,
    ) -> Result<Response<Self::FetchBackupStream>, Status> {
        use v1::fetch_backup_response::Event;
        let v1::FetchBackupRequest { label, rate_limit, present } = request.into_inner();
        let digest = |sha256: &Bytes| <[u8; 32]>::try_from(&sha256[..]).map(Digest).ok();
        let present: Option<BTreeSet<Digest>> = present.iter().map(digest).collect();
        let present = present.ok_or_else(|| RpcError::invalid_argument("present: a SHA-256 has 32 bytes"))?;
        let (source, slot) = self.admit()?;
        let service = self.clone();
        Ok(respond(move |messages| async move {
            let _slot = slot;
            let (engine, progress) = (source.engine.clone(), watch::Sender::new(Progress::default()));
            let throttle = Throttle::new(rate_limit);
            let work = async {
                let prepared = service.prepare(source, &label, service.next_start().await).await?;
                send_backup(prepared, &present, &throttle, &progress, &messages, piece_to_wire).await
            };
            let work = report_stall(work, &service.problems, &progress, &throttle, || 0);
            let report = || v1::FetchBackupResponse { event: Some(Event::Progress(backup_progress(&progress.get()))) };
            service.run_backup(engine, work, &messages, report).await.map(|_| None)
        }))
    }

    async fn receive_wal(
        &self,
        request: Request<v1::ReceiveWalRequest>,
    ) -> Result<Response<Self::ReceiveWalStream>, Status> {
        let (DataSource { engine, .. }, slot) = self.admit()?;
        let hold = engine.hold_wal("wal receive", Lsn::INVALID);
        let from = request.into_inner().from.map(Position::from);
        let history = self.view.get().cluster.history.clone();
        let beginning = begin(engine.wal(), from, &history).await.map_err(copy_refusal)?;
        let service = self.clone();
        Ok(respond(move |messages| async move {
            let _slot = slot;
            let (mut shutdown_requested, mut space) = (engine.shutdown_requested(), service.space.clone());
            if messages.send(Ok(beginning_to_wire(&beginning))).await.is_err() {
                return Ok(None);
            }
            let sending = async {
                // It keeps the store open only until the engine must be closed.
                let engine = engine;
                send_wal(&engine, &beginning, hold, &messages, records_to_wire).await
            };
            tokio::select! {
                sent = sending => sent.map(|()| None).map_err(copy_refusal),
                () = messages.closed() => Ok(None),
                () = service.drain.cancelled() => Err(RpcError::not_ready("the request", "it stops").into()),
                // The WAL that is kept for the client would fill the disk.
                _ = space.wait_for(|space| !space.allows_backups()) => Err(service.no_space().into()),
                _ = shutdown_requested.wait_for(|shutdown_requested| *shutdown_requested) => {
                    Err(RpcError::not_ready("a copy of the WAL", "it stops, or replaces its data").into())
                }
            }
        }))
    }

    async fn list_backups(
        &self,
        request: Request<v1::ListBackupsRequest>,
    ) -> Result<Response<v1::ListBackupsResponse>, Status> {
        let repository = self.repository().await?;
        let search_time = request.into_inner().search_time.and_then(duration);
        Ok(Response::new(backup_list(&repository, search_time).await.map_err(|error| refusal(&error))?))
    }

    async fn verify_backups(
        &self,
        request: Request<v1::VerifyBackupsRequest>,
    ) -> Result<Response<Self::VerifyBackupsStream>, Status> {
        use v1::verify_backups_response::Event;
        let id = Some(request.into_inner().id).filter(|id| !id.is_empty());
        let (repository, service) = (self.own_repository().await?, self.clone());
        let message = |event| v1::VerifyBackupsResponse { event: Some(event) };
        Ok(respond(move |messages| async move {
            let progress = watch::Sender::new(Progress::default());
            let report = || message(Event::Progress(backup_progress(&progress.get())));
            let problem = |problem| v1::VerifyBackupsResponse { event: Some(Event::Problem(problem)) };
            let with_end = |archive: Repository| {
                let end = service.archived(&archive);
                (archive, end)
            };
            let archives: Vec<_> = archives(&service.view.get()).into_iter().map(with_end).collect();
            let work = verify(&repository, &archives, id.as_deref(), &progress, &messages, problem);
            let Verified { backups, files, segments, problems } = service.run(work, &messages, report).await?;
            Ok(Some(message(Event::Finished(v1::VerifySummary { backups, files, segments, problems }))))
        }))
    }

    async fn expire_backups(
        &self,
        request: Request<v1::ExpireBackupsRequest>,
    ) -> Result<Response<v1::ExpireBackupsResponse>, Status> {
        let (repository, view) = (self.own_repository().await?, self.view.get());
        let (archives, history) = (archives(&view), view.cluster.history.clone());
        // The view would keep the store open.
        drop(view);
        let expired = expire_along(&repository, &archives, &history, expiry_rule(request.into_inner())).await;
        Ok(Response::new(expired_backups(expired.map_err(|error| refusal(&error))?)))
    }
}

/// The repositories with the archived WAL of all nodes. In mode `always`, each node has one.
pub fn archives(view: &NodeView) -> Vec<Repository> {
    let cluster = &view.cluster;
    let place = |member: &Member| ArchivePlace::of(&cluster.settings, cluster.system_id, &member.name);
    let mut places: Vec<ArchivePlace> = cluster.members.values().filter_map(place).collect();
    places.dedup();
    places.iter().filter_map(|place| place.repository()?.ok()).collect()
}

#[cfg(test)]
mod tests;
