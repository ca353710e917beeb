//! Sends a backup to a client, which stores it in a directory of its own or writes it as a tar archive. Both have the layout
//! of a repository, so that everything that reads repositories can read them.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use tokio::fs::File;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::{Stream, StreamExt};
use tokio_util::io::ReaderStream;
use tonic::Status;
use understudy_engine::{Clock, SystemClock};
use understudy_rules::access::Access;
use understudy_types::FileError;

use super::batches::{Batches, CheckedFile};
use super::create::TransferProgress;
use super::error::BackupError;
use super::prepare::PreparedBackup;
use super::throttle::Throttle;
use crate::own_history::admit;
use crate::repository::{BackupManifest, Repository, RepositoryError, seal, unseal};
use crate::seed::CHUNK_BYTES;
use crate::seed::manifest::{Digest, FileEntry};

/// How long a client may take to receive a piece.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);
/// Enough for the largest number of files.
const MANIFEST_BYTES_MAX: u64 = 256 << 20;

/// A part of a backup on its way to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Piece {
    /// Begins a file, whose content follows. Without a digest it is the manifest, the last file.
    File {
        digest: Option<Digest>,
        size: u64,
    },
    Chunk(Bytes),
}

/// The last file: the manifest, and with it the users. The client stores them apart, and older clients ignore them.
#[derive(Serialize)]
struct Sent<'a> {
    #[serde(flatten)]
    manifest: &'a BackupManifest,
    #[serde(skip_serializing_if = "Access::is_unused")]
    access: &'a Access,
}

#[derive(Deserialize)]
struct SentUsers {
    #[serde(default)]
    access: Access,
}

/// Sends all files that are not in `present`, and then the manifest, as messages of the type `M`.
pub async fn send_backup<M>(
    mut prepared: PreparedBackup,
    present: &BTreeSet<Digest>,
    throttle: &Throttle,
    progress: &watch::Sender<TransferProgress>,
    messages: &mpsc::Sender<Result<M, Status>>,
    message: fn(Piece) -> M,
) -> Result<BackupManifest, BackupError> {
    let send = async |piece| match tokio::time::timeout(SEND_TIMEOUT, messages.send(Ok(message(piece)))).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(BackupError::ClientGone),
    };
    let mut batches = Batches::new(&mut prepared, present, progress);
    let mut seen = BTreeSet::new();
    while let Some(batch) = batches.next(&mut prepared).await? {
        for CheckedFile { entry: FileEntry { digest, size, .. }, path, .. } in batch {
            if present.contains(&digest) || !seen.insert(digest) {
                progress.send_modify(|progress| progress.reuse(size));
                continue;
            }
            let failed = |source| FileError::of("read", &path)(source);
            send(Piece::File { digest: Some(digest), size }).await?;
            let mut chunks = ReaderStream::with_capacity(File::open(&path).await.map_err(failed)?, CHUNK_BYTES);
            while let Some(chunk) = chunks.next().await {
                let chunk = chunk.map_err(failed)?;
                throttle.take(chunk.len() as u64).await;
                progress.send_modify(|progress| progress.bytes_done += chunk.len() as u64);
                send(Piece::Chunk(chunk)).await?;
            }
            // The checkpoint no longer occupies space for this file.
            drop(tokio::fs::remove_file(&path).await);
        }
    }

    let manifest = BackupManifest { finished_us: SystemClock.now_us(), ..prepared.manifest.clone() };
    let mut text = Bytes::from(seal(&Sent { manifest: &manifest, access: &prepared.access }));
    send(Piece::File { digest: None, size: text.len() as u64 }).await?;
    while text.has_remaining() {
        send(Piece::Chunk(text.split_to(text.len().min(CHUNK_BYTES)))).await?;
    }
    Ok(manifest)
}

/// Receives a backup into `repository`. `spool` is an empty directory for files that are not complete.
///
/// At most `stores_max` files are stored at the same time. Calls `stored` after each one; with a maximum of one, no other
/// file is incomplete then.
pub async fn receive_backup(
    repository: &Repository,
    spool: &Path,
    stores_max: usize,
    mut pieces: impl Stream<Item = Result<Piece, BackupError>> + Unpin,
    mut stored: impl FnMut() -> Result<(), FileError>,
) -> Result<BackupManifest, BackupError> {
    let failed = |source| FileError::of("write", spool)(source);
    let mut stores: JoinSet<Result<(), RepositoryError>> = JoinSet::new();
    while let Some(piece) = pieces.next().await {
        let Piece::File { digest, size } = piece? else {
            return Err(BackupError::Malformed { expected: "a file", found: "a chunk".to_owned() });
        };
        let Some(digest) = digest else {
            while let Some(done) = stores.join_next().await {
                done.expect("storing does not panic")?;
                stored()?;
            }
            let (manifest, access) = receive_manifest(size, &mut pieces).await?;
            admit(repository, &manifest).await?;
            repository.put_access(&access).await?;
            repository.put_manifest(&manifest).await?;
            stored()?;
            return Ok(manifest);
        };
        let path = spool.join(digest.to_string());
        let mut file = File::create(&path).await.map_err(failed)?;
        let mut left = size;
        while left > 0 {
            let chunk = next_chunk(&mut left, &mut pieces).await?;
            file.write_all(&chunk).await.map_err(failed)?;
        }
        file.flush().await.map_err(failed)?;
        let repository = repository.clone();
        stores.spawn(async move {
            repository.put_object(digest, &path).await?;
            drop(tokio::fs::remove_file(&path).await);
            Ok(())
        });
        if stores.len() == stores_max
            && let Some(done) = stores.join_next().await
        {
            done.expect("storing does not panic")?;
            stored()?;
        }
    }
    Err(BackupError::Malformed { expected: "the manifest", found: "the end of the stream".to_owned() })
}

async fn receive_manifest(
    size: u64,
    pieces: &mut (impl Stream<Item = Result<Piece, BackupError>> + Unpin),
) -> Result<(BackupManifest, Access), BackupError> {
    let malformed = |found| BackupError::Malformed { expected: "a manifest", found };
    if size > MANIFEST_BYTES_MAX {
        return Err(malformed(format!("a file of {size} bytes")));
    }
    let (mut text, mut left) = (Vec::new(), size);
    while left > 0 {
        text.extend_from_slice(&next_chunk(&mut left, pieces).await?);
    }
    let SentUsers { access } = unseal(&text, BackupManifest::FORMAT_VERSION).map_err(malformed)?;
    Ok((BackupManifest::decode(&text).map_err(malformed)?, access))
}

/// The next chunk of a file of which `left` bytes are missing.
async fn next_chunk(
    left: &mut u64,
    pieces: &mut (impl Stream<Item = Result<Piece, BackupError>> + Unpin),
) -> Result<Bytes, BackupError> {
    let malformed = |found: &str| BackupError::Malformed { expected: "a chunk of a file", found: found.to_owned() };
    match pieces.next().await.transpose()? {
        Some(Piece::Chunk(chunk)) if !chunk.is_empty() && chunk.len() as u64 <= *left => {
            *left -= chunk.len() as u64;
            Ok(chunk)
        }
        Some(Piece::Chunk(_)) => Err(malformed("a chunk of the wrong size")),
        Some(Piece::File { .. }) => Err(malformed("the next file")),
        None => Err(malformed("the end of the stream")),
    }
}
