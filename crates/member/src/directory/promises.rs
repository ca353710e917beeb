//! The persistent promises of a node: its seal, whether its WAL is damaged, and the maximum length of its leases.
//!
//! Each promise is on disk before another node learns of it (INV-FENCED, INV-DURABLE, INV-LINEAR). A reported seal
//! binds the node after any crash. A node remains marked as damaged until Raft has recorded that it is not on the sync
//! list. A restarted process assumes that the previous one granted a lease of the maximum length.

use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use understudy_rules::members::roster::Marks;
use understudy_types::TimelineId;
use understudy_wal::files::{Files, read_file, replace_file};

use crate::directory::identity::DataDirError;

/// The content of the `promises` file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Promises {
    /// The node acknowledges, grants and confirms nothing below this timeline. Zero without a seal.
    pub sealed: TimelineId,
    /// The WAL may lack something that the node acknowledged.
    pub damaged: bool,
    /// How often the node was marked as damaged.
    pub damage_epoch: u64,
    /// The node has created its WAL. If the WAL is missing now, it was lost.
    #[serde(default)]
    pub has_log: bool,
    /// The maximum length of a lease, in milliseconds; zero if the node grants none.
    #[serde(default)]
    pub lease_ms: u64,
    /// How often the node has come back after its disk went back.
    #[serde(default)]
    pub reverts: u64,
}

#[derive(Clone)]
pub struct PromiseFile {
    files: Arc<dyn Files>,
    path: PathBuf,
    promises: Promises,
}

impl PromiseFile {
    /// Reads the promises from the data directory `dir`. Creates the file if the directory has no data yet, because a
    /// node without data has promised nothing. If there is data, a missing file was lost, and the node must not run.
    pub fn open(files: Arc<dyn Files>, dir: &std::path::Path, has_data: bool) -> Result<Self, DataDirError> {
        let path = dir.join("promises");
        let io = |source| DataDirError::Io { action: "read", path: path.clone(), source };
        let promises = match read_file(&*files, &path).map_err(io)? {
            Some(bytes) => serde_json::from_slice(&bytes)
                .map_err(|source| DataDirError::MalformedPromises { path: path.clone(), source })?,
            None if has_data => return Err(DataDirError::PromisesLost { path: dir.to_owned() }),
            None => {
                let file = Self { files, path, promises: Promises::default() };
                file.write(Promises::default())?;
                return Ok(file);
            }
        };
        Ok(Self { files, path, promises })
    }

    /// The promises that are on disk.
    pub fn get(&self) -> Promises {
        self.promises
    }

    fn replace(&mut self, promises: Promises) -> Result<(), DataDirError> {
        if promises != self.promises {
            self.write(promises)?;
            self.promises = promises;
        }
        Ok(())
    }

    fn write(&self, promises: Promises) -> Result<(), DataDirError> {
        let text = serde_json::to_vec_pretty(&promises).expect("promises are plain data");
        let failed = |source| DataDirError::Io { action: "write", path: self.path.clone(), source };
        replace_file(&*self.files, &self.path, &text).map_err(failed)
    }

    /// Seals for `timeline`. A seal for a higher timeline remains.
    pub fn seal(&mut self, timeline: TimelineId) -> Result<(), DataDirError> {
        self.replace(Promises { sealed: timeline.max(self.promises.sealed), ..self.promises })
    }

    /// Marks the node as damaged and starts a new damage epoch, even if it was already marked.
    pub fn mark_damaged(&mut self) -> Result<(), DataDirError> {
        let damage_epoch = self.promises.damage_epoch + 1;
        self.replace(Promises { damaged: true, damage_epoch, ..self.promises })
    }

    /// After the disk has gone back: restores the seal for `fence`, and counts on from the revert and the damage epoch
    /// that others have `known`. A node without data has none that could be damaged.
    pub fn mark_reverted(&mut self, known: Marks, fence: TimelineId, has_data: bool) -> Result<(), DataDirError> {
        let (damage_epoch, sealed) =
            (self.promises.damage_epoch.max(known.damage_epoch) + 1, self.promises.sealed.max(fence));
        let reverts = self.promises.reverts.max(known.reverts) + 1;
        self.replace(Promises { damaged: has_data, reverts, damage_epoch, sealed, ..self.promises })
    }

    /// Sets the maximum length of leases.
    pub fn allow_lease(&mut self, lease_ms: u64) -> Result<(), DataDirError> {
        self.replace(Promises { lease_ms, ..self.promises })
    }

    /// Records that the WAL exists.
    pub fn record_wal_created(&mut self) -> Result<(), DataDirError> {
        self.replace(Promises { has_log: true, ..self.promises })
    }

    /// Clears the damage after Raft has recorded it. Does nothing if the node was marked again since `epoch`.
    pub fn clear_damage(&mut self, epoch: u64) -> Result<(), DataDirError> {
        if self.promises.damage_epoch != epoch {
            return Ok(());
        }
        self.replace(Promises { damaged: false, ..self.promises })
    }
}

#[cfg(test)]
mod tests {
    use understudy_wal::files::RealFiles;

    use super::*;

    #[test]
    fn promises_survive_a_restart_and_never_become_weaker() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || PromiseFile::open(Arc::new(RealFiles), dir.path(), false).expect("readable");
        let mut file = open();
        assert_eq!(file.get(), Promises::default());
        file.seal(TimelineId::new(3)).expect("written");
        file.seal(TimelineId::new(2)).expect("written");
        file.mark_damaged().expect("written");
        file.mark_damaged().expect("written");
        file.allow_lease(900).expect("written");
        let expected = Promises {
            sealed: TimelineId::new(3),
            damaged: true,
            damage_epoch: 2,
            has_log: false,
            lease_ms: 900,
            reverts: 0,
        };
        assert_eq!(open().get(), expected);
        let mut file = open();
        file.clear_damage(1).expect("written");
        assert!(file.get().damaged, "newer damage is not cleared");
        file.clear_damage(2).expect("written");
        assert_eq!(open().get(), Promises { damaged: false, ..expected });
    }

    #[test]
    fn an_unreadable_file_is_an_error() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("promises"), "{").expect("written");
        assert!(PromiseFile::open(Arc::new(RealFiles), dir.path(), false).is_err());
    }

    #[test]
    fn a_missing_file_is_an_error_if_there_is_data() {
        // INV-FENCED: the node may have sealed.
        let dir = tempfile::tempdir().expect("a directory");
        let open = |has_data| PromiseFile::open(Arc::new(RealFiles), dir.path(), has_data).map(|file| file.get());
        let Err(error) = open(true) else { panic!("the promises are unknown") };
        assert!(error.to_string().contains("a new, empty data directory; keep the old directory"), "{error}");
        assert_eq!(open(false).expect("a new directory"), Promises::default());
        assert_eq!(open(true).expect("the file exists now"), Promises::default());
    }
}
