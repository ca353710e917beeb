//! The data directory: its identity, and a lock that prevents two processes from using it.
//!
//! The `identity` file contains the node, the cluster and the format version. The node id is a random number, created
//! with the directory. So a node that lost its data directory is a new node: it never votes, seals or acknowledges
//! under the old id.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use understudy_backup::new_cluster::{self, NewCluster, NewClusterError};
use understudy_backup::private;
use understudy_backup::restore::recovery::Recovery;
use understudy_backup::restore::{self, RestoreError};
use understudy_types::text::{KEEP_OLD_DIRECTORY, with_causes};
use understudy_types::{NodeId, NodeName, SegmentSize, SystemId, run_blocking};
use understudy_wal::files::{Files, RealFiles};
use understudy_wal::placement;
use understudy_wal::small_file::{self, Found};

use super::damage::failed;
use super::{former, staging};

/// An empty file in the directories that `understudy server --dev` has created.
pub const DEV_MARKER: &str = "created-by-dev";
/// The version of the data directory's layout. Directories with another version are refused.
pub const FORMAT_VERSION: u32 = 1;
/// The way out for a node that has the only copy of the data, and cannot start.
pub(crate) const SALVAGE: &str =
    "restore a backup, or load a new cluster from: understudy dump --salvage --data-dir DIR";
const LOCK_MAX: Duration = Duration::from_secs(1);
const LOCK_INTERVAL: Duration = Duration::from_millis(20);

/// The content of the `identity` file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The [`FORMAT_VERSION`] of the program that created the directory.
    pub format_version: u32,
    pub node_id: NodeId,
    pub name: NodeName,
    /// Zero until the node belongs to a cluster.
    pub system_id: SystemId,
    pub segment_size: SegmentSize,
    /// For example `x86_64/little`. The WAL and the store cannot be moved to another architecture.
    pub architecture: String,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error(
        "cannot {action} {path}: {source}; check that the directory exists, is writable by this user and has free space"
    )]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error("data directory {path} is in use by another server; stop that server, or choose another --data-dir")]
    Locked { path: PathBuf },
    #[error(
        "cannot read the identity file {path}: {why}; put back a copy of it, or start with a new, empty data directory and \
         run `understudy members replace`; {KEEP_OLD_DIRECTORY}; if no other member has the data, {SALVAGE}"
    )]
    IdentityLost { path: PathBuf, why: String },
    #[error("data directory {path} is not empty and has no identity file; choose an empty directory")]
    Foreign { path: PathBuf },
    #[error(
        "data directory {path} has format version {found}, but this program needs version {expected}; start it with the \
         program that created it"
    )]
    FormatVersion { path: PathBuf, found: u32, expected: u32 },
    #[error(
        "data directory {path} belongs to node \"{found}\", but this server was started as \"{asked}\"; check --name and \
         --data-dir"
    )]
    OtherNode { path: PathBuf, found: NodeName, asked: NodeName },
    #[error(
        "data directory {path} was created on {found}, but this machine is {here}; start with an \
         empty directory instead of copying the files; {KEEP_OLD_DIRECTORY}"
    )]
    Architecture { path: PathBuf, found: String, here: String },
    #[error(
        "data directory {path} belongs to cluster {found}, but the other nodes belong to cluster {expected}; check \
         --data-dir and --initial-cluster"
    )]
    OtherCluster { path: PathBuf, found: SystemId, expected: SystemId },
    #[error(
        "cannot read {path}: {why}; check the disk; if this node is the only voter, continue with its data as a new cluster \
         by running: understudy recover"
    )]
    PromisesLost { path: PathBuf, why: String },
    #[error("data directory {path} contains an unfinished restore; run the same \"understudy restore\" command again")]
    UnfinishedRestore { path: PathBuf },
    #[error(transparent)]
    NewCluster(#[from] NewClusterError),
    #[error("{}", with_causes(&**.0))]
    Restore(#[from] Box<RestoreError>),
    #[error("cannot get random numbers from the operating system: {0}")]
    Random(getrandom::Error),
}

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
    _lock: File,
}

/// Returns a random number that is not zero.
pub fn random_u64() -> Result<u64, DataDirError> {
    loop {
        let mut bytes = [0_u8; 8];
        getrandom::fill(&mut bytes).map_err(DataDirError::Random)?;
        let number = u64::from_le_bytes(bytes);
        if number != 0 {
            return Ok(number);
        }
    }
}

fn identity_missing(dir: &Path) -> DataDirError {
    DataDirError::IdentityLost { path: dir.join("identity"), why: "it is missing".to_owned() }
}

fn architecture() -> String {
    let order = if cfg!(target_endian = "little") { "little" } else { "big" };
    format!("{}/{order}", std::env::consts::ARCH)
}

impl DataDir {
    /// Locks the directory and reads its identity. Creates both if they do not exist.
    ///
    /// `segment_size` applies only to a new directory without restored data, and only until it belongs to a cluster.
    pub fn open(
        files: &dyn Files,
        path: &Path,
        name: &NodeName,
        segment_size: SegmentSize,
    ) -> Result<Self, DataDirError> {
        let io = |action: &'static str, at: &Path| {
            let at = at.to_owned();
            move |source| DataDirError::Io { action, path: at, source }
        };
        fs::create_dir_all(path).map_err(io("create the data directory", path))?;
        placement::check_link(&path.join("wal")).map_err(io("open", &path.join("wal")))?;
        let lock_path = path.join("lock");
        let identity_path = path.join("identity");
        // Checked before the lock file is created, so that a foreign directory is not changed.
        if !identity_path.exists()
            && !new_cluster::is_begun(path)
            && !restore::is_begun(path)
            && !former::has_vacated(path)?
        {
            Self::refuse_foreign(path)?;
            private::restrict(path).map_err(io("protect", path))?;
        }
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_path)
            .map_err(io("open", &lock_path))?;
        if let Err(error) = lock_file(&lock) {
            return Err(match error {
                rustix::io::Errno::WOULDBLOCK => DataDirError::Locked { path: path.to_owned() },
                other => DataDirError::Io { action: "lock", path: lock_path, source: other.into() },
            });
        }
        former::complete(path)?;
        staging::complete(path)?;
        // Read under the lock, because the previous owner of the lock may have written it.
        new_cluster::complete(path)?;
        let mut new_cluster = new_cluster::find(path)?;
        if new_cluster.is_some() {
            restore::remove_journal(path).map_err(Box::new)?;
        }
        let recovery = Recovery::find(path);
        if recovery.is_none() && restore::is_begun(path) {
            return Err(DataDirError::UnfinishedRestore { path: path.to_owned() });
        }
        let restored = new_cluster.as_ref().or(recovery.as_ref().map(Recovery::data));
        let restored_size = restored.map(|data| data.segment_size);
        let mut identity = match Self::read(files, path)? {
            Some(identity) => Self::check(path, identity, name)?,
            None => Self::create(files, &identity_path, name, restored_size.unwrap_or(segment_size))?,
        };
        if identity.system_id == SystemId::default() {
            // A standby of an archive has its identity before its data.
            identity.segment_size = restored_size.unwrap_or(identity.segment_size);
        } else if new_cluster.take().is_some() {
            new_cluster::forget(path)?;
        }
        Ok(Self { path: path.to_owned(), identity, new_cluster, recovery, _lock: lock })
    }

    /// Locks the directory of a node that does not run. Fails if it has no identity.
    pub fn open_existing(path: &Path) -> Result<Self, DataDirError> {
        let identity = Self::read(&RealFiles, path)?.ok_or_else(|| identity_missing(path))?;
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

    /// Whether the node has ever opened data in this directory as a member. If so, it may have made promises.
    pub fn has_data(&self) -> bool {
        self.new_cluster.is_none()
            && self.recovery.is_none()
            && ["store", "wal/watermark", "seed", "damaged", "damaged.new"]
                .iter()
                .any(|part| self.path.join(part).exists())
    }

    fn refuse_foreign(path: &Path) -> Result<(), DataDirError> {
        if path.join("promises").exists() {
            return Err(identity_missing(path));
        }
        let entries =
            fs::read_dir(path).map_err(|source| DataDirError::Io { action: "list", path: path.to_owned(), source })?;
        for entry in entries {
            let entry = entry.map_err(|source| DataDirError::Io { action: "list", path: path.to_owned(), source })?;
            let name = entry.file_name();
            // These files come from mkfs, or from a start that was killed before it wrote the identity.
            let harmless = ["lost+found", "lock", DEV_MARKER].iter().any(|known| name == *known)
                || name.to_string_lossy().ends_with(".tmp");
            if !harmless && !placement::is_prepared(&entry.path()) {
                return Err(DataDirError::Foreign { path: path.to_owned() });
            }
        }
        Ok(())
    }

    fn create(
        files: &dyn Files,
        at: &Path,
        name: &NodeName,
        segment_size: SegmentSize,
    ) -> Result<Identity, DataDirError> {
        let identity = Identity {
            format_version: FORMAT_VERSION,
            node_id: NodeId::new(random_u64()?),
            name: name.clone(),
            system_id: SystemId::default(),
            segment_size,
            architecture: architecture(),
        };
        Self::write(files, at, &identity)?;
        Ok(identity)
    }

    fn write(files: &dyn Files, at: &Path, identity: &Identity) -> Result<(), DataDirError> {
        small_file::write(files, at, identity).map_err(failed("write", at))
    }

    fn read(files: &dyn Files, dir: &Path) -> Result<Option<Identity>, DataDirError> {
        let path = dir.join("identity");
        let fields: serde_json::Value = match small_file::read(files, &path).map_err(failed("read", &path))? {
            Found::Intact(fields) => fields,
            Found::Missing => return Ok(None),
            Found::Damaged(why) => return Err(DataDirError::IdentityLost { path, why }),
        };

        // The version is parsed first, because the rest may differ in a later format.
        let lost = |error: serde_json::Error| DataDirError::IdentityLost { path: path.clone(), why: error.to_string() };
        let found = u32::deserialize(&fields["format_version"]).map_err(lost)?;
        if found != FORMAT_VERSION {
            return Err(DataDirError::FormatVersion { path: dir.to_owned(), found, expected: FORMAT_VERSION });
        }
        Identity::deserialize(fields).map(Some).map_err(lost)
    }

    fn check(path: &Path, identity: Identity, name: &NodeName) -> Result<Identity, DataDirError> {
        let path = path.to_owned();
        if identity.name != *name {
            return Err(DataDirError::OtherNode { path, found: identity.name, asked: name.clone() });
        }
        if identity.architecture != architecture() {
            return Err(DataDirError::Architecture { path, found: identity.architecture, here: architecture() });
        }
        Ok(identity)
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn path(&self) -> &Path {
        &self.path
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
        let (path, is_new_cluster) = (self.path.clone(), self.new_cluster.take().is_some());
        self.identity = run_blocking(move || {
            Self::write(&*files, &path.join("identity"), &joined)?;
            if is_new_cluster {
                new_cluster::forget(&path)?;
            }
            Ok::<_, DataDirError>(joined)
        })
        .await?;
        Ok(())
    }
}

/// A server that is being stopped keeps its lock a moment longer than its ports.
fn lock_file(file: &File) -> rustix::io::Result<()> {
    let until = Instant::now() + LOCK_MAX;
    loop {
        match flock(file, FlockOperation::NonBlockingLockExclusive) {
            Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() < until => std::thread::sleep(LOCK_INTERVAL),
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests;
