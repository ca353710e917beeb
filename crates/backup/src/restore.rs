//! Restores a cluster from its repository, up to any moment since the oldest backup.
//!
//! ```text
//! plan      the newest backup before the target, and the archived WAL after it; writes nothing
//! fetch     the files of the backup into store/, and a WAL that begins where the backup ends
//! replay    the archived WAL through the engine, exactly up to the target
//! promote   the loop of `replacement`; without a target, it also replays what is archived meanwhile
//! finish    the data becomes that of a new cluster, see `new_cluster`; or the restore pauses
//! ```
//!
//! The file `restoring` describes the restore until the data belongs to a new cluster. If it is interrupted, the same
//! command continues with the same backup. After a pause, a restore with a later target continues from there.
//!
//! A server can open the data after a pause, and can also fetch a backup and follow the archive by itself: [`crate::follow`].

mod advice;
mod collect;
pub(crate) mod error;
pub(crate) mod fetch;
mod finish;
pub(crate) mod journal;
mod one_history;
mod outcome;
pub(crate) mod plan;
mod reader;
pub(crate) mod replay;
mod request;
mod search;
pub(crate) mod target;
pub mod users;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use understudy_engine::{Engine, EngineConfig, RetentionSettings, SystemClock};
use understudy_rules::access::Change;
use understudy_rules::replacement::{Intent, RestoreMethod};
use understudy_store::{RocksConfig, RocksStore};
use understudy_types::data_dir::STORE;
use understudy_types::{Lsn, Position, SegmentSize, SystemId, run_blocking};
use understudy_wal::files::RealFiles;

use self::collect::{Answers, fetch_later, fetch_wal, keep_outside, remove_kept};
pub use self::error::{ReachableEnd, RestoreError, ShortArchive};
use self::fetch::{fetch_any, find_whole};
use self::finish::{ReplayedData, renew};
pub use self::journal::remove_journal;
use self::journal::{Journal, Stage, begin, find_begun, is_fetched, write_journal};
pub use self::outcome::{Leftovers, RestoreReport, WalEnd};
use self::plan::{Plan, plan, resume};
pub use self::reader::RestoredKeys;
use self::replay::replay;
pub use self::replay::{catch_up, catch_up_with_received};
pub use self::request::{FollowedTimeline, Request, TargetAction};
pub use self::target::{Target, time_text};
use crate::lock::lock;
use crate::new_cluster::{self, NewCluster};
use crate::ownership;
use crate::reading::ArchiveError;
use crate::reading::command::AbsentSegments;
use crate::replacement::{Claim, LocalEvidence, Replacement, ReplacementError};
use crate::repository::{Encryption, Repository};

/// A new cluster needs only the end of the replayed WAL.
pub const REPLAY_RETENTION: RetentionSettings = RetentionSettings {
    wal_keep_size_bytes: 0,
    max_slot_wal_keep_size_bytes: 0,
    max_wal_size_bytes: 512 << 20,
    checkpoint_timeout: Duration::from_secs(300),
};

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
    /// The same, once the old cluster is fenced.
    Claimed(Claim),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RestoreProgress {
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
    /// Says which of several clusters is restored, if the request does not.
    choice: Option<String>,
}

impl Start {
    /// `begun` is the journal in `data_dir`.
    async fn new(
        request: &Request,
        data_dir: Option<&Path>,
        begun: Option<Journal>,
        is_dry: bool,
    ) -> Result<Self, RestoreError> {
        let begun = data_dir.zip(begun);
        let mut request = request.clone();
        if let Some((_, journal)) = &begun {
            request.intent = journal.request.intent(request.intent)?;
            request.bump_revision = request.bump_revision.or(journal.request.bump_revision);
        }
        let found = begun.as_ref().map(|(path, journal)| (*path, journal.data.old_system_id));
        let (system_id, choice) = match request.system_id.or(found.map(|(_, id)| id)) {
            None if request.intent == Some(Intent::Copy) || (is_dry && request.intent.is_none()) => {
                Box::pin(choose_cluster(&request)).await?
            }
            given => (given, None),
        };
        let mut repository = request.repository(system_id).await?;
        if let Some((path, found)) = found.filter(|(_, id)| *id != repository.system_id()) {
            let wanted = vec![repository.system_id()];
            return Err(RestoreError::OtherCluster { path: path.to_owned(), found, wanted });
        }
        if let Some(data_dir) = data_dir {
            repository = keep_outside(repository, &request, data_dir)?;
        }

        let regained = begun.as_ref().map(|(_, journal)| journal.regained.clone()).unwrap_or_default();
        let (interrupted, paused) = match begun.map(|(_, journal)| journal) {
            Some(journal) if journal.stage == Stage::Restoring => {
                (Some(Journal { request: request.stored(), ..journal }), None)
            }
            paused => (None, paused.map(|journal| journal.data)),
        };
        Ok(Self { repository, request, interrupted, paused, regained, choice })
    }

    fn replacement(&self, then: TargetAction) -> Replacement {
        let attempt = self.interrupted.as_ref().and_then(|journal| journal.promoted_as);
        Replacement::new(self.request.for_rule(then), self.repository.clone(), self.request.key_file.clone(), attempt)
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
        progress: &watch::Sender<RestoreProgress>,
    ) -> Result<(Plan, Answers), RestoreError> {
        let Some(command) = &self.request.restore_command else { return Ok((self.plan().await?, Answers::default())) };
        let on_progress = |done| {
            progress.send_replace(RestoreProgress { phase: Phase::Collecting, done, total: 0 });
        };
        let continued = self.interrupted.as_ref().map(|journal| &journal.data).or(self.paused.as_ref());
        let from = continued.map(|data| data.end.lsn);
        let (answers, damage) =
            fetch_wal(&self.repository, &self.request, command, data_dir, from, on_progress).await?;
        match (self.plan().await, damage) {
            (Ok(plan), _) => Ok((plan, answers)),
            (
                Err(RestoreError::TooLate { .. } | RestoreError::Hole { .. } | RestoreError::NotFound { .. }),
                Some(damage),
            ) => Err(damage),
            (Err(RestoreError::TooLate { target, end, why: ShortArchive::Elsewhere(_) }), None) => {
                Err(RestoreError::TooLate { target, end, why: ShortArchive::NotArchived })
            }
            (Err(error), _) => Err(error),
        }
    }
}

/// The cluster for a request that names none and fences nobody, and what the user is told about the choice.
async fn choose_cluster(request: &Request) -> Result<(Option<SystemId>, Option<String>), RestoreError> {
    let has_backup_before_target = async |cluster| {
        let planning = async { plan(&request.repository(Some(cluster)).await?, request, None, &[]).await };
        let outcome = Box::pin(planning).await;
        !matches!(
            outcome,
            Err(RestoreError::TooEarly { .. }
                | RestoreError::NotFound { .. }
                | RestoreError::Archive(ArchiveError::UnknownBackup { .. }))
        )
    };
    let encryption = Encryption::with_key_file(request.key_file.as_deref());
    let (chosen, choice) = Repository::newest_of_line(&request.url, encryption, has_backup_before_target).await?;
    Ok((Some(chosen.system_id()), choice))
}

/// Restores into `data_dir`, which must be empty, or contain the same restore, interrupted, or one that has paused before
/// the target.
pub async fn restore(
    request: &Request,
    then: TargetAction,
    data_dir: &Path,
    progress: &watch::Sender<RestoreProgress>,
) -> Result<RestoreReport, RestoreError> {
    let begun = find_begun(data_dir, request)?;
    let of_owner = ownership::start_as_owner(data_dir);
    // Otherwise nothing is written until the restore has a plan.
    let writes_now = begun.is_some() || request.restore_command.is_some();
    let held = writes_now.then(|| lock(data_dir)).transpose()?;
    if begun.is_some() {
        new_cluster::complete(data_dir)?;
        if let Some(cluster) = new_cluster::find(data_dir)? {
            let (dir, system_id, segment_size) = (data_dir.to_owned(), cluster.system_id, cluster.segment_size);
            let leftovers = Some(run_blocking(move || close(open_engine(&dir, system_id, segment_size)?)).await?);
            remove_journal(data_dir)?;
            return Ok(RestoreReport {
                cluster,
                backup: None,
                surviving_wal: None,
                wal_end: WalEnd::EarlierRun,
                warnings: Vec::from_iter(of_owner),
                is_complete: false,
                leftovers,
            });
        }
    }
    let start = Start::new(request, Some(data_dir), begun, false).await?;
    let choice = start.choice.clone();
    let mut replacement = start.replacement(then);
    if !replacement.request.is_copy() {
        replacement.check(LocalEvidence::default(), None).await?;
    }

    let repository = start.repository.clone();
    let mut restored = match Box::pin(run(start, &mut replacement, then, data_dir, held, progress)).await {
        Ok(restored) => restored,
        Err(error @ RestoreError::Replacement(_)) => return Err(error),
        Err(error) => {
            let error = Box::pin(advice::improve(error, &repository, request)).await;
            return Err(match replacement.claim {
                Some(claim) => ReplacementError::Data(error.into()).after(Some(claim)).into(),
                None => error,
            });
        }
    };
    restored.warnings.extend(choice.into_iter().chain(of_owner));
    Ok(restored)
}

/// `held` is the lock of `data_dir`, if it was needed before.
async fn run(
    start: Start,
    replacement: &mut Replacement,
    then: TargetAction,
    data_dir: &Path,
    held: Option<File>,
    progress: &watch::Sender<RestoreProgress>,
) -> Result<RestoreReport, RestoreError> {
    let (mut plan, mut answers) = start.collect_and_plan(data_dir, progress).await?;
    let stored = users::newest_for(&plan.repository, &plan.backups).await?;
    let access = users::newest_of(answers.users.clone().into_iter().chain([stored]));
    let _lock = held.map_or_else(|| lock(data_dir), Ok)?;
    let Start { request, interrupted, paused, regained, .. } = start;
    let mut journal =
        interrupted.map_or_else(|| begin(data_dir, &request, &plan, access, Stage::Restoring, &regained), Ok)?;
    if !is_fetched(data_dir) {
        fetch_any(&mut plan, &mut journal, &request, data_dir, progress).await.map_err(|error| plan.explain(error))?;
        // A failover during the download may have taken back WAL of the plan. The last look reports an error.
        let fetched = journal.data.clone();
        if !request.has_target()
            && fetch_later(&plan.repository, &request, data_dir, None, &mut answers).await.is_ok()
            && renew(&mut plan, &mut journal, &request, &fetched).await.is_ok()
        {
            write_journal(data_dir, &journal)?;
        }
    }
    let (cluster, leftovers) =
        recover(&plan, &journal, data_dir, progress).await.map_err(|error| plan.explain(error))?;

    // Only now, so that a backup which cannot be restored stops nobody.
    let mut data = ReplayedData { request: &request, data_dir, progress, plan, answers, journal, cluster, leftovers };
    let mut is_complete = false;
    match then {
        TargetAction::Promote => {
            progress.send_replace(RestoreProgress { phase: Phase::Finishing, ..RestoreProgress::default() });
            let promoted = replacement.promote(&mut data).await?;
            data.plan.warnings.extend(promoted.warnings.into_iter().map(|(_, text)| text));
            data.cluster = promoted.cluster;
            is_complete = promoted.is_complete;
        }
        TargetAction::Pause => data.plan.warnings.extend(preview(replacement, &data.cluster).await),
    }
    let dir = data_dir.to_owned();
    run_blocking(move || remove_kept(&dir)).await?;
    data.finish(then, paused.as_ref().map(|paused| paused.access.clone())).await?;
    let outcome = RestoreReport::new(data.cluster, data.plan, paused.is_some(), &data.answers.absent);
    Ok(RestoreReport { is_complete, leftovers: Some(data.leftovers), ..outcome })
}

/// Finds out what [`restore`] would do, and writes nothing. Reads all WAL that would be replayed, but only the names of the
/// files of the backup. The request must have no restore command, because its WAL would be stored in the repository.
pub async fn dry_run(request: &Request, data_dir: Option<&Path>) -> Result<RestoreReport, RestoreError> {
    assert!(request.restore_command.is_none(), "a dry run cannot store what a restore command fetches");
    let begun = data_dir.map(|dir| find_begun(dir, request)).transpose()?.flatten();
    let start = Start::new(request, data_dir, begun, true).await?;
    match Box::pin(foresee(&start, data_dir)).await {
        Ok(report) => Ok(report),
        Err(error) => Err(Box::pin(advice::improve(error, &start.repository, request)).await),
    }
}

async fn foresee(start: &Start, data_dir: Option<&Path>) -> Result<RestoreReport, RestoreError> {
    let mut plan = start.plan().await?;
    let access = users::newest_for(&plan.repository, &plan.backups).await?;
    let of_users = users::warnings(&plan.repository, &plan.backups, &access, false).await?;
    if !data_dir.is_some_and(is_fetched) {
        find_whole(&mut plan, &start.request).await.map_err(|error| plan.explain(error))?;
    }
    plan.warnings.extend(of_users.into_iter().chain(start.choice.clone()));
    let Plan { archive, backup, limit, .. } = &plan;
    let last = archive.last_record(backup, archive.locate(backup.at.lsn).await?, limit.lsn).await?;
    let timeline = archive.history.timeline_at(Lsn::new(last.lsn.get().saturating_sub(1))).unwrap_or_default();
    let journal = Journal::new(&start.request, &plan, access, Stage::Restoring, &start.regained)?;
    let mut cluster = journal.cluster_at(Position::new(timeline, last.lsn), last.time_us)?;
    let of_lock = users::lock_if_unknown(&plan.repository, &mut cluster, false).await?;
    plan.warnings.extend(of_lock);
    plan.warnings.extend(preview(&mut start.replacement(TargetAction::Promote), &cluster).await);
    Ok(RestoreReport::new(cluster, plan, start.paused.is_some(), &AbsentSegments::new()))
}

/// The warnings for data that becomes no cluster now. Writes nothing.
async fn preview(replacement: &mut Replacement, cluster: &NewCluster) -> Vec<String> {
    let cluster = NewCluster { system_id: SystemId::default(), ..cluster.clone() };
    replacement.request.intent.get_or_insert(Intent::Copy);
    let checked = replacement.check(LocalEvidence::default(), Some(&cluster)).await;
    let mut warnings = checked.unwrap_or_else(|refusal| vec![format!("without --dry-run, this is refused: {refusal}")]);
    let Some(given) = replacement.given.clone().filter(|_| !replacement.request.is_copy()) else { return warnings };

    replacement.request.method = RestoreMethod::RestoreFrom;
    if let Err(refusal) = replacement.check(LocalEvidence::default(), None).await {
        warnings.push(format!("restore_from would refuse this with restore_intent=replace: {refusal}"));
    }
    let effect = given.effect_of_claim(cluster.system_id, &cluster.settings.archive_url);
    warnings.push(format!("without --dry-run, {effect}"));
    warnings
}

/// Replays the archive up to the target, from where the data in `data_dir` ends.
async fn recover(
    plan: &Plan,
    journal: &Journal,
    data_dir: &Path,
    progress: &watch::Sender<RestoreProgress>,
) -> Result<(NewCluster, Leftovers), RestoreError> {
    let Plan { backup, archive, limit, .. } = plan;
    let (dir, system_id, segment_size) = (data_dir.to_owned(), backup.system_id, backup.segment_size);
    let engine = run_blocking(move || open_engine(&dir, system_id, segment_size)).await?;
    engine.set_retention(REPLAY_RETENTION);
    let begin = engine.wal().end().lsn;
    let range = archive.locate(begin).await?.until(limit.lsn, segment_size);
    let (missing, total) = (range.missing.clone(), range.end().saturating_since(begin));
    let has_all = range.reaches(limit.lsn);
    progress.send_replace(RestoreProgress { phase: Phase::Replaying, done: 0, total });
    let on_progress = |applied: Lsn| progress.send_modify(|progress| progress.done = applied.saturating_since(begin));
    let is_complete = replay(&engine, archive, range, *limit, &CancellationToken::new(), on_progress).await?;
    let restored = describe(journal, &engine)?;
    let leftovers = run_blocking(move || close(engine)).await?;
    // The archive may have changed since the plan was made, which may have been in an earlier run.
    if !is_complete && (!has_all || limit.time_us < i64::MAX) {
        let (target, end) =
            (journal.request.target.clone(), ReachableEnd { lsn: restored.end.lsn, time_us: restored.last_time_us });
        return Err(match missing {
            Some(segment) => RestoreError::Hole { target, segment, end },
            None => RestoreError::TooLate { target, end, why: ShortArchive::NotArchived },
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
