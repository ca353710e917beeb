//! The persistent promises of a node: its seal, whether its WAL is damaged, and the maximum length of its leases.
//!
//! Each promise is on disk before another node learns of it (INV-SEALED, INV-DURABLE, INV-LINEAR). A reported seal
//! binds the node after any crash. A node remains marked as damaged until Raft has recorded that it is not on the sync
//! list. A restarted process assumes that the previous one granted a lease of the maximum length.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use understudy_rules::members::roster::HighWaterMarks;
use understudy_rules::state::ClusterState;
use understudy_types::FileError;
use understudy_types::TimelineId;
use understudy_types::data_dir::{PROMISES, WAL_SERIAL};
use understudy_wal::files::Files;
use understudy_wal::small_file::{self, FileState};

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
    /// The node has created its WAL. If the WAL is missing now, it is lost or not mounted.
    #[serde(default)]
    pub has_log: bool,
    /// The maximum length of a lease, in milliseconds; zero if the node grants none.
    #[serde(default)]
    pub lease_ms: u64,
    /// How often the node has come back after its disk went back.
    #[serde(default)]
    pub reverts: u64,
    /// The content of [`WAL_SERIAL`]; zero until the node gives up a WAL.
    #[serde(default)]
    pub wal_serial: u64,
}

#[derive(Clone)]
pub struct PromiseFile {
    files: Arc<dyn Files>,
    path: PathBuf,
    promises: Promises,
}

impl PromiseFile {
    /// Reads the promises from the data directory `dir`. A missing file is created, unless the node `may_have_promised`
    /// something.
    pub fn open(files: Arc<dyn Files>, dir: &Path, may_have_promised: bool) -> Result<Self, DataDirError> {
        let path = dir.join(PROMISES);
        match small_file::read(&*files, &path).map_err(FileError::of("read", &path))? {
            FileState::Intact(promises) => Ok(Self { files, path, promises }),
            FileState::Faulty(why) if may_have_promised => Err(DataDirError::PromisesLost { path, why }),
            FileState::Missing if may_have_promised => {
                Err(DataDirError::PromisesLost { path, why: "it is missing".to_owned() })
            }
            FileState::Faulty(_) | FileState::Missing => {
                let file = Self { files, path, promises: Promises::default() };
                file.write(Promises::default())?;
                Ok(file)
            }
        }
    }

    /// Stands for promises that cannot be read. The node must take no part, and the file stays as it is.
    pub(crate) fn unknown(files: Arc<dyn Files>, dir: &Path) -> Self {
        Self { files, path: dir.join(PROMISES), promises: Promises::default() }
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
        Ok(small_file::write(&*self.files, &self.path, &promises).map_err(FileError::of("write", &self.path))?)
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

    /// Like [`Self::mark_damaged`], for a WAL that will be missing from now on.
    pub fn give_up_wal(&mut self) -> Result<(), DataDirError> {
        self.mark_damaged()?;
        self.replace(Promises { has_log: false, wal_serial: self.promises.wal_serial + 1, ..self.promises })
    }

    /// After the promises have gone back or were lost: assumes the highest seal and the longest lease that `cluster` allows,
    /// and counts on from the damage epoch that others have `known`. A node without data has none that could be damaged.
    pub fn assume_all(
        &mut self,
        known: HighWaterMarks,
        cluster: &ClusterState,
        has_data: bool,
    ) -> Result<(), DataDirError> {
        self.replace(Promises {
            sealed: self.promises.sealed.max(cluster.newest_timeline()),
            damaged: has_data,
            damage_epoch: self.promises.damage_epoch.max(known.damage_epoch) + 1,
            lease_ms: self.promises.lease_ms.max(cluster.settings.primary_timeout_ms),
            ..self.promises
        })
    }

    /// Declares that the marks of Raft and of the seal begin anew.
    pub fn count_revert(&mut self, known: HighWaterMarks) -> Result<(), DataDirError> {
        self.replace(Promises { reverts: self.promises.reverts.max(known.reverts) + 1, ..self.promises })
    }

    /// Sets the maximum length of leases.
    pub fn allow_lease(&mut self, lease_ms: u64) -> Result<(), DataDirError> {
        self.replace(Promises { lease_ms, ..self.promises })
    }

    /// Records that the WAL exists. Only a node that is marked as damaged may have changed to another one.
    pub fn adopt_wal(&mut self) -> Result<(), DataDirError> {
        let mut wal_serial = self.promises.wal_serial;
        if self.promises.damaged && wal_serial > 0 {
            wal_serial += 1;
            let path = self.path.with_file_name(WAL_SERIAL);
            small_file::write(&*self.files, &path, &wal_serial).map_err(FileError::of("write", &path))?;
        }
        self.replace(Promises { has_log: true, wal_serial, ..self.promises })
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
            wal_serial: 0,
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
        assert!(PromiseFile::open(Arc::new(RealFiles), dir.path(), true).is_err());
    }

    #[test]
    fn a_missing_file_is_an_error_if_there_is_data() {
        // INV-SEALED: the node may have sealed.
        let dir = tempfile::tempdir().expect("a directory");
        let open = |has_data| PromiseFile::open(Arc::new(RealFiles), dir.path(), has_data).map(|file| file.get());
        let Err(error) = open(true) else { panic!("the promises are unknown") };
        assert!(error.to_string().contains("understudy recover"), "{error}");
        assert_eq!(open(false).expect("a new directory"), Promises::default());
        assert_eq!(open(true).expect("the file exists now"), Promises::default());
    }
}
