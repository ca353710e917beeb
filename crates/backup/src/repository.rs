//! The repository: one directory or S3 bucket with everything that is needed to rebuild a cluster.
//!
//! ```text
//! URL/<system id>/
//!   wal/00000002/000000020000000000000003.zst   a segment file, as on disk
//!   wal/00000002.history                        every promotion up to the one that opened this timeline, as JSON
//!   objects/ab/ab12...zst                       files of base backups, named by the SHA-256 of their content
//!   backups/20261217T071500Z.json               the manifest of a base backup
//!   access/00000000000000000042.json            the newest users, roles and host rules
//!   received/                                   the newest part of a copy of the WAL, see [`crate::wal_copy`]
//!   conflict.json                               a server with another history was here, see [`crate::own_history`]
//!   holds/, expiring/                           coordinate backups and expiries, see [`holds`]
//! ```
//!
//! Nothing is ever replaced. If an object exists already, its content is compared with the new one: the same content is
//! success, so that servers may write at the same time and a request may be repeated. Different content is an error.
//! The compressed bytes are not compared, because they depend on the version of zstd.
//!
//! What is stored is durable when a call returns.

mod access;
mod compression;
mod error;
#[cfg(test)]
pub(crate) mod fakes;
mod history;
pub mod holds;
pub mod lineage;
mod manifest;
mod objects;
mod store;
pub mod successor;

use std::path::PathBuf;
#[cfg(test)]
use std::sync::Arc;

use bytes::Bytes;
use understudy_types::{SegmentSize, SystemId, TimelineId, run_blocking};

pub use self::access::without_key;
pub use self::error::RepositoryError;
pub use self::history::{Conflict, history_text};
pub(crate) use self::history::{history_file_name, latest_of};
pub use self::manifest::{BackupManifest, Listing};
pub(crate) use self::manifest::{seal, unseal};
pub use self::objects::StoredObject;
use self::store::Store;
pub use self::store::wait_for_uploads;

/// The part of a repository that belongs to one cluster. Clones share its connections.
#[derive(Debug, Clone)]
pub struct Repository {
    store: Store,
    system_id: SystemId,
}

/// The outcome of storing an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Put {
    Created,
    /// The object existed already, with the same content.
    Identical,
}

impl Repository {
    /// Checks the URL. The repository does not have to be reachable. Credentials for S3 come from the usual variables in
    /// the environment, such as `AWS_ACCESS_KEY_ID`.
    pub fn open(url: &str, system_id: SystemId) -> Result<Self, RepositoryError> {
        Ok(Self { store: open_store(url)?, system_id })
    }

    /// The repository at the URL of this one with `/dir` appended, which does not have to exist yet.
    pub fn below(self, dir: &str) -> Self {
        Self { store: self.store.below(dir), ..self }
    }

    /// Like [`Repository::open`]. Without `system_id`, the repository must contain only one cluster.
    pub async fn of_cluster(url: &str, system_id: Option<SystemId>) -> Result<Self, RepositoryError> {
        if let Some(system_id) = system_id {
            return Self::open(url, system_id);
        }
        let clusters = Self::clusters(url).await?;
        match clusters[..] {
            [] => Err(RepositoryError::NoCluster { url: url.to_owned() }),
            [only] => Self::open(url, only),
            _ => Err(RepositoryError::SeveralClusters { url: url.to_owned(), found: Self::summaries(url).await? }),
        }
    }

    /// The clusters that have something in the repository.
    pub async fn clusters(url: &str) -> Result<Vec<SystemId>, RepositoryError> {
        let (dirs, _) = open_store(url)?.names_in("").await?;
        Ok(dirs.iter().filter_map(|name| name.parse().ok()).collect())
    }

    #[cfg(test)]
    pub(crate) fn in_store(store: Arc<dyn object_store::ObjectStore>, system_id: SystemId) -> Self {
        Self { store: Store::with(store), system_id }
    }

    /// Without a slash at its end.
    pub fn url(&self) -> &str {
        self.store.url()
    }

    /// Rises with every request that succeeds, also those of clones.
    pub fn answers(&self) -> u64 {
        self.store.answers()
    }

    pub fn system_id(&self) -> SystemId {
        self.system_id
    }

    /// Where the newest part of a copy of the WAL is; see [`crate::wal_copy`]. `None` for a bucket.
    pub fn received_dir(&self) -> Option<PathBuf> {
        Some(self.store.directory()?.join(self.path("received")))
    }

    fn path(&self, path: &str) -> String {
        format!("{}/{path}", self.system_id)
    }

    fn segment_path(&self, timeline: TimelineId, name: &str) -> String {
        self.path(&format!("wal/{:08X}/{name}.zst", timeline.get()))
    }

    /// Creates an object. `content` decodes a stored object; the result must be equal to `expected`.
    async fn put<T: PartialEq + Send + 'static>(
        &self,
        path: &str,
        bytes: Bytes,
        expected: T,
        content: impl FnOnce(&[u8]) -> Result<T, String> + Send + 'static,
    ) -> Result<Put, RepositoryError> {
        if self.store.create(path, bytes).await? {
            return Ok(Put::Created);
        }
        let object = self.store.url_of(path);
        // It may have been removed in the meantime.
        let missing = || RepositoryError::Missing { object: object.clone() };
        let stored = self.store.read(path).await?.ok_or_else(missing)?;
        run_blocking(move || match content(&stored) {
            Ok(found) if found == expected => Ok(Put::Identical),
            Ok(_) => Err(RepositoryError::Different { object }),
            Err(reason) => Err(RepositoryError::Damaged { object, reason }),
        })
        .await
    }

    /// Stores a whole segment file. `name` is its file name.
    pub async fn put_segment(&self, timeline: TimelineId, name: &str, content: Bytes) -> Result<Put, RepositoryError> {
        let uncompressed = content.clone();
        let compressed = run_blocking(move || compression::compress(&uncompressed)).await;
        let bytes_max = content.len() as u64;
        let decode = move |stored: &[u8]| compression::decompress(stored, bytes_max);
        self.put(&self.segment_path(timeline, name), compressed, content, decode).await
    }

    /// Returns `None` if the repository does not have the segment.
    pub async fn get_segment(&self, timeline: TimelineId, name: &str) -> Result<Option<Bytes>, RepositoryError> {
        let path = self.segment_path(timeline, name);
        let Some(stored) = self.store.read(&path).await? else { return Ok(None) };
        let object = self.store.url_of(&path);
        let decode = move || compression::decompress(&stored, SegmentSize::MAX.get());
        let content = run_blocking(decode).await.map_err(|reason| RepositoryError::Damaged { object, reason })?;
        Ok(Some(content))
    }

    pub async fn has_segment(&self, timeline: TimelineId, name: &str) -> Result<bool, RepositoryError> {
        self.store.exists(&self.segment_path(timeline, name)).await
    }

    /// The file names of the stored segments of a timeline in ascending order, from the name `from` on.
    pub async fn segments(&self, timeline: TimelineId, from: Option<&str>) -> Result<Vec<String>, RepositoryError> {
        // A stored name is `from` with an extension, so it comes after `from` itself.
        let listed = self.store.list(&self.path(&format!("wal/{:08X}", timeline.get())), from).await?;
        Ok(listed.iter().filter_map(|object| object.name.strip_suffix(".zst")).map(str::to_owned).collect())
    }

    /// Has no effect if the repository does not have the segment.
    pub async fn remove_segment(&self, timeline: TimelineId, name: &str) -> Result<(), RepositoryError> {
        self.store.remove(&self.segment_path(timeline, name)).await
    }

    /// The timelines that have a directory for segments, in ascending order. Needs no timeline history.
    pub async fn timelines(&self) -> Result<Vec<TimelineId>, RepositoryError> {
        let (dirs, _) = self.store.names_in(&self.path("wal")).await?;
        Ok(dirs.iter().filter_map(|name| u32::from_str_radix(name, 16).ok()).map(TimelineId::new).collect())
    }
}

fn open_store(url: &str) -> Result<Store, RepositoryError> {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    Store::open(url, std::env::vars_os().map(|(name, value)| (text(name), text(value))))
}

#[cfg(test)]
mod tests;
