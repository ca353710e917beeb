//! The identity of a data directory, and why a directory cannot be used.
//!
//! The `identity` file contains the node, the cluster and the format version. The node id is a random number, created
//! with the directory. So a node that lost its data directory is a new node: it never votes, seals or acknowledges
//! under the old id.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use understudy_backup::new_cluster::NewClusterError;
use understudy_backup::restore::RestoreError;
use understudy_backup::seed::SeedError;
use understudy_types::data_dir::IDENTITY;
use understudy_types::text::{KEEP_OLD_DIRECTORY, with_causes};
use understudy_types::{FileError, NodeId, NodeName, SegmentSize, SystemId};
use understudy_wal::files::{Files, ReadOnlyFiles};
use understudy_wal::small_file::{self, FileState};

/// The version of the data directory's layout. Directories with another version are refused.
pub const FORMAT_VERSION: u32 = 1;
/// The way out for a node that has the only copy of the data, and cannot start.
pub(crate) const SALVAGE: &str = "restore a backup with any surviving wal/ as --unfinished-dir, or load a new \
                                  cluster from: understudy dump --salvage --data-dir DIR";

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
        "{0}; check that the directory exists, is writable by user id {user} and has free space",
        user = rustix::process::geteuid().as_raw()
    )]
    Io(#[from] FileError),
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
        "data directory {path} has format version {found}, but this binary needs version {expected}; start it with the \
         binary that created it"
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
         by running: understudy recover --replace"
    )]
    PromisesLost { path: PathBuf, why: String },
    #[error("data directory {path} contains an unfinished restore; run the same \"understudy restore\" command again")]
    UnfinishedRestore { path: PathBuf },
    #[error("the data of this node was fetched anew but cannot be put in its place: {0}; the next start tries again")]
    Swap(#[from] Box<SeedError>),
    #[error(transparent)]
    NewCluster(#[from] NewClusterError),
    #[error("{}", with_causes(&**.0))]
    Restore(#[from] Box<RestoreError>),
    #[error("cannot get random numbers from the operating system: {0}")]
    Random(getrandom::Error),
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

/// Fails if `dir` is known to belong to another node than `name`. Changes nothing, so the node may be running.
pub fn check_owner(dir: &Path, name: &NodeName) -> Result<(), DataDirError> {
    let Ok(Some(identity)) = Identity::read(&ReadOnlyFiles, dir) else { return Ok(()) };
    identity.check(dir, name).map(drop)
}

fn architecture() -> String {
    let order = if cfg!(target_endian = "little") { "little" } else { "big" };
    format!("{}/{order}", std::env::consts::ARCH)
}

impl Identity {
    /// That of a new node, which belongs to no cluster yet.
    pub(super) fn new(name: &NodeName, segment_size: SegmentSize) -> Result<Self, DataDirError> {
        Ok(Self {
            format_version: FORMAT_VERSION,
            node_id: NodeId::new(random_u64()?),
            name: name.clone(),
            system_id: SystemId::default(),
            segment_size,
            architecture: architecture(),
        })
    }

    pub(super) fn write(&self, files: &dyn Files, dir: &Path) -> Result<(), DataDirError> {
        let path = dir.join(IDENTITY);
        Ok(small_file::write(files, &path, self).map_err(FileError::of("write", &path))?)
    }

    pub(crate) fn read(files: &dyn Files, dir: &Path) -> Result<Option<Self>, DataDirError> {
        let path = dir.join(IDENTITY);
        let fields: serde_json::Value = match small_file::read(files, &path).map_err(FileError::of("read", &path))? {
            FileState::Intact(fields) => fields,
            FileState::Missing => return Ok(None),
            FileState::Faulty(why) => return Err(DataDirError::IdentityLost { path, why }),
        };

        // The version is parsed first, because the rest may differ in a later format.
        let lost = |error: serde_json::Error| DataDirError::IdentityLost { path: path.clone(), why: error.to_string() };
        let found = u32::deserialize(&fields["format_version"]).map_err(lost)?;
        if found != FORMAT_VERSION {
            return Err(DataDirError::FormatVersion { path: dir.to_owned(), found, expected: FORMAT_VERSION });
        }
        Self::deserialize(fields).map(Some).map_err(lost)
    }

    /// Fails unless the node `name` may use the directory on this machine.
    pub(super) fn check(self, dir: &Path, name: &NodeName) -> Result<Self, DataDirError> {
        let path = dir.to_owned();
        if self.name != *name {
            return Err(DataDirError::OtherNode { path, found: self.name, asked: name.clone() });
        }
        if self.architecture != architecture() {
            return Err(DataDirError::Architecture { path, found: self.architecture, here: architecture() });
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use understudy_wal::RealFiles;

    use super::*;

    #[test]
    fn only_the_directory_of_another_node_has_the_wrong_owner() {
        let dir = tempfile::tempdir().unwrap();
        let [a, b] = ["a", "b"].map(|name| name.parse::<NodeName>().unwrap());
        check_owner(dir.path(), &b).unwrap();

        Identity::new(&a, SegmentSize::default()).unwrap().write(&RealFiles, dir.path()).unwrap();
        check_owner(dir.path(), &a).unwrap();
        assert!(matches!(check_owner(dir.path(), &b), Err(DataDirError::OtherNode { .. })));
    }
}
