//! A local directory that takes the WAL which a restore would store in the repository, because a copy must change nothing there.
//! Readers of segments and timeline histories see both places as one archive.

use std::path::Path;
use std::sync::Arc;
use understudy_types::FileError;

use super::store::Store;
use super::{Encryption, Repository, RepositoryError, StoredTimelines};

impl Repository {
    /// New segments and timeline histories go to `dir`, which must exist. They are not encrypted there.
    pub(crate) fn keeping_wal_in(self, dir: &Path) -> Result<Self, RepositoryError> {
        let dir = dir.canonicalize().map_err(FileError::of("find", dir))?;
        let fetched = Self::open(&format!("file://{}", dir.display()), self.system_id, Encryption::default())?;
        Ok(Self { fetched: Some(Arc::new(fetched)), ..self })
    }

    /// Where the segment or the timeline history at `path` is, or would be stored.
    pub(super) async fn store_of(&self, path: &str) -> Result<&Store, RepositoryError> {
        let Some(fetched) = &self.fetched else { return Ok(&self.store) };
        let is_local = fetched.store.exists(path).await? || !self.store.exists(path).await?;
        Ok(if is_local { &fetched.store } else { &self.store })
    }

    pub(super) async fn add_fetched_timelines(&self, own: StoredTimelines) -> Result<StoredTimelines, RepositoryError> {
        let Some(fetched) = &self.fetched else { return Ok(own) };
        let fetched = Box::pin(fetched.timelines()).await?;
        Ok(StoredTimelines {
            with_directory: union(own.with_directory, fetched.with_directory),
            with_history: union(own.with_history, fetched.with_history),
        })
    }
}

/// In ascending order.
pub(super) fn union<T: Ord>(mut all: Vec<T>, more: Vec<T>) -> Vec<T> {
    all.extend(more);
    all.sort();
    all.dedup();
    all
}
