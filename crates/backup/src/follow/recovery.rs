//! Restored data that a server opens although it belongs to no cluster yet.
//!
//! | made by | what the server does |
//! |---|---|
//! | `understudy server --standby-of` | fetches the newest backup, and replays what is archived from then on |
//! | `understudy restore --then pause` | shows the data as it is |
//!
//! The data keeps the system id of the old cluster until it is promoted, because every archived segment contains it. The
//! node has no contact to that cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use understudy_engine::Engine;
use understudy_rules::access::{Access, Change};
use understudy_rules::replacement::{self as rule, Findings, Intent, Kind, RestoreMethod};
use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_types::{RevisionBump, SystemId, TimelineHistory, TimelineId, run_blocking};
use understudy_wal::segment::segment_file_name;

use super::command_archive::{CommandArchive, ReplayEnd};
use super::error::FollowError;
use super::rivals::RivalSearch;
use crate::new_cluster::{self, NewCluster};
use crate::reading::{ArchiveError, ArchivedHistory};
use crate::replacement::{Replacement, ReplacementError};
use crate::repository::poll::{Poll, WatchedObject};
use crate::repository::{Conflict, Encryption, Repository, RepositoryError, latest_of};
use crate::restore::error::RestoreError;
use crate::restore::fetch::fetch_any;
use crate::restore::journal::{Journal, Stage, begin, is_fetched, read_journal, remove_journal, write_journal};
use crate::restore::plan::{plan_standby, resume};
use crate::restore::replay::{apply_all, catch_up, catch_up_with_received, continuation};
use crate::restore::{Request, RestoreProgress, Target, describe, users};

/// How often the manifests are read, to learn of users that the repository lacks.
const MANIFESTS_INTERVAL: Duration = Duration::from_secs(60);

/// What an operator asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Promotion {
    pub accepts_loss: bool,
    pub intent: Option<Intent>,
    pub bump: Option<RevisionBump>,
}

/// See the module.
#[derive(Debug, Clone)]
pub struct Recovery {
    data_dir: PathBuf,
    journal: Journal,
    /// `None` if the repository is plain.
    key_file: Option<PathBuf>,
    /// See [`ArchivedHistory::unusable_wal`].
    unusable_wal: Option<String>,
    manifests_read_at: Option<Instant>,
    /// The manifests from which the settings were last chosen.
    manifest_names: BTreeSet<String>,
    /// `None` if the WAL is in the repository.
    command: Option<CommandArchive>,
    rivals: RivalSearch,
    poll: Poll,
    /// Kept while all is well, because finding the key of an encrypted repository takes several lists.
    repository: OnceLock<Repository>,
}

impl Recovery {
    fn new(data_dir: &Path, journal: Journal) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            journal,
            key_file: None,
            unusable_wal: None,
            manifests_read_at: None,
            manifest_names: BTreeSet::new(),
            command: None,
            rivals: RivalSearch::default(),
            poll: Poll::default(),
            repository: OnceLock::new(),
        }
    }

    /// Returns `None` if `data_dir` contains no such data. A restore that has not reached its target does not count, and
    /// neither does one whose file `restoring` is damaged.
    pub fn find(data_dir: &Path) -> Option<Self> {
        let journal = read_journal(data_dir).ok().filter(|journal| journal.stage != Stage::Restoring)?;
        Some(Self::new(data_dir, journal))
    }

    /// Begins a standby in `data_dir`, which must be empty and locked.
    pub async fn begin_standby(
        url: &str,
        system_id: Option<SystemId>,
        key_file: Option<&Path>,
        data_dir: &Path,
    ) -> Result<Self, RestoreError> {
        let request =
            Request { system_id, key_file: key_file.map(Path::to_owned), ..Request::everything(url.to_owned()) };
        let repository = request.repository(system_id).await?;
        let plan = plan_standby(&repository, &request).await?;
        let access = users::newest_for(&repository, &plan.backups).await?;
        let journal = begin(data_dir, &request, &plan, access, Stage::Following, &[])?;
        Ok(Self { key_file: request.key_file, ..Self::new(data_dir, journal) })
    }

    /// The directory does not remember the key file, so each start must name it.
    pub fn use_key_file(&mut self, key_file: Option<&Path>) {
        self.key_file = key_file.map(Path::to_owned);
        self.repository.take();
    }

    /// From now on, the data follows the archive at `url`.
    pub async fn follow(&mut self, url: &str, system_id: Option<SystemId>) -> Result<(), RestoreError> {
        let found = self.journal.data.old_system_id;
        if self.journal.request.url != url || system_id.is_some_and(|wanted| wanted != found) {
            // An archive that is away is looked for later.
            let clusters = async { Repository::clusters(url).await.unwrap_or_default() };
            let wanted = match system_id {
                Some(system_id) => vec![system_id],
                None => clusters.await,
            };
            if !wanted.is_empty() && !wanted.contains(&found) {
                return Err(RestoreError::OtherCluster { path: self.data_dir.clone(), found, wanted });
            }
        }
        if self.journal.request.url != url || self.is_paused() {
            url.clone_into(&mut self.journal.request.url);
            self.repository.take();
            self.journal.stage = Stage::Following;
            write_journal(&self.data_dir, &self.journal)?;
        }
        Ok(())
    }

    /// From now on, the WAL and the timelines come from a restore command. The users come from both.
    pub fn take_wal_from(&mut self, command: CommandArchive) {
        self.command = Some(command);
    }

    /// Of the repository.
    pub fn url(&self) -> &str {
        &self.journal.request.url
    }

    /// Whether the data stays as it is.
    pub fn is_paused(&self) -> bool {
        self.journal.stage == Stage::Paused
    }

    /// The cluster that the data becomes. Its history has all timelines of the old cluster that are known here.
    pub fn data(&self) -> &NewCluster {
        &self.journal.data
    }

    /// The id under which a promotion that has not ended may have fenced the old cluster.
    pub fn announced_as(&self) -> Option<SystemId> {
        self.journal.promoted_as
    }

    /// The users that are in force, without a key for tokens.
    pub fn access(&self) -> Access {
        self.journal.access()
    }

    /// Makes the next updates do what they otherwise do once a minute: read the manifests, and search ahead with the command.
    pub fn forget_checks(&mut self) {
        self.manifests_read_at = None;
        self.command.iter_mut().for_each(CommandArchive::search_in_next_round);
    }

    /// Whether the updates and the replay may find something. `has_failed` tells of their last round.
    pub async fn has_news(&mut self, engine: &Engine, has_failed: bool) -> bool {
        if has_failed {
            self.repository.take();
            return true;
        }
        let (Ok(repository), None) = (self.repository(), &self.command) else { return true };

        let timeline = latest_of(&self.journal.data.history);
        let size = engine.wal().segment_size();
        let next = segment_file_name(timeline, size.segment_of(engine.wal().end().lsn), size);
        let users = WatchedObject::Access(self.journal.data.access.revision.max(1));
        let watched = [WatchedObject::Segment(timeline, &next), WatchedObject::History(timeline.next()), users];
        self.poll.is_due(&repository, &watched, MANIFESTS_INTERVAL).await
    }

    /// Describes a cluster that may have replaced the followed one. A paused restore has none, because an operator has chosen its data.
    pub async fn rival(&mut self) -> Option<String> {
        let repository = self.repository().ok().filter(|_| !self.is_paused())?;
        if let Err(error) = self.rivals.update(&repository).await {
            // The replay reports a repository that is away, and a standby may have rights only to its own cluster.
            tracing::debug!(%error, "cannot look for newer clusters in the repository");
        }
        self.rivals.found.clone()
    }

    /// Takes newer users from the repository, and from the restore command.
    pub async fn update_access(&mut self) -> Result<(), RestoreError> {
        let of_repository = self.take_stored_users().await;
        self.take_users_of_command().await.and(of_repository)
    }

    async fn take_users_of_command(&mut self) -> Result<(), RestoreError> {
        let Some(command) = &self.command else { return self.lock_if_unknown().await };
        let newer = command.newer_users(&self.journal.data).await?;
        let Some(access) = newer.filter(|access| *access != self.journal.data.access) else { return Ok(()) };
        self.journal.data.access = access;
        write_journal(&self.data_dir, &self.journal)
    }

    /// A standby without a command replays the WAL that restores have fetched. A paused restore has decided this already.
    async fn lock_if_unknown(&mut self) -> Result<(), RestoreError> {
        if self.is_paused() || users::is_locked(&self.journal.data.access) {
            return Ok(());
        }
        let repository = self.repository()?;
        let Some(why) = users::lock_if_unknown(&repository, &mut self.journal.data, false).await? else {
            return Ok(());
        };
        tracing::warn!(why, "the data is locked");
        write_journal(&self.data_dir, &self.journal)
    }

    /// Takes newer users from the repository, and locks the data if a backup had users that the repository lacks. After an error the
    /// known users stay; but data that was open is locked if users that cannot be read may have protected it.
    async fn take_stored_users(&mut self) -> Result<(), RestoreError> {
        let (repository, known, mut needed) = (self.repository()?, &self.journal.data.access, None);
        let is_due = self.manifests_read_at.is_none_or(|at| at.elapsed() >= MANIFESTS_INTERVAL);
        let newer = async {
            if is_due {
                let backups = repository.manifests().await?.readable;
                needed = users::needed_by(&backups).filter(|needed| *needed > known.revision);
            }
            users::newer(&repository, known, needed).await
        };
        let newer = newer.await;
        if is_due && newer.is_ok() {
            self.manifests_read_at = Some(Instant::now());
        }
        let (access, outcome) = match newer {
            Ok(Some(newer)) => (newer, Ok(())),
            Ok(None) => return Ok(()),
            Err(error)
                if !known.enabled && (needed.is_some() || matches!(error, RepositoryError::DamagedAccess { .. })) =>
            {
                (users::locked(needed.unwrap_or(known.revision)), Err(error.into()))
            }
            // A paused restore of a cluster without users does not need its repository any more.
            Err(_) if self.is_paused() && known.is_unused() => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        // They are in force even if the disk is full.
        self.journal.data.access = access;
        write_journal(&self.data_dir, &self.journal).and(outcome)
    }

    /// Takes the settings of the newest backup. They are stored here, because the repository may be gone at the promotion.
    pub async fn update_settings(&mut self) -> Result<(), RestoreError> {
        let repository = self.repository()?;
        let names = BTreeSet::from_iter(repository.manifest_names().await?);
        if names == self.manifest_names {
            return Ok(());
        }

        let backups = repository.backups().await?;
        let data = &mut self.journal.data;
        let of_history = backups.readable.iter().filter(|it| Conflict::between(&it.history, &data.history).is_none());
        if let Some(newest) = of_history.max_by_key(|backup| (backup.at.timeline, backup.at.lsn)) {
            data.settings = new_cluster::settings(&newest.settings, false);
            data.old_archive_command.clone_from(&newest.settings.archive_command);
            write_journal(&self.data_dir, &self.journal)?;
        }
        if backups.unreadable.iter().all(|error| matches!(error, RepositoryError::Damaged { .. })) {
            self.manifest_names = names;
        }
        Ok(())
    }

    /// Applies a [`Change::Regain`] to this copy alone. It outlasts later changes in the repository, and the promotion.
    pub fn regain(&mut self, change: Change) -> Result<(), RestoreError> {
        let user = |change: &Change| if let Change::Regain { name, .. } = change { Some(name.clone()) } else { None };
        let mut journal = self.journal.clone();
        journal.regained.retain(|earlier| user(earlier) != user(&change));
        journal.regained.push(change);
        write_journal(&self.data_dir, &journal)?;
        self.journal = journal;
        Ok(())
    }

    /// Fetches what is missing of the backup.
    pub async fn fetch(&mut self, progress: &watch::Sender<RestoreProgress>) -> Result<(), RestoreError> {
        if is_fetched(&self.data_dir) {
            return Ok(());
        }
        let restore_command = self.command.as_ref().map(|archive| archive.command.clone());
        let request = Request { restore_command, ..self.journal.request.clone().into() };
        let mut plan = resume(&self.repository()?, &request, &self.journal).await?;
        fetch_any(&mut plan, &mut self.journal, &request, &self.data_dir, progress).await?;
        for warning in plan.warnings.into_iter().chain(plan.backup.suspicion()) {
            tracing::warn!(warning, "the repository needs attention");
        }
        Ok(())
    }

    pub fn repository(&self) -> Result<Repository, RepositoryError> {
        if let Some(repository) = self.repository.get() {
            return Ok(repository.clone());
        }
        let encryption = Encryption::with_key_file(self.key_file.as_deref());
        let opened = Repository::open(self.url(), self.journal.data.old_system_id, encryption)?.remembering_manifests();
        Ok(self.repository.get_or_init(|| opened).clone())
    }

    /// Reads from the archive which timelines the old cluster has opened. Must precede [`Recovery::replay`], and the new
    /// history and the users must be published in between, because reads need them.
    pub async fn update_history(&mut self, engine: &Engine) -> Result<(), FollowError> {
        let latest = latest_of(&self.journal.data.history);
        let (archived, url) = match &mut self.command {
            Some(command) => (command.history(engine, latest).await?, "the archive of restore_command".to_owned()),
            None => (self.stored_history(latest).await?, self.url().to_owned()),
        };
        let known = &self.journal.data.history;
        if let Some(conflict) = Conflict::between(&archived, known) {
            return Err(RestoreError::OtherHistory { url, conflict }.into());
        }
        // The backup may be newer than the archive.
        if archived.len() <= known.len() {
            return Ok(());
        }
        self.timelines(&archived)?;
        self.journal.data.history = archived;
        write_journal(&self.data_dir, &self.journal)?;
        // A command has the users of each timeline under other names.
        Ok(self.take_users_of_command().await?)
    }

    async fn stored_history(&mut self, known: TimelineId) -> Result<Vec<HistoryEntry>, FollowError> {
        let (repository, data) = (self.repository()?, &self.journal.data);
        match repository.check_archive().await {
            Err(RepositoryError::NoArchive { .. }) if !data.old_archive_command.is_empty() => {
                return Err(FollowError::NeedsCommand);
            }
            Err(RepositoryError::NoArchive { url }) => {
                return Err(FollowError::NoArchive { url, system_id: data.old_system_id });
            }
            checked => checked?,
        }
        let ArchivedHistory { history, unusable_wal } = ArchivedHistory::read(&repository, known).await?;
        self.unusable_wal = unusable_wal;
        Ok(history)
    }

    fn timelines(&self, history: &[HistoryEntry]) -> Result<TimelineHistory, RestoreError> {
        let url = self.url().to_owned();
        timeline_history(history).map_err(|error| ArchiveError::History { url, reason: error.to_string() }.into())
    }

    /// Replays what is archived after the WAL of `engine`. After that, it is an error if this history may be abandoned.
    pub async fn replay(&mut self, engine: &Engine) -> Result<ReplayEnd, FollowError> {
        let history = Arc::new(self.timelines(&self.journal.data.history)?);
        let repository = self.repository()?;
        let replayed = match &mut self.command {
            Some(command) => command.replay(engine, continuation(engine, repository.clone(), history)?).await?,
            None => catch_up(engine, repository.clone(), history, &CancellationToken::new())
                .await
                .map(|()| ReplayEnd::All)?,
        };
        self.check_followable(&repository).await.map(|()| replayed)
    }

    /// Like [`Recovery::replay`], for a promotion. It also takes the incomplete segment of `wal receive`.
    pub async fn replay_all(&mut self, engine: &Engine) -> Result<ReplayEnd, FollowError> {
        let history = Arc::new(self.timelines(&self.journal.data.history)?);
        let repository = self.repository()?;
        let of_command = match &mut self.command {
            Some(command) => {
                command.replay(engine, continuation(engine, repository.clone(), Arc::clone(&history))?).await
            }
            None => Ok(ReplayEnd::All),
        };

        // An operator who accepts the failure of the command still gets what the repository has.
        let of_repository = match of_command {
            Ok(ReplayEnd::Part) => Ok(()),
            Ok(ReplayEnd::All) | Err(_) => catch_up_with_received(engine, repository.clone(), history).await,
        };

        let replayed = of_command?;
        of_repository?;
        self.check_followable(&repository).await.map(|()| replayed)
    }

    async fn check_followable(&self, repository: &Repository) -> Result<(), FollowError> {
        repository.check_undisputed().await?;
        self.unusable_wal.clone().map_or(Ok(()), |why| Err(FollowError::Unfollowable { why }))
    }

    /// The run that carries `promotion` out. After its success, [`Recovery::promote`] must follow.
    pub fn replacement(&self, promotion: Promotion) -> Result<Replacement, ReplacementError> {
        let request = rule::Request {
            method: RestoreMethod::Promote,
            intent: self.journal.request.intent(promotion.intent)?,
            accepts_loss: promotion.accepts_loss,
            named: BTreeSet::new(),
            has_target: self.is_paused(),
        };
        let repository = self.repository().map_err(|error| ReplacementError::Data(error.into()))?;
        Ok(Replacement::new(request, repository, self.key_file.clone(), self.journal.promoted_as))
    }

    /// Applies all WAL that `engine` has. Returns the cluster that `promotion` would make of it, and what that may lack.
    pub async fn describe(
        &self,
        engine: &Engine,
        promotion: Promotion,
    ) -> Result<(NewCluster, Findings), RestoreError> {
        let mut wanted = self.journal.clone();
        wanted.request.no_archive |= promotion.intent == Some(Intent::Copy);
        wanted.request.bump_revision = promotion.bump.or(wanted.request.bump_revision);

        let mut findings = Findings::new();
        if self.is_paused() && wanted.request.target == Target::End {
            let why = "the new cluster lacks whatever was archived after the restore paused";
            findings.push((Kind::Notice, why.to_owned()));
        }
        let repository = self.repository()?;
        if !self.is_paused() && repository.is_encrypted() && !repository.is_at(&wanted.data.settings.archive_url) {
            let why = "if \"wal receive\" writes here, only a restore with --unfinished-dir gets its last commits";
            findings.push((Kind::Notice, why.to_owned()));
        }

        apply_all(engine).await?;
        Ok((describe(&wanted, engine)?, findings))
    }

    /// See [`PausedData::remember`](crate::replacement::PausedData::remember).
    pub fn remember(&mut self, attempt: SystemId) -> Result<(), RestoreError> {
        self.journal.remember(attempt, &self.data_dir)
    }

    /// Makes the data that of `new`. The engine must be closed.
    pub async fn promote(self, new: &NewCluster) -> Result<(), RestoreError> {
        let new = new.clone();
        run_blocking(move || {
            new_cluster::create(&self.data_dir, &new)?;
            remove_journal(&self.data_dir)
        })
        .await
    }
}
