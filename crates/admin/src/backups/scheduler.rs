//! The base backups that the primary makes by itself, as `backup_schedule` and `backup_keep` say.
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
use understudy_backup::archive::{ArchivePlace, WalSource};
use understudy_backup::base_backup::expire::{ExpiryRule, expire_along};
use understudy_backup::base_backup::schedule::Schedule;
use understudy_backup::own_history::Checked;
use understudy_backup::repository::{Repository, RepositoryError};
use understudy_backup::seed::SeedHooks;
use understudy_member::agent::upstream::Upstream;
use understudy_member::mesh::confirmer::Confirmer;
use understudy_member::node::NodeHandles;
use understudy_member::tasks::{Task, TaskProblems};
use understudy_member::view::NodeView;
use understudy_net::dial::describe;
use understudy_net::{Dialer, MemberChannel, Tuning};
use understudy_rules::settings::Settings;
use understudy_types::{TimelineId, WatchExt};

use super::archives;
use crate::status::member_statuses;

/// How often the primary reads the list of backups.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The pause doubles with every failure, from the one to the other.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3_600)];
/// The node that makes a backup reports twice a second.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const LABEL: &str = "scheduled";

/// What the primary knows about the backups, for metrics. All fields are empty on other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BackupState {
    /// When the newest backup started.
    pub newest: Option<DateTime<Utc>>,
    /// Scheduled backups that failed since the last success.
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
        checked_on: None,
        state,
        next_at: Instant::now(),
        pause: RETRY_PAUSES[0],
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
    /// The timeline on which the repository was compared with the history. From then on, the archiver does that.
    checked_on: Option<TimelineId>,
    state: watch::Sender<BackupState>,
    /// No backup starts earlier, because the last one failed.
    next_at: Instant,
    pause: Duration,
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
            }
            let Ok(view) = views.wait_for(is_primary).await.map(|view| Arc::clone(&view)) else { return };
            if let Err(why) = self.check(&view).await {
                self.problems.set(Task::Repository, why);
                self.state.send_modify(|state| state.failures += 1);
                self.next_at = Instant::now() + self.pause;
                self.pause = (self.pause * 2).min(RETRY_PAUSES[1]);
            }
            // The archiver may find another history first, and only this task leaves the note.
            let was_failing = is_failing(&view);
            settings.clone_from(&view.cluster.settings);
            let now = Instant::now();
            let next_check = now + CHECK_INTERVAL;
            let wakes_at = if self.next_at > now { self.next_at.min(next_check) } else { next_check };
            tokio::select! {
                () = sleep_until(wakes_at) => {}
                changed = views.wait_for(|view| view.cluster.settings != settings || view.primary_of.is_none() || is_failing(view) != was_failing) => {
                    if changed.is_err() {
                        return;
                    }
                    (self.next_at, self.pause, self.checked_on) = (Instant::now(), RETRY_PAUSES[0], None);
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
    async fn check(&mut self, view: &NodeView) -> Result<(), String> {
        let settings = &view.cluster.settings;
        let repository = Repository::open(&settings.archive_url, view.cluster.system_id).map_err(text)?;
        self.check_repository(view, &repository).await.map_err(text)?;
        let newest = repository.newest_backup(Utc::now()).await.map_err(text)?;
        self.state.send_modify(|state| state.newest = newest);
        if Instant::now() < self.next_at {
            return Ok(());
        }
        self.back_up_if_needed(view, &repository, newest).await?;
        (self.next_at, self.pause) = (Instant::now(), RETRY_PAUSES[0]);
        match repository.check_undisputed().await {
            Ok(()) => self.problems.clear(Task::Repository),
            Err(error) => self.problems.set(Task::Repository, text(error)),
        }
        Ok(())
    }

    /// Leaves a note in a repository that holds another history.
    async fn check_repository(&self, view: &NodeView, repository: &Repository) -> Result<(), RepositoryError> {
        if self.checked_on == view.primary_of && !is_failing(view) {
            return check_archive(view).await;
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
    ) -> Result<(), String> {
        let settings = &view.cluster.settings;
        let schedule: Option<Schedule> = settings.backup_schedule.parse().ok();
        let is_due = schedule.is_some_and(|schedule| schedule.is_due(newest, Utc::now()));
        let gap = view.archive.as_ref().and_then(|(_, archive)| archive.progress?.gap);
        if !is_due && gap.is_none() && self.checked_on == view.primary_of {
            return Schedule::check_matches(&settings.backup_schedule).map_err(|why| format!("backup_schedule: {why}"));
        }
        // A damaged backup does not prevent a new one.
        let backups = repository.backups().await.map_err(text)?.readable;
        // What was written after a gap can only be restored from a backup that was made after it.
        let is_behind_gap = gap.is_some_and(|gap| backups.iter().all(|backup| backup.at.lsn < gap.until));
        let is_cut_off = !backups.is_empty() && !backups.iter().any(|backup| backup.lies_on(&view.cluster.history));
        if !is_due && !is_behind_gap && !is_cut_off {
            self.checked_on = view.primary_of;
            return Ok(());
        }
        let Some(view) = self.view_of_primary().await else { return Ok(()) };
        let started = Utc::now();
        let created = self.create(&view, started, backups.last().map(|backup| backup.node.as_str())).await;
        created.map_err(|why| format!("the scheduled backup has failed: {why}"))?;
        self.state.send_replace(BackupState { newest: Some(started), failures: 0 });
        self.remove_old().await.map_err(|why| format!("old backups cannot be removed: {why}"))
    }

    /// Removes old backups, as the present settings say. Without a schedule, operators do that.
    async fn remove_old(&self) -> Result<(), String> {
        let Some(view) = self.view_of_primary().await else { return Ok(()) };
        let settings = &view.cluster.settings;
        if settings.backup_schedule.is_empty() || settings.archive_url.is_empty() {
            return Ok(());
        }
        let repository = Repository::open(&settings.archive_url, view.cluster.system_id).map_err(text)?;
        let keep = usize::try_from(settings.backup_keep).ok().filter(|keep| *keep > 0);
        let expired =
            expire_along(&repository, &archives(&view), &view.cluster.history, ExpiryRule { keep, older_than: None })
                .await
                .map_err(text)?;
        tracing::info!(removed = ?expired.backups, bytes = expired.bytes, segments = expired.segments, "removed old backups");
        expired.unreadable.first().map_or(Ok(()), |why| Err(format!("no files and no WAL were removed, because {why}")))
    }

    /// `started` becomes the id. It comes from this node, whose clock also decides when the next backup is due.
    async fn create(&self, view: &NodeView, started: DateTime<Utc>, previous: Option<&str>) -> Result<(), String> {
        let status = v1::StatusResponse { members: member_statuses(view), ..v1::StatusResponse::default() };
        let source = status.backup_source(previous).ok_or("no node with data is reachable")?;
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
                return Ok(());
            }
        }
        Err(format!("{} ended the backup without a result", source.name))
    }
}

fn is_failing(view: &NodeView) -> bool {
    view.archive.as_ref().is_some_and(|(_, archive)| archive.error.is_some())
}

/// The repository with the archive of this node, if the archive has begun.
fn begun_archive(view: &NodeView) -> Result<Option<Repository>, RepositoryError> {
    let Some(progress) = view.archive.as_ref().and_then(|(_, archiver)| archiver.progress) else { return Ok(None) };
    own_archive(view).filter(|place| place.id() == progress.archive).and_then(|place| place.repository()).transpose()
}

pub fn own_archive(view: &NodeView) -> Option<ArchivePlace> {
    let cluster = &view.cluster;
    ArchivePlace::of(&cluster.settings, cluster.system_id, &cluster.members.get(&view.me)?.name)
}

/// Returns an error if the archive of this node has begun, but is not in its repository. Then the directory is probably not
/// mounted, and backups do not belong there either.
pub async fn check_archive(view: &NodeView) -> Result<(), RepositoryError> {
    match begun_archive(view)? {
        Some(archive) => archive.check_archive().await,
        None => Ok(()),
    }
}

/// Like [`check_archive`], but also returns an error if the backups or the archive belong to another history.
pub async fn check_repository(
    view: &NodeView,
    upstream: &Upstream,
    backups: &Repository,
) -> Result<(), RepositoryError> {
    check_archive(view).await?;
    // The engine must not stay open while the repository hangs.
    let wal = upstream.data_source().map(|source| WalSource::of(&source.engine, source.wal_dir));
    let history = &view.cluster.history;
    let archive = own_archive(view).and_then(|place| place.repository()).transpose()?;
    for repository in [backups].into_iter().chain(archive.iter().filter(|archive| archive.url() != backups.url())) {
        let Some(wal) = &wal else {
            repository.check_history(history).await?;
            continue;
        };
        let own_history = wal.own_history(history, view.primary_of == Some(view.cluster.timeline()));
        own_history.check(repository, &mut Checked::default()).await?;
    }
    Ok(())
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tokio::sync::mpsc;
    use understudy_backup::repository::BackupManifest;
    use understudy_engine::{Engine, EngineConfig, SystemClock};
    use understudy_member::mesh::confirmer::Claim;
    use understudy_member::mesh::{Answer, Outgoing};
    use understudy_rules::state::ClusterState;
    use understudy_store::MemoryStore;
    use understudy_types::{Lsn, NodeId, Position, SegmentSize, SystemId, TimelineId};
    use understudy_wal::RealFiles;

    use super::*;

    const ME: NodeId = NodeId::new(1);
    const SYSTEM: SystemId = SystemId::new(7);

    /// A primary, and a repository with two old backups.
    struct Fixture {
        dir: tempfile::TempDir,
        repository: Repository,
        views: watch::Sender<Arc<NodeView>>,
        scheduler: Scheduler,
        _answers: mpsc::Sender<Answer>,
    }

    impl Fixture {
        async fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let repository = Repository::open(&format!("file://{}", dir.path().display()), SYSTEM).unwrap();
            for id in ["20200101T000000Z", "20200102T000000Z"] {
                repository.put_manifest(&manifest(id)).await.unwrap();
            }
            let views = watch::Sender::new(Arc::new(NodeView::starting(ME)));
            let (answers, received) = mpsc::channel(1);
            let (outgoing, fresh) = (watch::Sender::new(Outgoing::default()), watch::Sender::new(None));
            let clock = Arc::new(SystemClock);
            let scheduler = Scheduler {
                views: views.subscribe(),
                confirmer: Confirmer::spawn(ME, outgoing, received, fresh, clock, CancellationToken::new()),
                dialer: Dialer::default(),
                upstream: Arc::default(),
                problems: TaskProblems::default(),
                checked_on: None,
                state: watch::Sender::default(),
                next_at: Instant::now(),
                pause: RETRY_PAUSES[0],
            };
            let fixture = Self { dir, repository, views, scheduler, _answers: answers };
            fixture.set_schedule("0 0 * * *");
            fixture
        }

        fn set_schedule(&self, schedule: &str) {
            let settings = Settings {
                archive_url: self.repository.url().to_owned(),
                backup_schedule: schedule.to_owned(),
                backup_keep: 1,
                ..Settings::default()
            };
            let cluster = Arc::new(ClusterState { system_id: SYSTEM, settings, ..ClusterState::default() });
            let primary_of = Some(TimelineId::FIRST);
            self.views.send_replace(Arc::new(NodeView { cluster, primary_of, ..NodeView::starting(ME) }));
        }

        /// From now on, this node is confirmed as the primary: it is the only voter.
        async fn confirm(&self) {
            let config = EngineConfig::new(self.dir.path().join("data"), SYSTEM);
            let (store, clock) = (Arc::new(MemoryStore::new()), Arc::new(SystemClock));
            let engine = Engine::open(config, Arc::new(RealFiles), store, clock).unwrap();
            let claim = Claim { timeline: TimelineId::FIRST, voters: BTreeSet::from([ME]), engine };
            self.scheduler.confirmer.claim(Some(claim)).await;
        }

        async fn check(&mut self) -> Result<(), String> {
            let view = self.views.get();
            self.scheduler.check(&view).await
        }

        /// The number of backups after old ones were removed.
        async fn left(&self) -> usize {
            self.scheduler.remove_old().await.unwrap();
            self.repository.backups().await.unwrap().readable.len()
        }
    }

    fn manifest(id: &str) -> BackupManifest {
        BackupManifest {
            format_version: BackupManifest::FORMAT_VERSION,
            id: id.to_owned(),
            label: String::new(),
            access_revision: None,
            system_id: SYSTEM,
            segment_size: SegmentSize::MIN,
            node: "a".parse().unwrap(),
            started_us: 0,
            finished_us: 0,
            at: Position::new(TimelineId::FIRST, Lsn::new(1 << 20)),
            last_commit_us: 0,
            history: Vec::new(),
            settings: Settings::default(),
            files: Vec::new(),
            wal_prefix: None,
        }
    }

    #[tokio::test]
    async fn only_a_confirmed_primary_with_a_schedule_removes_old_backups() {
        let fixture = Fixture::new().await;
        assert_eq!(fixture.left().await, 2);
        fixture.confirm().await;
        fixture.set_schedule("");
        assert_eq!(fixture.left().await, 2);
        fixture.set_schedule("0 0 * * *");
        assert_eq!(fixture.left().await, 1);
    }

    #[tokio::test]
    async fn only_a_confirmed_primary_makes_backups_even_if_another_one_is_damaged() {
        let mut fixture = Fixture::new().await;
        let damaged = fixture.dir.path().join(SYSTEM.to_string()).join("backups/20200102T000000Z.json");
        std::fs::write(damaged, "{").unwrap();
        assert_eq!(fixture.check().await, Ok(()));
        fixture.confirm().await;
        assert_eq!(
            fixture.check().await,
            Err("the scheduled backup has failed: no node with data is reachable".to_owned())
        );
    }
}
