//! Checkpoints: copies of this node's store that stay unchanged while others read them, for seeds and base backups.
//!
//! A checkpoint is a directory in `checkpoints/` of the data directory. It consists of hard links, so it needs space only
//! for files that the store removes in the meantime. Dropping it removes the files, and a start of the process removes
//! what an earlier process left.

use std::io;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, ScopedJoinHandle};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use understudy_engine::{Engine, Hold};
use understudy_store::{CheckpointFile, StoreError, check_manifest, check_table, checkpoint_files};
use understudy_types::data_dir::CHECKPOINTS;
use understudy_types::{FileError, Lsn, NodeId, Position, WatchExt};
use understudy_wal::segment::segment_file_name_at;

use crate::seed::digest::{Algorithm, DigestCache};
use crate::seed::manifest::{Digest, FileEntry, Manifest, is_plain};

/// How many files of a checkpoint are hashed and checked at a time.
pub(crate) const READING_THREADS: usize = 2;

/// The data of this node.
#[derive(Debug, Clone)]
pub struct DataSource {
    pub engine: Engine,
    /// This node.
    pub node: NodeId,
    pub wal_dir: PathBuf,
}

impl DataSource {
    /// The path of the WAL segment that contains `at`, and the number of bytes before `at` in it.
    pub fn segment_before(&self, at: Lsn) -> (PathBuf, u64) {
        let (wal, size) = (self.engine.wal(), self.engine.wal().segment_size());
        (self.wal_dir.join(segment_file_name_at(&wal.history(), at, size)), size.offset_of(at))
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("this node has no data yet")]
    Empty,
}

impl CheckpointError {
    /// Tells the engine about a bad file of its store. May block on IO.
    pub fn report_to(&self, engine: &Engine) {
        if let Self::Store(error) = self {
            engine.note_read_error(error);
        }
    }
}

/// A checkpoint on disk. Dropping it removes the files, which blocks on IO: see [`drop_in_background`].
#[derive(Debug)]
pub struct Checkpoint {
    pub dir: PathBuf,
    pub manifest: Manifest,
    /// INV-RETAIN: keeps the WAL from the beginning of the segment that contains the checkpoint's last record.
    pub wal: Option<Hold>,
}

impl Drop for Checkpoint {
    fn drop(&mut self) {
        remove(&self.dir);
    }
}

/// A temporary directory beside the checkpoints. Dropping it, which needs a Tokio runtime, removes it in the background.
#[derive(Debug)]
pub struct ScratchDir(PathBuf);

impl ScratchDir {
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let dir = std::mem::take(&mut self.0);
        tokio::task::spawn_blocking(move || remove(&dir));
    }
}

pub(crate) fn remove(dir: &Path) {
    if let Err(error) = std::fs::remove_dir_all(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove a checkpoint of the store; the next start retries");
    }
}

/// Drops a checkpoint on the blocking pool, because removing its files waits for the disk.
pub fn drop_in_background(checkpoint: Option<Arc<Checkpoint>>) {
    if checkpoint.is_some() {
        tokio::task::spawn_blocking(move || drop(checkpoint));
    }
}

/// Creates the checkpoints of this process.
#[derive(Debug)]
pub struct Checkpoints {
    dir: PathBuf,
    pub(crate) digests: Arc<DigestCache>,
    created_count: AtomicU64,
}

impl Checkpoints {
    /// Removes the checkpoints of an earlier process from `data_dir`. Blocks on IO.
    pub fn new(data_dir: &Path) -> Self {
        let dir = data_dir.join(CHECKPOINTS);
        let entries = std::fs::read_dir(&dir).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
            remove(&entry.path());
        }
        Self { dir, digests: Arc::default(), created_count: AtomicU64::new(0) }
    }

    /// Blocks on IO.
    pub fn scratch_dir(&self) -> Result<ScratchDir, CheckpointError> {
        let dir = self.dir.join(self.created_count.fetch_add(1, Ordering::Relaxed).to_string());
        std::fs::create_dir_all(&dir).map_err(FileError::of("create", &dir))?;
        Ok(ScratchDir(dir))
    }

    /// Creates a checkpoint, checks all its files and computes their digests. Returns an error on `cancel`. Blocks on IO.
    pub fn create(
        &self,
        source: &DataSource,
        algorithm: Algorithm,
        cancel: &CancellationToken,
    ) -> Result<Checkpoint, CheckpointError> {
        let (mut checkpoint, unread) = self.link(source, algorithm)?;
        let unread = Mutex::new(unread);
        let read = |CheckpointFile { name, size_bytes, .. }| {
            let sums = read_checked(&self.digests, &checkpoint.dir.join(&name), algorithm, cancel);
            let (digest, _) = sums.inspect_err(|_| unread.lock().clear())?;
            Ok(FileEntry { name, size: size_bytes, digest })
        };
        let read_some =
            || -> Result<Vec<_>, CheckpointError> { std::iter::from_fn(|| unread.lock().pop()).map(read).collect() };

        let outcomes =
            thread::scope(|scope| [(); READING_THREADS].map(|()| scope.spawn(read_some)).map(ScopedJoinHandle::join));
        for outcome in outcomes {
            let files = outcome.unwrap_or_else(|panic| resume_unwind(panic));
            checkpoint.manifest.files.extend(files.inspect_err(|error| error.report_to(&source.engine))?);
        }
        checkpoint.manifest.files.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(checkpoint)
    }

    /// Creates a checkpoint, and returns its files, which are neither checked nor in its manifest yet. Blocks on IO.
    pub(crate) fn link(
        &self,
        source: &DataSource,
        algorithm: Algorithm,
    ) -> Result<(Checkpoint, Vec<CheckpointFile>), CheckpointError> {
        std::fs::create_dir_all(&self.dir).map_err(FileError::of("create", &self.dir))?;
        let dir = self.dir.join(self.created_count.fetch_add(1, Ordering::Relaxed).to_string());
        // A checkpoint that is created now cannot be older than the visible position. At the beginning of a segment, the
        // last record before it is in the previous one.
        let visible = source.engine.visible().get().lsn;
        let before = Lsn::new(visible.get().saturating_sub(1));
        let wal = source.engine.hold_wal("a checkpoint of the store", segment_start_of(source, before));
        let note = |error: &StoreError| source.engine.note_read_error(error);
        let at = source.engine.store().checkpoint(&dir).inspect_err(note)?;
        // From here on, dropping this value removes the directory.
        let history = source.engine.wal().history().up_to(at.timeline);
        let checkpoint =
            Checkpoint { manifest: Manifest { at, history, algorithm, files: Vec::new() }, dir, wal: Some(wal) };
        if at == Position::default() {
            return Err(CheckpointError::Empty);
        }

        check_manifest(&checkpoint.dir).inspect_err(note)?;
        let files = checkpoint_files(&checkpoint.dir)?;
        if let Some(file) = files.iter().find(|file| !is_plain(&file.name)) {
            let error = io::Error::other(format!("{:?} is not a valid file name of a store", file.name));
            return Err(FileError::of("read", &checkpoint.dir)(error).into());
        }
        self.digests.retain(files.iter().map(|file| checkpoint.dir.join(&file.name)));
        tracing::info!(%at, files = files.len(), "created a checkpoint of the store");
        Ok((checkpoint, files))
    }
}

/// The digest and the CRC32C of a file of a checkpoint. Returns an error on `cancel`. Blocks on IO.
pub(crate) fn read_checked(
    digests: &DigestCache,
    path: &Path,
    algorithm: Algorithm,
    cancel: &CancellationToken,
) -> Result<(Digest, u32), CheckpointError> {
    let sums = digests.digest(path, algorithm, cancel);
    // A digest would also vouch for bytes that had rotted before. This error comes first, because it tells damage from other faults.
    check_table(path, || cancel.is_cancelled())?;

    let sums = if cancel.is_cancelled() { Err(io::ErrorKind::Interrupted.into()) } else { sums };
    let sums = sums.map_err(FileError::of("read", path))?;
    digests.insert(path, algorithm, sums);
    Ok(sums)
}

fn segment_start_of(source: &DataSource, lsn: Lsn) -> Lsn {
    let size = source.engine.wal().segment_size();
    size.start_of(size.segment_of(lsn)).max(size.log_start())
}
