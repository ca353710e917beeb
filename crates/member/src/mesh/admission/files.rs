//! The files `reverted` and `marks` in the data directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use understudy_rules::members::roster::HighWaterMarks;
use understudy_types::data_dir::{MARKS, REVERTED};
use understudy_types::{FileError, NodeId, run_blocking};
use understudy_wal::files::{Files, RealFiles};
use understudy_wal::small_file::{self, FileState};

use super::PeerFilter;
use crate::directory::identity::DataDirError;

const MARKS_INTERVAL: Duration = Duration::from_secs(1);

/// The finding that a data directory has gone back. It stays on disk until the node has caught up with Raft, because the
/// member that noticed it may be gone after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Revert {
    /// `understudy recover` gives the directory a new id, to which the finding does not apply.
    pub node: NodeId,
    /// What the other members remember of this one.
    pub known: HighWaterMarks,
    /// What is missing. Only displayed.
    pub found: String,
    /// The Raft log was given up, and the users with it.
    #[serde(default)]
    pub has_lost_raft: bool,
    /// Nothing but the Raft log was lost, so the promises hold and the WAL counts.
    #[serde(default)]
    pub has_promises: bool,
}

impl Revert {
    /// Blocks on IO.
    pub(crate) fn read(data_dir: &Path, node: NodeId) -> Result<Option<Self>, DataDirError> {
        let path = data_dir.join(REVERTED);
        Ok(match small_file::read::<Self>(&RealFiles, &path).map_err(FileError::of("read", &path))? {
            FileState::Intact(revert) => Some(revert).filter(|revert| revert.node == node),
            FileState::Missing => None,
            // It still says that there was a finding.
            FileState::Faulty(_) => Some(Self { node, found: "the details are lost".to_owned(), ..Self::default() }),
        })
    }

    /// Blocks on IO.
    pub(crate) fn write(&self, files: &dyn Files, data_dir: &Path) -> Result<(), DataDirError> {
        let path = data_dir.join(REVERTED);
        Ok(small_file::write(files, &path, self).map_err(FileError::of("write", &path))?)
    }
}

/// The marks of the other members, as an earlier process knew them. Without a readable file, none are known. Blocks on IO.
pub(crate) fn read_marks(data_dir: &Path) -> BTreeMap<NodeId, HighWaterMarks> {
    small_file::read(&RealFiles, &data_dir.join(MARKS)).ok().and_then(FileState::intact).unwrap_or_default()
}

/// Writes the marks of the other members whenever they have changed, so that a revert is also noticed after all nodes have
/// restarted. The file is not synced: older marks are still true.
pub(crate) async fn keep_marks(peer_filter: Arc<PeerFilter>, data_dir: PathBuf, stop: CancellationToken) {
    let mut written = peer_filter.marks_of_members();
    while stop.run_until_cancelled(tokio::time::sleep(MARKS_INTERVAL)).await.is_some() {
        let marks = peer_filter.marks_of_members();
        if marks == written {
            continue;
        }
        let path = data_dir.join(MARKS);
        match run_blocking(move || small_file::write_unsynced(&path, &marks).map(|()| marks)).await {
            Ok(marks) => written = marks,
            Err(error) => tracing::debug!(%error, "cannot write the marks of the other members"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::moves::Note;

    #[test]
    fn a_finding_binds_its_node_until_it_is_forgotten() {
        let dir = tempfile::tempdir().expect("a directory");
        let read = |node| Revert::read(dir.path(), NodeId::new(node)).expect("readable");
        let revert = Revert {
            node: NodeId::new(1),
            known: HighWaterMarks { reverts: 4, ..HighWaterMarks::default() },
            found: "something".to_owned(),
            ..Revert::default()
        };
        revert.write(&RealFiles, dir.path()).expect("written");
        assert_eq!((read(1), read(2)), (Some(revert), None));
        std::fs::write(dir.path().join(REVERTED), "{").expect("written");
        assert!(read(1).is_some());
        Note::Reverted.remove(&RealFiles, dir.path()).expect("removed");
        assert_eq!(read(1), None);
    }
}
