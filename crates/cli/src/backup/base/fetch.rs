//! `understudy backup create --to`: stores a backup in a directory of this machine, or writes it as a tar archive to standard
//! output. Both have the layout of a repository.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use understudy_admin::backups::backup_info;
use understudy_api::v1;
use understudy_api::v1::fetch_backup_response::Event;
use understudy_backup::base_backup::BackupError;
use understudy_backup::base_backup::create::check_contents;
use understudy_backup::base_backup::scrub::check_before_backup;
use understudy_backup::base_backup::transfer::{Piece, receive_backup};
use understudy_backup::repository::Repository;
use understudy_backup::seed::manifest::Digest;
use understudy_backup::{ownership, private};
use understudy_client::{BackupStream, Client};
use understudy_types::data_dir::IDENTITY;
use understudy_types::{FileError, Lsn, SystemId};

use super::CHECK_BYTES;
use super::args::CreateBackupArgs;
use super::progress::BackupProgress;
use crate::exit::UsageError;

/// The maximum number of files that are compressed at the same time.
const STORES_MAX: usize = 4;
/// The directory for incomplete files, in the directory of the backups.
const SPOOL: &str = "incoming";

/// Whether `to` stands for an archive on standard output.
pub fn is_archive(to: Option<&Path>) -> bool {
    to == Some(Path::new("-"))
}

pub async fn fetch(
    client: &Client,
    args: &CreateBackupArgs,
    to: &Path,
    progress: &BackupProgress,
) -> anyhow::Result<v1::BackupInfo> {
    anyhow::ensure!(
        !to.join(IDENTITY).exists(),
        "{} is the data directory of a server; choose another one",
        to.display()
    );
    let system_id = client.system_id().await?;
    if is_archive(Some(to)) {
        to_archive(client, args, system_id, progress).await
    } else {
        to_directory(client, args, to, system_id, progress).await
    }
}

/// The URL of a directory as a repository.
pub fn url_of(dir: &Path) -> anyhow::Result<String> {
    let url = understudy_server::config::directory_repository(dir);
    Ok(url.map_err(|why| UsageError(format!("cannot use {} as a repository: {why}", dir.display())))?.to_string())
}

fn request(args: &CreateBackupArgs, present: Vec<Digest>) -> v1::FetchBackupRequest {
    let present = present.iter().map(|digest| digest.0.to_vec().into()).collect();
    v1::FetchBackupRequest { label: args.label.clone(), rate_limit: args.rate_limit.unwrap_or_default(), present }
}

/// Files that the directory has already are not transferred again.
async fn to_directory(
    client: &Client,
    args: &CreateBackupArgs,
    dir: &Path,
    system_id: SystemId,
    progress: &BackupProgress,
) -> anyhow::Result<v1::BackupInfo> {
    let spool = dir.join(SPOOL);
    fs::create_dir_all(&spool)
        .and_then(|()| private::restrict(&spool))
        .with_context(|| format!("cannot create {}", spool.display()))?;
    ownership::inherit(&spool);
    let lock = fs::File::open(&spool).with_context(|| format!("cannot open {}", spool.display()))?;
    lock.try_lock().with_context(|| format!("another backup is being written to {}", dir.display()))?;
    // An earlier attempt may have left incomplete files.
    for entry in fs::read_dir(&spool)? {
        fs::remove_file(entry?.path())?;
    }

    let repository = Repository::open(&url_of(dir)?, system_id, args.key.encryption())?;
    repository.check_key().await?;
    let archives = [(repository.clone(), Lsn::INVALID)];
    check_before_backup(&repository, &archives, CHECK_BYTES).await?;

    // Files wait without encryption, so they must not do that beside the encrypted ones.
    let private = repository.is_encrypted().then(private_dir).transpose()?;
    let waiting = private.as_ref().map_or(spool.as_path(), tempfile::TempDir::path);
    // A damaged backup does not prevent a new one.
    let previous = repository.backups().await?.readable.pop().map(|backup| backup.node.to_string());
    let reusable = repository.reusable_objects().await?;
    let mut present = Vec::from_iter(reusable.unchanged);
    for digest in reusable.unchecked {
        if repository.check_object(digest).await.is_ok() {
            present.push(digest);
        }
    }

    let events = client.fetch_backup(request(args, present), previous.as_deref()).await?;
    let manifest = receive_backup(&repository, waiting, STORES_MAX, pieces(events, progress), || Ok(())).await?;
    check_contents(&repository, &manifest).await?;
    fs::remove_dir(&spool)?;
    Ok(backup_info(&manifest))
}

/// Each file becomes part of a repository in a temporary directory, and moves from there into the archive.
async fn to_archive(
    client: &Client,
    args: &CreateBackupArgs,
    system_id: SystemId,
    progress: &BackupProgress,
) -> anyhow::Result<v1::BackupInfo> {
    let temporary = private_dir()?;
    let (spool, staging) = (temporary.path().join(SPOOL), temporary.path().join("staging"));
    fs::create_dir(&spool)?;
    fs::create_dir(&staging)?;
    let repository = Repository::open(&url_of(&staging)?, system_id, args.key.encryption())?;
    repository.create_portable_key().await?;

    let mut archive = tar::Builder::new(io::stdout());
    let events = client.fetch_backup(request(args, Vec::new()), None).await?;
    let failed = |source| FileError::of("write to", Path::new("standard output"))(source);
    let stored = || move_files(&staging, Path::new(""), &mut archive).map_err(failed);
    let manifest = receive_backup(&repository, &spool, 1, pieces(events, progress), stored).await?;
    archive.into_inner().and_then(|mut output| output.flush()).map_err(failed)?;
    Ok(backup_info(&manifest))
}

fn private_dir() -> anyhow::Result<tempfile::TempDir> {
    let dir = tempfile::tempdir().context("cannot create a temporary directory; set TMPDIR to another place")?;
    private::restrict(dir.path())?;
    Ok(dir)
}

/// Appends all files below `root` to the archive, and removes them.
fn move_files(root: &Path, dir: &Path, archive: &mut tar::Builder<io::Stdout>) -> io::Result<()> {
    for entry in fs::read_dir(root.join(dir))? {
        let entry = entry?;
        let name: PathBuf = dir.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            move_files(root, &name, archive)?;
        } else {
            archive.append_path_with_name(entry.path(), &name)?;
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// The files of the backup. Shows the progress meanwhile.
fn pieces<'a>(
    events: BackupStream<v1::FetchBackupResponse>,
    progress: &'a BackupProgress,
) -> BoxStream<'a, Result<Piece, BackupError>> {
    let next = |mut events: BackupStream<v1::FetchBackupResponse>| async {
        loop {
            let piece = match events.next().await {
                Ok(Some(v1::FetchBackupResponse { event })) => match event {
                    Some(Event::Progress(state)) => {
                        progress.update(&state);
                        continue;
                    }
                    Some(Event::File(v1::BackupFile { sha256, size })) => {
                        Ok(Piece::File { digest: <[u8; 32]>::try_from(&sha256[..]).map(Digest).ok(), size })
                    }
                    Some(Event::Chunk(chunk)) => Ok(Piece::Chunk(chunk)),
                    None => continue,
                },
                Ok(None) => return None,
                Err(error) => Err(BackupError::Sender(error.to_string())),
            };
            return Some((piece, events));
        }
    };
    stream::unfold(events, next).boxed()
}
