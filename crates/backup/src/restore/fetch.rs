//! Fetches a backup, or an earlier one if that is damaged.

use std::fs::{self, File};
use std::future::ready;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{StreamExt, stream};
use tokio::sync::watch;
use understudy_store::check_files;
use understudy_types::FileError;
use understudy_types::data_dir::{STORE, WAL, WAL_PREFIX};
use understudy_types::run_blocking;
use understudy_types::text::with_causes;
use understudy_wal::files::{Files, RealFiles};
use understudy_wal::{WalConfig, seeded};

use super::advice::reachable;
use super::collect::fetch_wal;
use super::error::RestoreError;
use super::journal::{Journal, Stage, begin};
use super::plan::{Plan, plan};
use super::{Phase, Request, RestoreProgress};
use crate::reading::needed_files;
use crate::reading::part::Part;
use crate::repository::RepositoryError;
use crate::repository::checks::Notes;
use crate::seed::manifest::{FileEntry, is_plain};

/// Files that are fetched at the same time.
const FETCHES_MAX: usize = 8;
/// Disk space that stays free for the WAL and for the first writes of the store.
const RESERVE_BYTES: u64 = 256 << 20;

/// Like [`fetch`]. If a file is damaged, missing or unreadable, changes the plan and the journal to an earlier backup.
pub(crate) async fn fetch_any(
    plan: &mut Plan,
    journal: &mut Journal,
    request: &Request,
    data_dir: &Path,
    progress: &watch::Sender<RestoreProgress>,
) -> Result<(), RestoreError> {
    let mut skipped = Skipped::default();
    loop {
        let damage = match fetch(plan, data_dir, progress).await {
            Err(RestoreError::Repository(
                damage @ (RepositoryError::Damaged { .. } | RepositoryError::Missing { .. }),
            )) => damage,
            Err(RestoreError::Repository(error)) if plan.repository.is_fault_of_entry(&error) => error,
            fetched => return fetched,
        };

        // The restore command was asked only for the WAL after this backup. A standby stores no WAL in the repository.
        let earlier = plan.backups.iter().map(|backup| backup.at.lsn).filter(|lsn| *lsn < plan.backup.at.lsn).max();
        if let Some(command) = &request.restore_command
            && earlier.is_some()
            && journal.stage == Stage::Restoring
        {
            Box::pin(fetch_wal(&plan.repository, request, command, data_dir, earlier, |_| {})).await?;
        }
        skipped.replace(plan, request, damage).await?;

        // Files of different backups may have the same name.
        let (store, prefix) = (data_dir.join(STORE), data_dir.join(WAL_PREFIX));
        fs::remove_dir_all(&store).map_err(FileError::of("remove", &store))?;
        remove_if_present(&prefix)?;
        RealFiles.sync_dir(data_dir).map_err(FileError::of("sync", data_dir))?;
        *journal = begin(data_dir, request, plan, journal.data.access.clone(), journal.stage, &journal.regained)?;
    }
}

/// Changes the plan to an earlier backup as long as files of its backup are missing in the repository, or known to be damaged.
pub(crate) async fn find_whole(plan: &mut Plan, request: &Request) -> Result<(), RestoreError> {
    let repository = Arc::new(plan.repository.clone());
    // The plan warns of notes that cannot be listed.
    let notes = match repository.notes().await {
        Err(error) if repository.is_fault_of_entry(&error) => Notes::default(),
        listed => listed?,
    };
    let objects = repository.stored_objects().await?;

    let mut skipped = Skipped::default();
    loop {
        let files = needed_files(&repository, std::slice::from_ref(&plan.backup), &objects, &notes);
        let Some(damage) = files.iter().find_map(Part::error) else { return Ok(()) };
        skipped.replace(plan, request, damage).await?;
    }
}

/// The backups that were found damaged.
#[derive(Default)]
struct Skipped {
    ids: Vec<String>,
    warnings: Vec<String>,
}

impl Skipped {
    /// Replaces `damaged` by a plan whose backup and WAL contain everything that the damaged backup does.
    async fn replace(
        &mut self,
        damaged: &mut Plan,
        request: &Request,
        damage: RepositoryError,
    ) -> Result<(), RestoreError> {
        let (id, at) = (damaged.backup.id.clone(), damaged.backup.at);
        self.ids.push(id.clone());
        let skipped = [damaged.skipped.as_slice(), &[format!("backup {id} cannot be used: {damage}")]].concat();

        let planning = async {
            let other = plan(&damaged.repository, request, None, &self.ids).await?;
            let reaches = other.archive.locate(other.backup.at.lsn).await?.reaches(at.lsn);
            Ok::<_, RestoreError>(reaches.then_some(other))
        };
        let mut other = match planning.await {
            Ok(Some(other)) => other,
            Err(RestoreError::Repository(error)) if error.is_unread() || matches!(error, RepositoryError::Key(_)) => {
                damaged.skipped = skipped;
                return Err(error.into());
            }
            // The next attempt may succeed.
            Ok(_) | Err(_) if damage.is_unread() => return Err(damage.into()),
            Ok(_) | Err(_) => {
                let earlier = Box::pin(reachable(&damaged.repository, request, at.lsn, &self.ids)).await;
                return Err(RestoreError::DamagedBackup { id, damage: Box::new(damage), earlier });
            }
        };
        self.warnings
            .push(format!("backup {id} cannot be used, so an earlier one and its WAL take its place: {damage}"));
        other.warnings.extend(self.warnings.iter().cloned());
        *damaged = Plan { skipped, ..other };
        Ok(())
    }
}

/// Fetches the files of the backup that are not there yet into `store/`, and creates a WAL that ends where the backup ends.
async fn fetch(plan: &Plan, data_dir: &Path, progress: &watch::Sender<RestoreProgress>) -> Result<(), RestoreError> {
    let (backup, repository) = (&plan.backup, &plan.repository);
    let (store, prefix) = (data_dir.join(STORE), data_dir.join(WAL_PREFIX));
    RealFiles.create_dir_all(&store).map_err(FileError::of("create", &store))?;
    let files = backup.files.iter().map(|file| (file, store.join(&file.name)));
    let mut files: Vec<_> = files.chain(backup.wal_prefix.iter().map(|file| (file, prefix.clone()))).collect();
    if let Some((file, _)) = files.iter().find(|(file, _)| !is_plain(&file.name)) {
        let (object, reason) = (backup.id.clone(), format!("{:?} is no file name", file.name));
        return Err(RepositoryError::Damaged { object, reason }.into());
    }
    let total = size_of(&files);
    files.retain(|(_, path)| !path.exists());
    let missing = size_of(&files);
    check_space(data_dir, missing)?;
    progress.send_replace(RestoreProgress { phase: Phase::Fetching, done: total - missing, total });
    let fetching = stream::iter(files).map(|(file, path)| async move {
        // A file gets its name when it is complete.
        let part = path.with_file_name(format!("{}.part", file.name));
        repository.get_object(file.digest, &part).await?;
        fs::rename(&part, &path).map_err(FileError::of("rename", &part))?;
        progress.send_modify(|progress| progress.done += file.size);
        Ok::<_, RestoreError>(())
    });
    // After an error, the other downloads must end before the directory can be used for another backup.
    let has_failed = AtomicBool::new(false);
    let fetching = fetching.take_while(|_| ready(!has_failed.load(Ordering::Relaxed))).buffer_unordered(FETCHES_MAX);
    let note = |outcome: Result<(), RestoreError>, fetched: Result<(), RestoreError>| {
        has_failed.fetch_or(fetched.is_err(), Ordering::Relaxed);
        ready(outcome.and(fetched))
    };
    fetching.fold(Ok(()), note).await?;
    RealFiles.sync_dir(&store).map_err(FileError::of("sync", &store))?;

    // A digest also vouches for a file that was damaged before an earlier release backed it up.
    match run_blocking(move || check_files(&store, || false)).await {
        Err(error) if error.is_damage() => {
            let object = format!("the store in backup {}", backup.id);
            return Err(RepositoryError::Damaged { object, reason: with_causes(&error) }.into());
        }
        checked => checked?,
    }

    let config = WalConfig::new(data_dir.join(WAL), backup.system_id, backup.segment_size);
    let (history, at) = (Arc::clone(&plan.archive.history), backup.at);
    run_blocking(move || {
        let read = |offset, buffer: &mut [u8]| File::open(&prefix)?.read_exact_at(buffer, offset);
        seeded::prepare(Arc::new(RealFiles), &config, &history, at, read)?;
        remove_if_present(&prefix)
    })
    .await
}

fn remove_if_present(path: &Path) -> Result<(), RestoreError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(FileError::of("remove", path)(error).into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn size_of(files: &[(&FileEntry, PathBuf)]) -> u64 {
    files.iter().map(|(file, _)| file.size).sum()
}

fn check_space(data_dir: &Path, missing_bytes: u64) -> Result<(), RestoreError> {
    let found = rustix::fs::statvfs(data_dir)
        .map_err(|error| FileError::of("get the free space of", data_dir)(error.into()))?;
    let free_bytes = found.f_bavail.saturating_mul(found.f_frsize);
    let needed_bytes = missing_bytes + RESERVE_BYTES;
    if needed_bytes <= free_bytes {
        return Ok(());
    }
    Err(RestoreError::Space { path: data_dir.to_owned(), needed_bytes, free_bytes })
}
