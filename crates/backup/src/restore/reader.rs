//! Reads the keys of a directory without a server, and so without ports, certificates or a login.

use std::fs::File;
use std::path::Path;

use bytes::Bytes;
use understudy_engine::{Engine, Item};
use understudy_store::{KeyRange, PageLimit, Scan};
use understudy_types::{Position, SystemId, WatchExt};

use super::{RestoreError, open_engine};
use crate::follow::recovery::Recovery;
use crate::lock::lock;
use crate::new_cluster;

const PAGE: PageLimit = PageLimit { entries_max: 1_000, bytes_max: 1 << 20 };

/// A range of keys in data that a restore has finished or paused. All methods block on IO.
pub struct RestoredKeys {
    /// The cluster that the data comes from.
    pub system_id: SystemId,
    pub position: Position,
    engine: Engine,
    /// `None` after the last page.
    rest: Option<Scan>,
    _lock: File,
}

impl RestoredKeys {
    /// An empty `end` means no upper bound.
    pub fn open(data_dir: &Path, start: Bytes, end: Bytes) -> Result<Self, RestoreError> {
        let (data, owner) = match (new_cluster::find(data_dir)?, Recovery::find(data_dir)) {
            (Some(new), _) => (new.clone(), new.system_id),
            (None, Some(paused)) if paused.is_paused() => (paused.data().clone(), paused.data().old_system_id),
            (None, _) => return Err(RestoreError::NotRestored { path: data_dir.to_owned() }),
        };

        let held = lock(data_dir)?;
        let engine = open_engine(data_dir, owner, data.segment_size)?;
        let position = engine.visible().get();
        Ok(Self { system_id: data.old_system_id, position, engine, rest: scan(start, end), _lock: held })
    }

    /// `None` after the last page. Earlier ones may be empty.
    pub fn next_page(&mut self) -> Result<Option<Vec<Item>>, RestoreError> {
        let Some(scan) = &mut self.rest else { return Ok(None) };
        let page = self.engine.scan(scan, self.position.lsn).map_err(RestoreError::Read)?;
        match page.next {
            Some(next) => scan.continue_at(next),
            None => self.rest = None,
        }
        Ok(Some(page.entries.into_iter().collect()))
    }

    pub fn close(self) -> Result<(), RestoreError> {
        self.engine.stop()?;
        Ok(())
    }
}

fn scan(start: Bytes, end: Bytes) -> Option<Scan> {
    let range = KeyRange { start, end: (!end.is_empty()).then_some(end) };
    (!range.is_empty()).then(|| Scan::new(range, PAGE))
}
