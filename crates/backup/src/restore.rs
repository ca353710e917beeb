//! Restores a cluster from its repository, up to any moment since the oldest backup.
//!
//! ```text
//! plan      the newest backup before the target, and the archived WAL after it; writes nothing
//! fetch     the files of the backup into store/, and a WAL that begins where the backup ends
//! replay    the archived WAL through the engine, exactly up to the target
//! settle    with the old cluster, see `succession`; its last WAL may arrive only now
//! finish    the data becomes that of a new cluster, see `new_cluster`; or the restore pauses
//! ```
//!
//! The file `restoring` describes the restore until the data belongs to a new cluster. If it is interrupted, the same
//! command continues with the same backup. After a pause, a restore with a later target continues from there.
//!
//! A server can open the data after a pause, and can also fetch a backup and follow the archive by itself: [`crate::follow`].

mod collect;
pub(crate) mod error;
pub(crate) mod fetch;
pub(crate) mod journal;
mod one_history;
mod outcome;
pub(crate) mod plan;
mod reader;
pub(crate) mod replay;
mod search;
pub(crate) mod target;
pub mod users;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use understudy_engine::{Engine, EngineConfig, RetentionSettings, SystemClock};
use understudy_rules::access::Change;
use understudy_rules::succession::{Intent, Order, Way};
use understudy_store::{RocksConfig, RocksStore};
use understudy_types::data_dir::STORE;
use understudy_types::{Lsn, NodeName, Position, RevisionBump, SegmentSize, SystemId, TimelineId, run_blocking};
use understudy_wal::files::RealFiles;

use self::collect::{Undelivered, fetch_wal};
pub use self::error::{Late, Reachable, RestoreError};
use self::fetch::{fetch_any, find_whole};
pub use self::journal::remove_journal;
use self::journal::{Journal, Stage, begin, find_begun, is_fetched, lock, write_journal};
pub use self::outcome::{Leftovers, Restored, WalEnd};
use self::plan::{Plan, plan, resume};
pub use self::reader::RestoredKeys;
pub use self::replay::catch_up;
use self::replay::replay;
pub use self::target::{Target, time_text};
use crate::new_cluster::{self, NewCluster};
use crate::reading::command::Absent;
use crate::repository::{Encryption, Repository, RepositoryError};
use crate::succession::{STEP_INTERVAL, Succession};

/// A new cluster needs only the end of the replayed WAL.
pub const REPLAY_RETENTION: RetentionSettings = RetentionSettings {
    wal_keep_size_bytes: 0,
    max_slot_wal_keep_size_bytes: 0,
    max_wal_size_bytes: 512 << 20,
    checkpoint_timeout: Duration::from_secs(300),
};

/// Which timelines a restore follows after the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowedTimeline {
    /// All, up to the latest one.
    Latest,
    /// Those up to the one on which the backup was made.
    Current,
    /// Those up to this one. By naming it, the user also accepts a repository with two histories.
    Numbered(TimelineId),
    /// Those up to the one in the position of the target. A copied position is no choice between two histories.
    OfTarget(TimelineId),
}

/// What to restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Of the repository.
    pub url: String,
    /// The cluster. `None` if the repository contains only one.
    pub system_id: Option<SystemId>,
    pub target: Target,
    /// Whether the record that the target names is left out, or the records of the time that it names.
    pub exclusive: bool,
    pub timeline: FollowedTimeline,
    /// The node whose archive has the WAL. `None` if the cluster has one archive.
    #[serde(default)]
    pub archive_of: Option<NodeName>,
    /// A shell command that returns archived WAL. `None` if all of it is in the repository.
    #[serde(skip)]
    pub restore_command: Option<String>,
    /// The exit codes, besides 1, with which the restore command says that the archive lacks a file.
    #[serde(skip)]
    pub absent_codes: Vec<u8>,
    /// `None` if the repository is plain.
    #[serde(skip)]
    pub key_file: Option<PathBuf>,
    /// See [`Repository::with_unfinished_dir`].
    #[serde(skip)]
    pub unfinished_dir: Option<PathBuf>,
    /// The new cluster is a copy: it does not archive and makes no backups.
    #[serde(default)]
    pub no_archive: bool,
    /// The new cluster fences the old one.
    #[serde(skip)]
    pub replaces: bool,
    /// A replacement does not wait for the last commits of the old cluster.
    #[serde(skip)]
    pub accepts_loss: bool,
    /// The request comes from the setting `restore_from`.
    #[serde(skip)]
    pub is_automatic: bool,
    /// `None` if the revisions of the new cluster come from the clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bump_revision: Option<RevisionBump>,
}

impl Request {
    /// Restores everything in the repository at `url`, which must contain only one cluster.
    pub fn everything(url: String) -> Self {
        Self {
            url,
            system_id: None,
            target: Target::End,
            exclusive: false,
            timeline: FollowedTimeline::Latest,
            archive_of: None,
            restore_command: None,
            absent_codes: Vec::new(),
            key_file: None,
            unfinished_dir: None,
            no_archive: false,
            replaces: false,
            accepts_loss: false,
            is_automatic: false,
            bump_revision: None,
        }
    }

    /// What the journal keeps.
    fn stored(&self) -> Self {
        Self {
            restore_command: None,
            absent_codes: Vec::new(),
            key_file: None,
            unfinished_dir: None,
            replaces: false,
            accepts_loss: false,
            is_automatic: false,
            ..self.clone()
        }
    }

    fn succession(&self, then: Then, repository: &Repository) -> Succession {
        let order = Order {
            way: if self.is_automatic { Way::RestoreFrom } else { Way::Restore },
            // Until its promotion, a paused restore affects nobody.
            intent: Intent::of(self.no_archive || then == Then::Pause, self.replaces),
            accepts_loss: self.accepts_loss,
            has_target: self.target != Target::End || self.timeline != FollowedTimeline::Latest,
        };
        Succession::new(order, repository.clone(), self.key_file.clone())
    }

    /// Without `system_id`, the repository must contain only one cluster.
    pub async fn repository(&self, system_id: Option<SystemId>) -> Result<Repository, RepositoryError> {
        let repository =
            Repository::of_cluster(&self.url, system_id, Encryption::with_key_file(self.key_file.as_deref())).await?;
        Ok(repository.with_unfinished_dir(self.unfinished_dir.as_deref()))
    }
}

/// What happens to the data when the target is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Then {
    /// It becomes that of a new cluster.
    Promote,
    /// It stays as it is. A server shows it, and another restore may continue.
    Pause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Phase {
    /// Finds the backup and the WAL, and for some targets reads the WAL.
    #[default]
    Planning,
    /// Runs the restore command. How much WAL it has is not known.
    Collecting,
    /// Fetches the files of the backup.
    Fetching,
    /// Replays the WAL.
    Replaying,
    Finishing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    pub phase: Phase,
    /// In bytes, of the present phase.
    pub done: u64,
    /// In bytes, at most; zero if it is not known.
    pub total: u64,
}

/// A request, and what earlier restores have left in its directory.
struct Start {
    repository: Repository,
    request: Request,
    interrupted: Option<Journal>,
    paused: Option<NewCluster>,
    /// See [`Journal::regained`].
    regained: Vec<Change>,
}

impl Start {
    /// `begun` is the directory and its journal.
    async fn new(request: &Request, begun: Option<(&Path, Journal)>) -> Result<Self, RestoreError> {
        // Once it was given, a copy does not archive because a later command lacks the option.
        let no_archive = request.no_archive || begun.as_ref().is_some_and(|(_, journal)| journal.request.no_archive);
        let bump_revision = request.bump_revision.or_else(|| begun.as_ref()?.1.request.bump_revision);
        let request = Request { no_archive, bump_revision, ..request.clone() };
        if no_archive && request.replaces {
            return Err(RestoreError::CopyReplaces);
        }
        let found = begun.as_ref().map(|(path, journal)| (*path, journal.data.old_system_id));
        let repository = request.repository(request.system_id.or(found.map(|(_, id)| id))).await?;
        if let Some((path, found)) = found.filter(|(_, id)| *id != repository.system_id()) {
            let wanted = vec![repository.system_id()];
            return Err(RestoreError::OtherCluster { path: path.to_owned(), found, wanted });
        }
        let regained = begun.as_ref().map(|(_, journal)| journal.regained.clone()).unwrap_or_default();
        let (interrupted, paused) = match begun.map(|(_, journal)| journal) {
            Some(journal) if journal.stage == Stage::Restoring => {
                (Some(Journal { request: request.stored(), ..journal }), None)
            }
            paused => (None, paused.map(|journal| journal.data)),
        };
        Ok(Self { repository, request, interrupted, paused, regained })
    }

    async fn plan(&self) -> Result<Plan, RestoreError> {
        match &self.interrupted {
            Some(journal) => resume(&self.repository, &self.request, journal).await,
            None => plan(&self.repository, &self.request, self.paused.as_ref(), &[]).await,
        }
    }

    /// Runs the restore command, if there is one, and plans with the WAL that it has delivered.
    async fn collect_and_plan(
        &self,
        data_dir: &Path,
        progress: &watch::Sender<Progress>,
    ) -> Result<(Plan, Absent), RestoreError> {
        let Some(command) = &self.request.restore_command else { return Ok((self.plan().await?, Absent::new())) };
        let on_progress = |done| {
            progress.send_replace(Progress { phase: Phase::Collecting, done, total: 0 });
        };
        let continued = self.interrupted.as_ref().map(|journal| &journal.data).or(self.paused.as_ref());
        let from = continued.map(|data| data.end.lsn);
        let Undelivered { absent, damage } =
            fetch_wal(&self.repository, &self.request, command, data_dir, from, on_progress).await?;
        match (self.plan().await, damage) {
            (Ok(plan), _) => Ok((plan, absent)),
            (
                Err(RestoreError::TooLate { .. } | RestoreError::Hole { .. } | RestoreError::NotFound { .. }),
                Some(damage),
            ) => Err(damage),
            (Err(RestoreError::TooLate { target, end, why: Late::Elsewhere(_) }), None) => {
                Err(RestoreError::TooLate { target, end, why: Late::NotArchived })
            }
            (Err(error), _) => Err(error),
        }
    }
}

/// Restores into `data_dir`, which must be empty, or contain the same restore, interrupted, or one that has paused before
/// the target.
pub async fn restore(
    request: &Request,
    then: Then,
    data_dir: &Path,
    progress: &watch::Sender<Progress>,
) -> Result<Restored, RestoreError> {
    let begun = find_begun(data_dir, request)?;
    // Otherwise nothing is written until the restore has a plan.
    let writes_now = begun.is_some() || request.restore_command.is_some();
    let held = writes_now.then(|| lock(data_dir)).transpose()?;
    if begun.is_some() {
        new_cluster::complete(data_dir)?;
        if let Some(cluster) = new_cluster::find(data_dir)? {
            let (dir, system_id, segment_size) = (data_dir.to_owned(), cluster.system_id, cluster.segment_size);
            let leftovers = Some(run_blocking(move || close(open_engine(&dir, system_id, segment_size)?)).await?);
            remove_journal(data_dir)?;
            return Ok(Restored {
                cluster,
                backup: None,
                wal_end: WalEnd::EarlierRun,
                warnings: Vec::new(),
                is_complete: false,
                leftovers,
            });
        }
    }
    let start = Start::new(request, begun.map(|journal| (data_dir, journal))).await?;
    let (mut plan, absent) = start.collect_and_plan(data_dir, progress).await?;
    let _lock = held.map_or_else(|| lock(data_dir), Ok)?;
    let Start { request, interrupted, paused, regained, .. } = start;
    let mut journal = interrupted.map_or_else(|| begin(data_dir, &request, &plan, Stage::Restoring, &regained), Ok)?;
    if !is_fetched(data_dir) {
        fetch_any(&mut plan, &mut journal, &request, data_dir, progress).await?;
    }
    let (mut restored, mut leftovers) = recover(&plan, &journal, data_dir, progress).await?;

    // Only now, so that a backup which cannot be restored stops nobody.
    let mut succession = request.succession(then, &plan.repository);
    let finishing = async {
        let is_complete = loop {
            if then == Then::Pause {
                let warnings = request.succession(then, &plan.repository).preview(&restored).await;
                plan.warnings.extend(warnings);
                break false;
            }
            progress.send_replace(Progress { phase: Phase::Finishing, ..Progress::default() });
            if let Some(settled) = succession.step(restored.clone(), Vec::new(), &mut journal, data_dir).await? {
                restored = settled.cluster;
                plan.warnings.extend(settled.warnings.into_iter().map(|(_, text)| text));
                break settled.is_complete;
            }

            tokio::time::sleep(STEP_INTERVAL).await;
            if succession.expects_wal() {
                // The old cluster may have had a failover.
                let rest = self::plan(&plan.repository, &request, Some(&restored), &[]).await?;
                journal.timeline = rest.archive.history.latest();
                journal.data.history = rest.history;
                write_journal(data_dir, &journal)?;
                plan.archive = rest.archive;
                (restored, leftovers) = recover(&plan, &journal, data_dir, progress).await?;
            }
        };

        // The users may have changed since the restore began, which may have been in an earlier run.
        let known = [users::newest(&plan.repository).await?, journal.data.access.clone()].into_iter();
        let known = known.chain(paused.as_ref().map(|paused| paused.access.clone()));
        restored.access = known.max_by_key(|access| (access.revision, !users::is_locked(access))).unwrap_or_default();
        plan.warnings.extend(users::warnings(&plan.repository, &restored.access).await?);
        journal.data = restored.clone();
        restored.access = journal.access();
        match then {
            Then::Pause => write_journal(data_dir, &Journal { stage: Stage::Paused, ..journal })?,
            Then::Promote => {
                let (dir, created) = (data_dir.to_owned(), restored.clone());
                run_blocking(move || new_cluster::create(&dir, &created)).await?;
                remove_journal(data_dir)?;
            }
        }
        let outcome = Restored::new(restored, plan, paused.is_some(), &absent);
        Ok::<_, RestoreError>(Restored { is_complete, leftovers: Some(leftovers), ..outcome })
    };
    let outcome = Box::pin(finishing).await;
    outcome.map_err(|error| succession.explain(error))
}

/// Finds out what [`restore`] would do, and writes nothing. Reads all WAL that would be replayed, but only the names of the
/// files of the backup. The request must have no restore command, because its WAL would be stored in the repository.
pub async fn dry_run(request: &Request, data_dir: Option<&Path>) -> Result<Restored, RestoreError> {
    assert!(request.restore_command.is_none(), "a dry run cannot store what a restore command fetches");
    let begun = data_dir.map(|dir| find_begun(dir, request)).transpose()?.flatten();
    let start = Start::new(request, data_dir.zip(begun)).await?;
    let mut plan = start.plan().await?;
    if !data_dir.is_some_and(is_fetched) {
        find_whole(&mut plan, &start.request).await?;
    }
    plan.warnings.extend(users::warnings(&plan.repository, &plan.access).await?);
    let Plan { archive, backup, limit, .. } = &plan;
    let last = archive.last_record(backup, archive.locate(backup.at.lsn).await?, limit.lsn).await?;
    let timeline = archive.history.timeline_at(Lsn::new(last.lsn.get().saturating_sub(1))).unwrap_or_default();
    let journal = Journal::new(&start.request, &plan, Stage::Restoring, &start.regained)?;
    let cluster = journal.cluster_at(Position::new(timeline, last.lsn), last.time_us)?;
    plan.warnings.extend(start.request.succession(Then::Promote, &plan.repository).preview(&cluster).await);
    Ok(Restored::new(cluster, plan, start.paused.is_some(), &Absent::new()))
}

/// Replays the archive up to the target, from where the data in `data_dir` ends.
async fn recover(
    plan: &Plan,
    journal: &Journal,
    data_dir: &Path,
    progress: &watch::Sender<Progress>,
) -> Result<(NewCluster, Leftovers), RestoreError> {
    let Plan { backup, archive, limit, .. } = plan;
    let (dir, system_id, segment_size) = (data_dir.to_owned(), backup.system_id, backup.segment_size);
    let engine = run_blocking(move || open_engine(&dir, system_id, segment_size)).await?;
    engine.set_retention(REPLAY_RETENTION);
    let begin = engine.wal().end().lsn;
    let stretch = archive.locate(begin).await?.until(limit.lsn, segment_size);
    let (missing, total) = (stretch.missing.clone(), stretch.end().saturating_since(begin));
    let has_all = stretch.reaches(limit.lsn);
    progress.send_replace(Progress { phase: Phase::Replaying, done: 0, total });
    let on_progress = |applied: Lsn| progress.send_modify(|progress| progress.done = applied.saturating_since(begin));
    let is_complete = replay(&engine, archive, stretch, *limit, &CancellationToken::new(), on_progress).await?;
    let restored = describe(journal, &engine)?;
    let leftovers = run_blocking(move || close(engine)).await?;
    // The archive may have changed since the plan was made, which may have been in an earlier run.
    if !is_complete && (!has_all || limit.time_us < i64::MAX) {
        let (target, end) =
            (journal.request.target.clone(), Reachable { lsn: restored.end.lsn, time_us: restored.last_time_us });
        return Err(match missing {
            Some(segment) => RestoreError::Hole { target, segment, end },
            None => RestoreError::TooLate { target, end, why: Late::NotArchived },
        });
    }
    Ok((restored, leftovers))
}

/// Stops the engine. Blocks on IO.
fn close(engine: Engine) -> Result<Leftovers, RestoreError> {
    let leftovers = Leftovers::read(&engine);
    engine.stop()?;
    leftovers.map_err(RestoreError::Read)
}

/// The cluster that the data in `engine` becomes. All its WAL must be applied.
pub(crate) fn describe(journal: &Journal, engine: &Engine) -> Result<NewCluster, RestoreError> {
    journal.cluster_at(engine.wal().end(), engine.store().last_time_us()?.unwrap_or(journal.data.last_time_us))
}

fn open_engine(data_dir: &Path, system_id: SystemId, segment_size: SegmentSize) -> Result<Engine, RestoreError> {
    let store = RocksStore::open(&RocksConfig::new(data_dir.join(STORE), system_id))?;
    let config = EngineConfig { segment_size, ..EngineConfig::new(data_dir, system_id) };
    Ok(Engine::open(config, Arc::new(RealFiles), Arc::new(store), Arc::new(SystemClock))?)
}
