//! Locks a data directory, and does what its [`State`] demands before anything in it is opened.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use understudy_backup::follow::recovery::Recovery;
use understudy_backup::new_cluster::{self, NewCluster};
use understudy_backup::{ownership, private, restore};
use understudy_types::data_dir::{IDENTITY, LOCK, State, WAL};
use understudy_types::{FileError, NodeName, SegmentSize, SystemId, run_blocking};
use understudy_wal::files::{Files, RealFiles};
use understudy_wal::placement;

use super::identity::{DataDirError, Identity};
use super::moves::{self, Note};

/// A server that is being stopped keeps its lock longer than its ports: its last calls get five seconds.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(6);
const LOCK_INTERVAL: Duration = Duration::from_millis(20);

/// A locked data directory.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    /// See [`DataDir::new_cluster`].
    new_cluster: Option<NewCluster>,
    /// Data that belongs to no cluster yet.
    recovery: Option<Recovery>,
    /// The lock is released when this file is closed.
    pub(crate) lock: Arc<File>,
}

/// Blocks on IO.
pub(crate) fn state_of(path: &Path) -> Result<State, DataDirError> {
    Ok(placement::list(path).map_err(FileError::of("list", path))?.state())
}

impl DataDir {
    /// Locks the directory and reads its identity. Creates both if they do not exist. Blocks on IO.
    ///
    /// `segment_size` applies only to a new directory without restored data, and only until it belongs to a cluster.
    pub fn open(
        files: &dyn Files,
        path: &Path,
        name: &NodeName,
        segment_size: SegmentSize,
    ) -> Result<Self, DataDirError> {
        fs::create_dir_all(path).map_err(FileError::of("create the data directory", path))?;
        placement::check_link(&path.join(WAL)).map_err(FileError::of("open", &path.join(WAL)))?;
        let lock = lock(path)?;
        // A directory of another format is refused before anything moves.
        Identity::read(files, path)?;

        let (mut new_cluster, recovery) = loop {
            match state_of(path)? {
                State::Moving(_) => {
                    // The disks may be full. A server creates the reserves again.
                    Note::Reserve.remove(&RealFiles, path)?;
                    Note::Reserve.remove(&RealFiles, &path.join(WAL))?;
                    moves::complete(path)?;
                }
                State::Converting => new_cluster::complete(path)?,
                State::Restored => {
                    restore::remove_journal(path).map_err(Box::new)?;
                    break (new_cluster::find(path)?, None);
                }
                State::Restoring => match Recovery::find(path) {
                    Some(recovery) => break (None, Some(recovery)),
                    None => return Err(DataDirError::UnfinishedRestore { path: path.to_owned() }),
                },
                State::Node | State::Vacated => {
                    moves::complete(path)?;
                    break (None, None);
                }
                State::Empty => {
                    private::restrict(path).map_err(FileError::of("protect", path))?;
                    break (None, None);
                }
                State::IdentityLost => return Err(identity_missing(path)),
                State::Foreign => return Err(DataDirError::Foreign { path: path.to_owned() }),
            }
        };

        let restored = new_cluster.as_ref().or(recovery.as_ref().map(Recovery::data));
        let restored_size = restored.map(|data| data.segment_size);
        let mut identity = match Identity::read(files, path)? {
            Some(identity) => identity.check(path, name)?,
            None => {
                let identity = Identity::new(name, restored_size.unwrap_or(segment_size))?;
                identity.write(files, path)?;
                identity
            }
        };

        if identity.system_id == SystemId::default() {
            // A standby of an archive has its identity before its data.
            identity.segment_size = restored_size.unwrap_or(identity.segment_size);
        } else if new_cluster.take().is_some() {
            new_cluster::forget(path)?;
        }
        Ok(Self { path: path.to_owned(), identity, new_cluster, recovery, lock: Arc::new(lock) })
    }

    /// Locks the directory of a node that does not run. Fails if it has no identity.
    pub fn open_existing(path: &Path) -> Result<Self, DataDirError> {
        let identity = Identity::read(&RealFiles, path)?.ok_or_else(|| identity_missing(path))?;
        Self::open(&RealFiles, path, &identity.name, identity.segment_size)
    }

    /// Describes the cluster that this node must create, if the directory contains restored data and no cluster was
    /// created with it yet.
    pub fn new_cluster(&self) -> Option<&NewCluster> {
        self.new_cluster.as_ref()
    }

    /// The data of the directory, if it is restored and belongs to no cluster yet.
    pub fn recovery(&self) -> Option<&Recovery> {
        self.recovery.as_ref()
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Unlike a command, a server leaves its files with root.
    pub(crate) fn warn_of_other_owner(&self) {
        if let Some(owner) = ownership::other_owner(&self.path) {
            tracing::warn!(
                owner,
                data_dir = %self.path.display(),
                "this server runs as root in the directory of another account, which cannot use the new files; run chown -R \
                 before that account starts a server here"
            );
        }
    }

    /// Binds the directory to a cluster with WAL segments of this size. Fails if it already belongs to another one.
    pub async fn join_cluster(
        &mut self,
        files: Arc<dyn Files>,
        system_id: SystemId,
        segment_size: SegmentSize,
    ) -> Result<(), DataDirError> {
        if self.identity.system_id == system_id {
            return Ok(());
        }
        if self.identity.system_id != SystemId::default() {
            return Err(DataDirError::OtherCluster {
                path: self.path.clone(),
                found: self.identity.system_id,
                expected: system_id,
            });
        }

        let joined = Identity { system_id, segment_size, ..self.identity.clone() };
        let path = self.path.clone();
        let is_new_cluster = self.new_cluster.take().is_some();
        self.identity = run_blocking(move || {
            joined.write(&*files, &path)?;
            if is_new_cluster {
                new_cluster::forget(&path)?;
            }
            Ok::<_, DataDirError>(joined)
        })
        .await?;
        Ok(())
    }
}

fn identity_missing(dir: &Path) -> DataDirError {
    DataDirError::IdentityLost { path: dir.join(IDENTITY), why: "it is missing".to_owned() }
}

/// The directory of another program gets no lock file.
fn lock(dir: &Path) -> Result<File, DataDirError> {
    if state_of(dir)? == State::Foreign {
        return Err(DataDirError::Foreign { path: dir.to_owned() });
    }

    let path = dir.join(LOCK);
    let file =
        File::options().create(true).truncate(false).write(true).open(&path).map_err(FileError::of("open", &path))?;
    let until = Instant::now() + LOCK_WAIT_MAX;
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(file),
            Err(Errno::WOULDBLOCK) if Instant::now() < until => std::thread::sleep(LOCK_INTERVAL),
            Err(Errno::WOULDBLOCK) => return Err(DataDirError::Locked { path: dir.to_owned() }),
            Err(other) => return Err(FileError::of("lock", &path)(other.into()).into()),
        }
    }
}

#[cfg(test)]
mod tests;
