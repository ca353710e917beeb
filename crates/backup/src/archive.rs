//! Archives WAL: stores complete segments in a repository, or passes them to a command.
//!
//! ```text
//! agent: what to archive ([`ArchivePlan`])  ---->  Archiver: one task per node
//! agent: keeps WAL from the end of the archive  <----  how far the archive reaches ([`ArchiveStatus`])
//! ```
//!
//! [`understudy_rules::retention::archive`] decides which node archives which segment. A segment is archived when it lies below the
//! safe LSN and is flushed here, so that no failover changes it (INV-BYTES). It is decoded first: a damaged file does not
//! get into the archive, and a standby stores its own copy instead.
//!
//! Nothing is stored in a repository that holds another history of the cluster ([`crate::own_history`]).
//!
//! A failure is repeated until it succeeds, with a growing pause. Until then the WAL is kept (INV-RETAIN). How far the
//! archive reaches is on disk before the node removes WAL, so that it is known after a restart.

mod former;
mod location;
mod segment;
mod status;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use understudy_api::v1::ArchiveErrorKind;
use understudy_engine::Engine;
use understudy_rules::access::Access;
use understudy_rules::retention::archive::{ArchiveDuty, ArchiveProgress, WalRange};
use understudy_rules::state::HistoryEntry;
use understudy_types::data_dir::ARCHIVED;
use understudy_types::{
    Backoff, Lsn, Position, SegmentSize, SystemId, TimelineHistory, TimelineId, WatchExt, WatchReceiverExt,
    run_blocking, unix_ms,
};
use understudy_wal::RealFiles;
use understudy_wal::small_file::{self, FileState};

pub use self::former::FormerArchive;
use self::location::{Archive, run_for_users};
pub use self::location::{ArchiveLocation, COMMAND_LOCATION};
pub(crate) use self::segment::{BadSegment, Segment, check_records};
pub use self::status::ArchiveStatus;
use self::status::{clear_error, report_hang};
use crate::command_users::UsersQueue;
use crate::own_history::{CheckedHistory, OwnHistory};
use crate::problem::Problem;
use crate::repository::history_file_name;
use crate::repository::poll::{HOURLY, Poll, WatchedObject};

/// The error of a node that would have to run `archive_command`, and may not.
pub const COMMAND_FORBIDDEN: &str =
    "archive_command is not run, because allow_shell_commands is false: set archive_url instead";

const BACKOFF: Backoff = Backoff::from_millis(250, 15_000);
/// How long a command may take to end when the node stops.
const STOP_MAX: Duration = Duration::from_secs(10);
/// A command counts as hanging after this time, plus a second for each MiB of a segment.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the repository is checked while there is nothing to archive.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often to look for a complete segment.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);

/// The WAL of this node, as long as its data is open.
#[derive(Debug, Clone)]
pub struct WalSource {
    dir: PathBuf,
    system_id: SystemId,
    segment_size: SegmentSize,
    safe: watch::Receiver<Lsn>,
    flushed: watch::Receiver<Lsn>,
}

impl WalSource {
    /// `dir` contains the segment files. The source does not keep the engine open.
    pub fn of(engine: &Engine, dir: PathBuf) -> Self {
        let wal = engine.wal();
        let (system_id, segment_size) = (wal.system_id(), wal.segment_size());
        Self { dir, system_id, segment_size, safe: engine.safe(), flushed: wal.flushed() }
    }

    /// No failover changes the WAL below this position, and it is in the files.
    pub(crate) fn complete(&self) -> Lsn {
        self.safe.get().min(self.flushed())
    }

    pub(crate) fn flushed(&self) -> Lsn {
        self.flushed.get()
    }

    /// `history` is that of the cluster state, and `is_primary` whether this process has opened its latest timeline.
    pub fn own_history<'a>(&'a self, history: &'a [HistoryEntry], is_primary: bool) -> OwnHistory<'a> {
        OwnHistory { history, wal: Some(self), segment_size: self.segment_size, is_primary }
    }
}

/// What the archiver is to do.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ArchivePlan {
    /// `None` if WAL is not archived.
    pub location: Option<ArchiveLocation>,
    pub duty: ArchiveDuty,
    /// What another node has reported.
    pub heard: Option<ArchiveProgress>,
    /// The first LSN of this node's WAL.
    pub oldest: Lsn,
    /// Of the cluster state.
    pub history: Arc<Vec<HistoryEntry>>,
    /// This process has opened the latest timeline.
    pub is_primary: bool,
    /// The users for `archive_command`. `None` if it gets none; a repository gets them from a separate task.
    pub access: Option<Arc<Access>>,
}

impl ArchivePlan {
    fn timelines(&self) -> TimelineHistory {
        let switches: Vec<_> = self.history.iter().map(|entry| entry.switch).collect();
        TimelineHistory::try_from(switches).expect("the cluster state's history continues")
    }
}

/// The order of the agent.
#[derive(Debug, Clone, Default)]
pub struct ArchiveOrder {
    pub source: Option<WalSource>,
    pub plan: ArchivePlan,
}

/// The task that archives the WAL of this node.
pub struct Archiver {
    data_dir: PathBuf,
    orders: watch::Receiver<ArchiveOrder>,
    status: watch::Sender<ArchiveStatus>,
    /// The last timeline whose history is in the archive.
    history_of: TimelineId,
    users: UsersQueue,
    /// The name of the file that the current step is to store; empty if there is none.
    due: String,
    checked: CheckedHistory,
    checked_at: Instant,
    poll: Poll,
    command_timeout: Duration,
    runs_commands: bool,
    stop: CancellationToken,
}

impl Archiver {
    /// `data_dir` contains the file that says how far the archive reaches.
    pub fn new(
        data_dir: PathBuf,
        orders: watch::Receiver<ArchiveOrder>,
        status: watch::Sender<ArchiveStatus>,
        stop: CancellationToken,
    ) -> Self {
        let (history_of, checked, checked_at) = (TimelineId::NONE, CheckedHistory::default(), Instant::now());
        status.send_modify(|status| status.since_ms = unix_ms());
        Self {
            data_dir,
            orders,
            status,
            history_of,
            users: UsersQueue::default(),
            due: String::new(),
            checked,
            checked_at,
            poll: Poll::default(),
            command_timeout: COMMAND_TIMEOUT,
            runs_commands: true,
            stop,
        }
    }

    /// If they are not allowed, archiving with a command fails, and the WAL is kept.
    #[must_use]
    pub fn with_shell_commands(self, are_allowed: bool) -> Self {
        Self { runs_commands: are_allowed, ..self }
    }

    /// Runs until `stop`. Then a command that archives a file has [`STOP_MAX`] to end, because otherwise it may leave a part of
    /// the file. A request that hangs does not delay a change of the place.
    pub async fn run(mut self) {
        let (mut orders, stop) = (self.orders.clone(), self.stop.clone());
        loop {
            let location = orders.get_and_update().plan.location;
            let may_end = async {
                stop.cancelled().await;
                if location.as_ref().is_some_and(ArchiveLocation::is_command) {
                    tokio::time::sleep(STOP_MAX).await;
                }
            };
            let moved = orders.wait_for(|order| order.plan.location != location);
            let archiving = async {
                match &location {
                    Some(location) => self.archive_to(location, || location.open()).await,
                    None => self.rest().await,
                }
            };
            tokio::select! {
                () = may_end => return,
                moved = moved => if moved.is_err() { return },
                () = archiving => return,
            }
        }
    }

    /// WAL is not archived.
    async fn rest(&self) {
        self.status.send_modify(|status| (status.progress, status.error) = (None, None));
        self.stop.cancelled().await;
    }

    /// Returns after `stop`, or if there is nobody left who gives orders.
    async fn archive_to(&mut self, location: &ArchiveLocation, open: impl Fn() -> Result<Archive, Problem>) {
        let progress = self.load_progress().await.filter(|progress| progress.archive == location.id());
        (self.history_of, self.checked) = (TimelineId::NONE, CheckedHistory::default());
        self.users = UsersQueue::default();
        let error_kind = match (location.is_command(), self.runs_commands) {
            (false, _) => ArchiveErrorKind::Repository,
            (true, true) => ArchiveErrorKind::Command,
            (true, false) => ArchiveErrorKind::CommandForbidden,
        };
        self.status.send_modify(|status| {
            status.progress = progress;
            status.error = None;
            status.error_kind = error_kind;
            status.last_record_us = 0;
        });

        tracing::info!(place = %location.for_log(), reached = progress.map(|progress| progress.reached.to_string()), "archiving wal");
        let mut archive = open();
        let mut backoff = BACKOFF;
        while !self.stop.is_cancelled() {
            let order = self.orders.get_and_update();
            self.due.clear();
            let step = match &archive {
                Ok(archive) => {
                    let segment_mib = order.source.as_ref().map_or(0, |source| source.segment_size.get() >> 20);
                    let hang =
                        report_hang(self.status.clone(), self.command_timeout + Duration::from_secs(segment_mib));
                    tokio::select! {
                        biased;
                        step = self.step(location.id(), archive, &order) => step,
                        // The requests to a repository have time limits.
                        never = hang, if location.is_command() => match never {},
                    }
                }
                Err(reason) => Err(reason.clone()),
            };
            match step {
                Ok(true) => backoff = BACKOFF,
                Ok(false) => {
                    let changed = tokio::time::timeout(IDLE_INTERVAL, self.orders.changed()).await;
                    if let Ok(Err(_)) = changed {
                        return;
                    }
                }
                Err(reason) => {
                    self.record_failure(reason);
                    drop(tokio::time::timeout(backoff.next_pause(), self.stop.cancelled()).await);
                    if archive.is_err() {
                        archive = open();
                    }
                }
            }
        }
    }

    /// Archives at most one file. Returns false if there is nothing to do now.
    async fn step(&mut self, id: u64, archive: &Archive, order: &ArchiveOrder) -> Result<bool, Problem> {
        let (Some(source), plan) = (&order.source, &order.plan) else { return Ok(false) };
        let (history, size) = (plan.timelines(), source.segment_size);
        if let Some(heard) = plan.heard.filter(|heard| heard.archive == id) {
            let known = self.status.with(|status| status.progress);
            let furthest = known.map_or(heard, |known| known.furthest(heard, &history));
            self.set_progress(furthest).await;
        }
        let progress = self.status.with(|status| status.progress);
        let own_history = source.own_history(&plan.history, plan.is_primary);
        match (plan.duty, progress.map(|progress| (progress, progress.next(&history, size)))) {
            // The node still learns how far others have archived, so that it can remove its WAL.
            (ArchiveDuty::Until(_), _) if !self.runs_commands && matches!(archive, Archive::Command(_)) => {
                Err(COMMAND_FORBIDDEN.to_owned().into())
            }
            (ArchiveDuty::Begin, None) => {
                archive.check_history(own_history, &mut self.checked).await?;
                let reached = archive.find_end(&history, size).await?;
                if let Archive::Repository(repository) = archive {
                    // From now on, [`Archive::check`] recognizes it.
                    repository.put_histories(&plan.history).await?;
                }
                let reached = reached.unwrap_or(Position::new(history.latest(), plan.oldest));
                self.set_progress(ArchiveProgress { archive: id, reached, gap: None }).await;
                Ok(true)
            }
            (ArchiveDuty::Until(until), Some((progress, next))) => {
                let end = next.advance(size.get());
                let is_complete = end <= until.min(source.complete());
                let lacks_history = self.history_of < history.latest() && until == Lsn::MAX;
                // The users come before the segments, so that no commit is restored with older users than it had.
                if until == Lsn::MAX && !lacks_history && self.put_users(archive, plan).await? {
                    return Ok(true);
                }

                let has_failed = self.status.with(|status| status.error.is_some());
                let is_idle = !is_complete && !lacks_history && !has_failed;
                if is_idle && self.checked_at.elapsed() < CHECK_INTERVAL {
                    return Ok(false);
                }
                let segment = Segment::at(next, &history, source);
                if is_idle && let Archive::Repository(repository) = archive {
                    // Another history would bring a later timeline, or the next segment.
                    let [own, later] = [history.latest(), history.latest().next()].map(WatchedObject::History);
                    let watched = [own, later, WatchedObject::Segment(segment.timeline, &segment.name)];
                    if !self.poll.is_due(repository, &watched, HOURLY).await {
                        self.checked_at = Instant::now();
                        return Ok(false);
                    }
                }

                let due_segment = if is_complete { segment.name.clone() } else { String::new() };
                self.due = if lacks_history { history_file_name(history.latest()) } else { due_segment };
                archive.check().await?;
                archive.check_history(own_history, &mut self.checked).await?;
                self.checked_at = Instant::now();
                if lacks_history {
                    archive.put_history(&plan.history, &self.data_dir).await?;
                    self.history_of = history.latest();
                    return Ok(true);
                }
                if !is_complete {
                    self.status.send_if_modified(clear_error);
                    return Ok(false);
                }
                let content = segment.read(source, &history).await;
                self.status.send_modify(|status| status.unreadable_until = content.is_err().then_some(end));
                let (content, last_record_us) = content?;
                archive.put_segment(&segment, content).await?;
                self.record_success(&segment.name, last_record_us);
                self.checked.segment = Some(segment.name);
                let reached = Position::new(segment.timeline, end);
                self.set_progress(ArchiveProgress { reached, ..progress }).await;
                Ok(true)
            }
            (ArchiveDuty::Skip(missing), Some((progress, next))) if missing.from == next => {
                archive.check().await?;
                archive.check_history(own_history, &mut self.checked).await?;
                let segment = Segment::at(next, &history, source);
                if archive.has_segment(&segment).await? {
                    let reached = Position::new(segment.timeline, next.advance(size.get()));
                    self.set_progress(ArchiveProgress { reached, ..progress }).await;
                    return Ok(true);
                }
                let WalRange { from, until } = missing;
                tracing::error!(%from, %until, "no node has this wal any more: the archive has a gap");
                let gap = WalRange { from: progress.gap.map_or(from, |gap| gap.from.min(from)), until };
                let reached = Position::new(history.latest(), until);
                self.set_progress(ArchiveProgress { reached, gap: Some(gap), ..progress }).await;
                Ok(true)
            }
            (ArchiveDuty::Rest, _) => {
                // Another node archives now.
                self.status.send_if_modified(|status| status.error.take().is_some());
                Ok(false)
            }
            // Otherwise the plan was made for an earlier state, and the next one follows soon.
            (ArchiveDuty::Begin | ArchiveDuty::Until(_) | ArchiveDuty::Skip(_), _) => Ok(false),
        }
    }

    /// Passes one file about the users to a command. Returns false if none is due.
    async fn put_users(&mut self, archive: &Archive, plan: &ArchivePlan) -> Result<bool, Problem> {
        let (Archive::Command(command), Some(access)) = (archive, &plan.access) else { return Ok(false) };
        let Some(file) = self.users.next(self.history_of, access) else { return Ok(false) };

        self.due.clone_from(&file.name);
        run_for_users(command, file, &self.data_dir).await?;
        self.users.advance();
        Ok(true)
    }

    fn record_success(&self, name: &str, last_record_us: i64) {
        self.status.send_modify(|status| {
            status.archived += 1;
            status.last_record_us = last_record_us;
            status.last_archived = name.to_owned();
            status.last_archived_ms = unix_ms();
            clear_error(status);
        });
    }

    fn record_failure(&self, reason: Problem) {
        self.status.send_modify(|status| {
            // The log has each reason once, not every attempt.
            if status.error.as_ref() != Some(&reason) {
                tracing::warn!(%reason, "cannot archive wal: it is kept, and the attempt is repeated");
            }
            status.failed += 1;
            status.last_failed_ms = unix_ms();
            status.last_failed.clone_from(&self.due);
            status.error = Some(reason);
        });
    }

    /// Publishes the progress after it is on disk, because the node then removes WAL.
    async fn set_progress(&self, progress: ArchiveProgress) {
        if self.status.with(|status| status.progress) == Some(progress) {
            return;
        }
        let path = self.data_dir.join(ARCHIVED);
        let written = run_blocking(move || small_file::write(&RealFiles, &path, &progress)).await;
        if let Err(error) = written {
            // On a full disk, archived WAL must still be removed.
            tracing::warn!(%error, "cannot save how far the archive reaches");
        }
        self.status.send_modify(|status| status.progress = Some(progress));
    }

    async fn load_progress(&self) -> Option<ArchiveProgress> {
        let path = self.data_dir.join(ARCHIVED);
        let read = run_blocking(move || small_file::read(&RealFiles, &path)).await;
        read.map(FileState::intact).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read how far the archive reaches: it is found out again");
            None
        })
    }
}

#[cfg(test)]
mod tests;
