//! The base backups that the primary makes automatically: as `backup_schedule` and `backup_keep` say, and whenever the archive
//! cannot be restored without one. That is so in a new repository, after a gap, and when the [`ScrubTask`] has found damage.
//!
//! A failed backup leaves its files, and without a schedule nothing expires. So a backup that no schedule has asked for begins only
//! if it [leaves room](check_room) for the archive.
//!
//! The state is in the repository alone (see [`Schedule`]), so a new primary simply goes on. The backup itself is made by the
//! node that the command line would choose, too.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use understudy_api::convert::timestamp_from_micros;
use understudy_api::v1;
use understudy_api::v1::backup_client::BackupClient;
use understudy_backup::archive::{ArchiveLocation, WalSource};
use understudy_backup::base_backup::expire::{ExpiryRule, expire_along};
use understudy_backup::base_backup::schedule::Schedule;
use understudy_backup::base_backup::scrub::check_before_expiry;
use understudy_backup::own_history::CheckedHistory;
use understudy_backup::problem::Problem;
use understudy_backup::repository::{Repository, RepositoryError};
use understudy_backup::seed::SeedHooks;
use understudy_member::agent::upstream::Upstream;
use understudy_member::directory::disk::format_mib;
use understudy_member::mesh::confirmer::Confirmer;
use understudy_member::node::NodeHandles;
use understudy_member::tasks::{Task, TaskProblems};
use understudy_member::view::NodeView;
use understudy_net::dial::describe;
use understudy_net::{Dialer, MemberChannel, Tuning};
use understudy_rules::members::sources::is_new_backup_suspect;
use understudy_rules::settings::Settings;
use understudy_types::{Backoff, NodeName, TimelineId, WatchExt, run_blocking};

use self::expiry::{Expiry, made_since_schedule};
use super::archives;
use super::scrub::{KnownChanges, ScrubTask};
use crate::status::member_statuses;

mod expiry;

/// How often the primary reads the list of backups.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const BACKOFF: Backoff = Backoff::from_millis(1_000, 3_600_000);
/// The node that makes a backup reports twice a second.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long the first backup of a repository waits after its archive has begun. A standby that knows of the archive refuses a
/// directory that lacks it.
const FIRST_BACKUP_DELAY: Duration = Duration::from_secs(1);
const LABEL: &str = "scheduled";

/// What the primary knows about the backups, for metrics. All fields are empty on other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BackupState {
    /// When the newest backup started.
    pub newest: Option<DateTime<Utc>>,
    /// Scheduled backups and expiries that failed since the last success.
    pub failures: u64,
}

/// Runs until `stop`. Publishes what it knows in `state`.
pub async fn make_scheduled_backups(
    node: Arc<NodeHandles>,
    state: watch::Sender<BackupState>,
    stop: CancellationToken,
) {
    let scheduler = Scheduler {
        views: node.view.subscribe(),
        confirmer: node.confirmer.clone(),
        dialer: node.machine.dialer.clone(),
        upstream: Arc::clone(&node.upstream),
        problems: node.problems.clone(),
        scrub_task: ScrubTask::new(node.server_facts.clone()),
        repair: (Instant::now(), BACKOFF),
        expiry: Expiry::Unknown,
        checked_on: None,
        first_backup_at: None,
        state,
        next_at: Instant::now(),
        backoff: BACKOFF,
    };
    tokio::select! {
        () = scheduler.run() => {}
        () = stop.cancelled() => {}
    }
}

struct Scheduler {
    views: watch::Receiver<Arc<NodeView>>,
    confirmer: Confirmer,
    dialer: Dialer,
    upstream: Arc<Upstream>,
    problems: TaskProblems,
    scrub_task: ScrubTask,
    /// The earliest time of the next backup that replaces a bad one, and the pause after it. A repository may spoil each one.
    repair: (Instant, Backoff),
    expiry: Expiry,
    /// The timeline on which the repository was compared with the history. From then on, the archiver does that.
    checked_on: Option<TimelineId>,
    /// When the first backup is due. `None` if the repository has one, or if its archive has not begun.
    first_backup_at: Option<Instant>,
    state: watch::Sender<BackupState>,
    /// No backup starts earlier, because the last one failed.
    next_at: Instant,
    backoff: Backoff,
}

impl Scheduler {
    async fn run(mut self) {
        let mut views = self.views.clone();
        let mut settings = Settings::default();
        loop {
            let is_primary =
                |view: &Arc<NodeView>| view.primary_of.is_some() && !view.cluster.settings.archive_url.is_empty();
            if !views.with(is_primary) {
                self.state.send_replace(BackupState::default());
                self.problems.clear(Task::Repository);
                self.scrub_task.forget();
                self.expiry = Expiry::Unknown;
            }
            let Ok(view) = views.wait_for(is_primary).await.map(|view| Arc::clone(&view)) else { return };
            if view.cluster.settings.archive_url != settings.archive_url {
                self.scrub_task.forget();
                self.expiry = Expiry::Unknown;
                self.first_backup_at = None;
            }
            let news = KnownChanges::of(&view);
            let began = Instant::now();
            if let Err(why) = self.check(&view).await {
                self.problems.set(Task::Repository, why);
                self.state.send_modify(|state| state.failures += 1);
                self.next_at = Instant::now() + self.backoff.next_pause();
            }
            // The archiver may find another history first, and only this task leaves the note.
            let archiving = |view: &NodeView| (has_begun(view), is_failing(view));
            let was_archiving = archiving(&view);
            settings.clone_from(&view.cluster.settings);
            let now = Instant::now();
            let verify_interval = Duration::from_millis(settings.verify_interval_ms);
            let sooner = [self.next_at, self.repair.0, now + verify_interval]
                .into_iter()
                .chain(self.expiry.retry_at())
                .filter(|at| *at > now)
                .chain(self.first_backup_at.filter(|at| *at > began));
            tokio::select! {
                () = sleep_until(sooner.fold(now + CHECK_INTERVAL, Instant::min)) => {}
                () = self.scrub_task.wait(self.views.clone(), news) => self.expiry.hasten(),
                changed = views.wait_for(|view| view.cluster.settings != settings || view.primary_of.is_none() || archiving(view) != was_archiving) => {
                    if changed.is_err() {
                        return;
                    }
                    (self.next_at, self.backoff, self.checked_on) = (Instant::now(), BACKOFF, None);
                    self.expiry.hasten();
                }
            }
        }
    }

    /// The latest view, once a majority has confirmed that this node is still the primary. `None` if it is not.
    async fn view_of_primary(&self) -> Option<Arc<NodeView>> {
        let timeline = self.views.get().primary_of?;
        self.confirmer.confirm(timeline).await.ok()?;
        Some(self.views.get())
    }

    /// Makes a backup if one is due, and then removes old ones.
    async fn check(&mut self, view: &NodeView) -> Result<(), Problem> {
        let open = async {
            let repository = view.repository()?;
            self.check_repository(view, &repository).await?;
            repository.newest_backup(Utc::now()).await.map(|newest| (repository, newest))
        };
        let (repository, newest) = open.await.inspect_err(|error| self.scrub_task.fail(error))?;
        self.state.send_modify(|state| state.newest = newest);

        let looked = self.look_after(view, &repository).await.inspect_err(|error| self.scrub_task.fail(error));
        if Instant::now() < self.next_at {
            return Ok(());
        }
        self.back_up_if_needed(view, &repository, newest).await?;
        (self.next_at, self.backoff) = (Instant::now(), BACKOFF);
        self.expire_if_due().await;
        match self.expiry.problem().or(looked.err().map(Problem::from)) {
            None => {
                self.problems.clear(Task::Repository);
                // Without a schedule, no later backup would end the count, for example after one of an operator.
                if self.scrub_task.need_of_backup().is_none() {
                    self.state.send_modify(|state| state.failures = 0);
                }
            }
            Some(why) => self.problems.set(Task::Repository, why),
        }
        Ok(())
    }

    async fn look_after(&mut self, view: &NodeView, repository: &Repository) -> Result<(), RepositoryError> {
        repository.check_undisputed().await?;
        if self.view_of_primary().await.is_none_or(|now| now.primary_of != view.primary_of) {
            return Ok(());
        }
        Box::pin(self.scrub_task.look(view, repository, wal_source(&self.upstream))).await
    }

    /// Makes a backup that replaces a bad one, if one is needed. It lets no other backup expire, because it may be bad, too.
    async fn repair(&mut self, repository: &Repository) -> Result<(), Problem> {
        let Some(why) = self.scrub_task.need_of_backup().map(str::to_owned) else {
            self.repair.1 = BACKOFF;
            return Ok(());
        };
        if Instant::now() < self.repair.0 {
            return Ok(());
        }

        let previous = repository.backups().await?.readable.pop().map(|backup| backup.node);
        let Some(view) = self.view_of_primary().await else { return Ok(()) };
        let can_repair = |source: &v1::MemberStatus| {
            source.node_id.parse().is_ok_and(|node| !is_new_backup_suspect(&view.cluster, node))
        };
        let sources: Vec<_> = backup_sources(&view, previous.as_ref()).into_iter().filter(can_repair).collect();
        if sources.is_empty() {
            return Ok(());
        }

        tracing::warn!(why, "the repository needs a new backup");
        self.repair.0 = Instant::now() + self.repair.1.next_pause();
        self.create(repository, &sources)
            .await
            .map_err(|failed| format!("the backup that replaces a bad one has failed: {failed}").into())
    }

    /// Leaves a note in a repository that holds another history.
    async fn check_repository(&self, view: &NodeView, repository: &Repository) -> Result<(), RepositoryError> {
        if self.checked_on == view.primary_of && !is_failing(view) && check_archive(view).await.is_ok() {
            return Ok(());
        }
        let checked = check_repository(view, &self.upstream, repository).await;
        // A primary that was replaced finds a later timeline, too, but no majority confirms it.
        if let Err(RepositoryError::OtherHistory { conflict, .. }) = &checked
            && self.view_of_primary().await.is_some_and(|now| now.primary_of == view.primary_of)
            && let Some(me) = view.cluster.members.get(&view.me)
        {
            repository.note_conflict(&me.name, conflict).await?;
        }
        checked
    }

    async fn back_up_if_needed(
        &mut self,
        view: &NodeView,
        repository: &Repository,
        newest: Option<DateTime<Utc>>,
    ) -> Result<(), Problem> {
        let settings = &view.cluster.settings;
        let schedule: Option<Schedule> = settings.backup_schedule.parse().ok();
        let is_due = schedule.is_some_and(|schedule| schedule.is_due(newest, Utc::now()));
        let gap = view.archive.as_ref().and_then(|(_, archive)| archive.progress?.gap);
        // A damaged backup does not prevent a new one.
        let backups = if is_due || gap.is_some() { repository.backups().await?.readable } else { Vec::new() };
        // What was written after a gap can only be restored from a backup that was made after it.
        let is_behind_gap = gap.is_some_and(|gap| backups.iter().all(|backup| backup.at.lsn < gap.until));
        // `newest` omits a backup with a start in the future, which is as good as any other.
        let is_empty = newest.is_none() && repository.manifest_names().await?.is_empty();
        let now = Instant::now();
        self.first_backup_at =
            (is_empty && has_begun(view)).then(|| self.first_backup_at.unwrap_or(now + FIRST_BACKUP_DELAY));
        let is_first = self.first_backup_at.is_some_and(|at| at <= now);
        if !is_due && !is_behind_gap && !is_first {
            self.checked_on = view.primary_of;
            self.repair(repository).await?;
            return Schedule::check_matches(&settings.backup_schedule)
                .map_err(|why| format!("backup_schedule: {why}").into());
        }

        let Some(view) = self.view_of_primary().await else { return Ok(()) };
        let mut sources = backup_sources(&view, backups.last().map(|backup| &backup.node));
        let mut created = self.create(repository, &sources).await;
        // A standby may have another directory under the same URL, or may not know the URL yet.
        if created.is_ok() && is_empty && repository.manifest_names().await?.is_empty() {
            sources.retain(|source| source.role() == v1::MemberRole::Primary);
            created = self.create(repository, &sources).await;
        }
        created.map_err(|why| format!("the scheduled backup has failed: {why}"))?;
        self.expiry = Expiry::Due;
        Ok(())
    }

    async fn expire_if_due(&mut self) {
        if self.expiry.is_due()
            && let Some(view) = self.view_of_primary().await
        {
            match Box::pin(self.remove_old(&view)).await {
                Ok(()) => {
                    if matches!(self.expiry, Expiry::Failed { .. }) {
                        self.state.send_modify(|state| state.failures = 0);
                    }
                    self.expiry = Expiry::Done;
                }
                Err(why) => {
                    self.state.send_modify(|state| state.failures += 1);
                    self.expiry.fail(why);
                }
            }
        }
    }

    /// Removes old backups, as the present settings say. Without a schedule, operators do that.
    async fn remove_old(&self, view: &NodeView) -> Result<(), Problem> {
        let settings = &view.cluster.settings;
        let schedule = settings.backup_schedule.parse::<Schedule>().ok();
        let Some(schedule) = schedule.filter(|_| !settings.archive_url.is_empty()) else { return Ok(()) };
        let repository = view.repository()?;

        let mut keep = usize::try_from(settings.backup_keep).ok().filter(|keep| *keep > 0);
        if !matches!(self.expiry, Expiry::Due) {
            let backups = repository.manifests().await?.readable;
            keep = keep.map(|keep| keep.saturating_add(made_since_schedule(&backups, &schedule)));
            // The check before the last backup may be long ago.
            if keep.is_some_and(|keep| backups.len() > keep) {
                check_before_expiry(&repository, 0).await.map_err(text)?;
            }
        }

        // A verification may have ended during the backup.
        repository.note_suspects(&view.cluster.suspect_backups).await?;
        let rule = ExpiryRule { keep, older_than: None };
        let expired = expire_along(&repository, &archives(view), &view.cluster.history, rule)
            .await
            .map_err(|error| error.problem())?;
        if let Some(why) = expired.unreadable.first() {
            return Err(format!("no files and no WAL were removed, because {why}").into());
        }

        tracing::info!(
            removed = expired.backups.join(","),
            bytes = expired.bytes,
            segments = expired.segments,
            "removed old backups"
        );
        Ok(())
    }

    /// Tries one member after the other.
    async fn create(&self, repository: &Repository, sources: &[v1::MemberStatus]) -> Result<(), String> {
        self.scrub_task.expect_backup();
        let mut failures = Vec::new();
        for source in sources {
            // Each member has other files, so a failed attempt has used up room.
            self.check_room_in(repository).await?;
            let Err(why) = self.create_on(source).await else { return Ok(()) };
            tracing::warn!(why, "a member cannot make the backup");
            failures.push(why);
            if self.view_of_primary().await.is_none() {
                break;
            }
        }
        Err(if failures.is_empty() { "no node with data is reachable".to_owned() } else { failures.join("; ") })
    }

    async fn check_room_in(&self, repository: &Repository) -> Result<(), String> {
        if self.views.with(|view| !view.cluster.settings.backup_schedule.is_empty()) {
            return Ok(());
        }
        let Some(free_bytes) = repository.free_bytes().await else { return Ok(()) };

        let source = self.upstream.data_source().ok_or("the data of the primary is not open")?;
        let store_bytes = run_blocking(move || source.engine.store().size_bytes()).await.map_err(text)?;
        check_room(store_bytes, free_bytes)
    }

    async fn create_on(&self, source: &v1::MemberStatus) -> Result<(), String> {
        // It becomes the id, and comes from this node, whose clock also decides when the next backup is due.
        let started = Utc::now();
        tracing::info!(node = source.name, "starting a scheduled base backup");
        let dialer = self.dialer.to_member(source.node_id.parse().map_err(text)?, &source.name.parse().map_err(text)?);
        let channel = MemberChannel::new(&dialer, &source.peer_address, &Tuning::PEER).map_err(text)?;
        let start_time = Some(timestamp_from_micros(started.timestamp_micros()));
        let request = v1::CreateBackupRequest { label: LABEL.to_owned(), rate_limit: 0, start_time };
        let failed = |status: tonic::Status| format!("{}: {}", source.name, describe(&status));
        let silent = |_| format!("{} has not answered for {} s", source.name, SILENCE_MAX.as_secs());
        let begun = timeout(SILENCE_MAX, BackupClient::new(channel).create_backup(request)).await;
        let mut events = begun.map_err(silent)?.map_err(failed)?.into_inner();
        while let Some(message) = timeout(SILENCE_MAX, events.message()).await.map_err(silent)?.map_err(failed)? {
            if let Some(v1::create_backup_response::Event::Finished(_)) = message.event {
                self.state.send_replace(BackupState { newest: Some(started), failures: 0 });
                return Ok(());
            }
        }
        Err(format!("{} ended the backup without a result", source.name))
    }
}

/// A backup may take half of the free space. Compression and reused files only make it smaller than the store.
fn check_room(store_bytes: u64, free_bytes: u64) -> Result<(), String> {
    if store_bytes <= free_bytes / 2 {
        return Ok(());
    }
    Err(format!(
        "it may need {}, more than half of the {} that are free in the repository; make room, or run \"backup create\"",
        format_mib(store_bytes),
        format_mib(free_bytes)
    ))
}

/// The best one first. `previous` has made the last backup.
fn backup_sources(view: &NodeView, previous: Option<&NodeName>) -> Vec<v1::MemberStatus> {
    let status = v1::StatusResponse { members: member_statuses(view), ..v1::StatusResponse::default() };
    status.backup_sources(previous.map(NodeName::as_str)).into_iter().cloned().collect()
}

/// It does not keep the engine open, so a repository may hang meanwhile.
fn wal_source(upstream: &Upstream) -> Option<WalSource> {
    upstream.data_source().map(|source| WalSource::of(&source.engine, source.wal_dir))
}

fn has_begun(view: &NodeView) -> bool {
    let progress = view.archive.as_ref().and_then(|(_, archiver)| archiver.progress);
    progress.zip(own_archive(view)).is_some_and(|(progress, location)| progress.archive == location.id())
}

fn is_failing(view: &NodeView) -> bool {
    view.archive.as_ref().is_some_and(|(_, archive)| archive.error.is_some())
}

/// The repository with the archive of this node, if the archive has begun.
fn begun_archive(view: &NodeView) -> Result<Option<Repository>, RepositoryError> {
    let Some(progress) = view.archive.as_ref().and_then(|(_, archiver)| archiver.progress) else { return Ok(None) };
    own_archive(view).filter(|place| place.id() == progress.archive).and_then(|place| place.repository()).transpose()
}

pub fn own_archive(view: &NodeView) -> Option<ArchiveLocation> {
    view.archive_location(&view.cluster.members.get(&view.me)?.name)
}

/// Returns an error if the archive of this node has begun, but is not in its repository. Then the directory is probably not
/// mounted, and backups do not belong there either.
pub async fn check_archive(view: &NodeView) -> Result<(), RepositoryError> {
    match begun_archive(view)? {
        Some(archive) => archive.check_archive().await,
        None => Ok(()),
    }
}

/// Like [`check_archive`], but also returns an error if the backups or the archive belong to another history. Stores the timeline
/// history again if only that is lost.
pub async fn check_repository(
    view: &NodeView,
    upstream: &Upstream,
    backups: &Repository,
) -> Result<(), RepositoryError> {
    let has_lost_history = match check_archive(view).await {
        // The directory below a missing mount has no backups.
        Err(RepositoryError::NoArchive { .. }) if !backups.manifest_names().await?.is_empty() => true,
        checked => checked.map(|()| false)?,
    };

    let wal = wal_source(upstream);
    let history = &view.cluster.history;
    let archive = own_archive(view).and_then(|place| place.repository()).transpose()?;
    for repository in [backups].into_iter().chain(archive.iter().filter(|archive| archive.url() != backups.url())) {
        let Some(wal) = &wal else {
            repository.check_history(history).await?;
            continue;
        };
        let own_history = wal.own_history(history, view.primary_of == Some(view.cluster.timeline()));
        own_history.check(repository, &mut CheckedHistory::default()).await?;
    }

    match archive.filter(|_| has_lost_history) {
        Some(archive) => archive.put_histories(history).await,
        None => Ok(()),
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests;
