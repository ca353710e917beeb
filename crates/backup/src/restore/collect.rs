//! Collects the WAL of `--restore-command`.
//!
//! The restore reads all WAL from the repository, so what the command returns is stored there first. A copy keeps it in its
//! data directory instead. A repetition asks only for what is still missing.

use std::cell::Cell;
use std::path::Path;

use understudy_rules::access::Access;
use understudy_rules::replacement::Intent;
use understudy_types::FileError;
use understudy_types::Lsn;
use understudy_types::data_dir::FETCHED_WAL;
use understudy_wal::files::{Files, RealFiles};
use understudy_wal::placement::remove_tree;
use understudy_wal::segment::segment_file_name_at;

use super::error::RestoreError;
use super::{Request, users};
use crate::command_users::{self, ArchivedUsers};
use crate::reading::command::{AbsentSegments, RestoreCommand};
use crate::reading::{ArchiveError, Index};
use crate::repository::{BackupManifest, Repository, history_file_name};

/// What the command has said so far.
#[derive(Default)]
pub(crate) struct Answers {
    pub absent: AbsentSegments,
    /// It has delivered a timeline history, so its archive is away when it denies that file.
    has_history: bool,
    /// The newest users in its archive; `None` if the archive says nothing about users.
    pub users: Option<Access>,
}

/// The command, after the timeline histories that it has are stored.
struct Asked<'a> {
    command: RestoreCommand<'a>,
    /// It includes those histories.
    index: Index,
    /// The command has neither the latest known history nor a later one.
    missing: Option<ArchiveError>,
}

/// Lets a copy keep the WAL of its restore command in `data_dir`, and find there what an earlier run has fetched.
pub(super) fn keep_outside(
    repository: Repository,
    request: &Request,
    data_dir: &Path,
) -> Result<Repository, RestoreError> {
    let dir = data_dir.join(FETCHED_WAL);
    if request.intent != Some(Intent::Copy) {
        return Ok(repository);
    }
    if request.restore_command.is_some() {
        RealFiles.create_dir_all(&dir).map_err(FileError::of("create", &dir))?;
    }
    Ok(if dir.exists() { repository.keeping_wal_in(&dir)? } else { repository })
}

/// Removes the WAL of [`keep_outside`] once it is replayed. Blocks on IO.
pub(super) fn remove_kept(data_dir: &Path) -> Result<(), RestoreError> {
    let dir = data_dir.join(FETCHED_WAL);
    Ok(remove_tree(&dir).map_err(FileError::of("remove", &dir))?)
}

async fn store_histories<'a>(
    repository: &Repository,
    request: &'a Request,
    command: &'a str,
    data_dir: &Path,
) -> Result<Asked<'a>, RestoreError> {
    let mut index = Index::for_restore(repository, None, &[]).await?;
    let oldest = index.oldest();
    let history = index.wal().along(&oldest.history)?.history;
    let oldest = segment_file_name_at(&history, oldest.at.lsn, oldest.segment_size);
    let command = RestoreCommand::new(command, &request.absent_codes, data_dir, oldest, None);

    let histories = command.histories(index.wal().latest(), true).await?;
    for history in &histories.found {
        repository.put_history(history).await?;
    }
    let missing = histories.missing.map(|answer| {
        let hint = "without --restore-command, only what the repository has is restored";
        command.failed(&history_file_name(index.wal().latest()), format!("{answer}; {hint}"))
    });

    if histories.found.last().is_some_and(|latest| latest != index.wal().stored_history()) {
        index = Index::for_restore(repository, None, &[]).await?;
    }
    Ok(Asked { command, index, missing })
}

/// Updates `known` from the archive of the command. This precedes the WAL, and the users stay wherever the WAL stays, because a
/// later restore may have no command.
async fn fetch_users(
    repository: &Repository,
    request: &Request,
    asked: &Asked<'_>,
    known: &mut Option<Access>,
) -> Result<(), RestoreError> {
    let before = known.clone().unwrap_or_default();
    let is_stored = request.intent != Some(Intent::Copy);
    match command_users::fetch(&asked.command, asked.index.wal().latest(), &before).await? {
        ArchivedUsers::Newer(access) => {
            // Locked users are stored as a placeholder, unless the repository knows better.
            if is_stored && (!users::is_locked(&access) || repository.access(access.revision).await?.is_none()) {
                repository.put_access(&access).await?;
            }
            *known = Some(access);
        }
        ArchivedUsers::Unchanged => *known = Some(before),
        ArchivedUsers::Unknown(_) => return Ok(()),
    }

    if is_stored {
        repository.forget_unknown_users().await?;
    }
    Ok(())
}

/// Tells later restores that the WAL which this one stores has come without its users. Returns whether that is new.
async fn note_unknown_users(repository: &Repository, request: &Request, index: &Index) -> Result<bool, RestoreError> {
    let has_passed =
        |backup: &BackupManifest| command_users::are_passed(&backup.settings.archive_command, backup.cluster_version);
    if request.intent == Some(Intent::Copy) || !index.backups.iter().any(has_passed) {
        return Ok(false);
    }
    Ok(repository.note_unknown_users().await?)
}

/// Stores the timelines and the users that the restore command of `request` has now, and its WAL from `end` on, if that is given.
/// Does nothing without a command.
pub(crate) async fn fetch_later(
    repository: &Repository,
    request: &Request,
    data_dir: &Path,
    end: Option<Lsn>,
    answers: &mut Answers,
) -> Result<(), RestoreError> {
    let Some(command) = &request.restore_command else { return Ok(()) };
    let asked = store_histories(repository, request, command, data_dir).await?;
    fetch_users(repository, request, &asked, &mut answers.users).await?;
    let Asked { command, index, missing } = asked;
    missing.filter(|_| answers.has_history).map_or(Ok(()), Err)?;
    let Some(end) = end else { return Ok(()) };

    index.wal().along(&index.wal().history)?.complete(end..Lsn::MAX, &command, || {}).await?;
    answers.absent = command.into_absent();
    Ok(())
}

/// Stores in `repository` what the restore command of `request` has, as far as the request may need it. `continued`
/// is where an earlier restore began, or paused. Also returns the first damaged segment, which matters only if the target lies
/// after it.
pub(crate) async fn fetch_wal(
    repository: &Repository,
    request: &Request,
    command: &str,
    data_dir: &Path,
    continued: Option<Lsn>,
    on_progress: impl Fn(u64),
) -> Result<(Answers, Option<RestoreError>), RestoreError> {
    let asked = store_histories(repository, request, command, data_dir).await?;
    let mut users = None;
    fetch_users(repository, request, &asked, &mut users).await?;
    let Asked { command, index, missing } = asked;
    let has_history = missing.is_none();
    let has_noted = users.is_none() && note_unknown_users(repository, request, &index).await?;

    let (mut parts, archive) = index.needed_wal(request).await?;
    let first = parts.first().map(|part| part.start);
    parts.extend(continued.zip(first).map(|(from, until)| from..until));
    let (fetched, mut found, mut damage) = (Cell::new(0), 0, None);
    for part in parts {
        let on_segment = || {
            fetched.set(fetched.get() + archive.segment_size.get());
            on_progress(fetched.get());
        };
        match archive.complete(part, &command, on_segment).await {
            Ok(count) => found += count,
            Err(error @ ArchiveError::DamagedSegment { .. }) if request.target.is_searched() => {
                damage.get_or_insert(RestoreError::from(error));
            }
            Err(error) => return Err(error.into()),
        }
    }

    // Otherwise a command that never works would look like an archive without WAL.
    if let Some(missing) = missing
        && found == 0
        && damage.is_none()
    {
        // A mistyped command must not lock later restores.
        if has_noted {
            repository.forget_unknown_users().await?;
        }
        return Err(missing.into());
    }
    Ok((Answers { absent: command.into_absent(), has_history, users }, damage))
}
