//! The repository: one directory or bucket with everything that is needed to rebuild a cluster.
//!
//! ```text
//! URL/repository-key.1.age                      only if the repository is encrypted, see [`Encryption`]
//! URL/<system id>/
//!   wal/00000002/000000020000000000000003.zst   a segment file, as on disk
//!   wal/00000002.history                        every promotion up to the one that opened this timeline, as JSON
//!   objects/ab/ab12...zst                       files of base backups, named by the SHA-256 of their content
//!   backups/20261217T071500Z.json               the manifest of a base backup
//!   access/00000000000000000042.json            the newest users, roles and host rules
//!   received/                                   the newest part of a copy of the WAL, see [`crate::wal_copy`]
//!   conflict.json                               a server with another history was here, see [`crate::own_history`]
//!   checks/                                     what is known to be damaged or suspect, see [`checks`]
//!   fate/, alive/                               whether the cluster runs, has ended or was replaced, see [`lifecycle`]
//!   holds/, expiring/                           coordinate backups and expiries, see [`holds`]
//! ```
//!
//! Only a damaged object is ever replaced. If an object exists already, its content is compared with the new one: the same content is
//! success, so that servers may write at the same time and a request may be repeated. Different content is an error.
//! The compressed bytes are not compared, because they depend on the version of zstd.
//!
//! The module `names` tells these names from those that other software leaves. What is stored is durable when a call returns.

mod access;
pub mod checks;
mod compression;
mod error;
#[cfg(test)]
pub(crate) mod fakes;
mod fetched;
mod founding;
mod history;
pub mod holds;
pub mod lifecycle;
pub mod line;
pub mod lineage;
pub mod liveness;
mod manifest;
mod names;
mod objects;
pub mod poll;
mod store;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use understudy_rules::state::ClusterState;
use understudy_types::{FileError, NodeName, SegmentSize, SystemId, TimelineId, run_blocking};
use understudy_wal::files::{Files, RealFiles};

pub(crate) use self::access::parse_access;
pub use self::access::{access_text, placeholder, without_key};
pub use self::error::RepositoryError;
pub use self::history::{Conflict, history_text};
pub(crate) use self::history::{history_file_name, latest_of};
use self::manifest::KnownManifests;
pub use self::manifest::{BackupManifest, Listing};
pub(crate) use self::manifest::{seal, unseal};
pub(crate) use self::objects::StoredObjects;
pub use self::objects::{ReusableObjects, StoredObject};
use self::store::Store;
pub use self::store::{Encryption, KeyError, PublicKey, decrypt_file, wait_for_uploads};
pub(crate) use self::store::{ListedObject, find_entry};

/// A network file system may hang.
const MEASURING_MAX: Duration = Duration::from_secs(30);

/// The part of a repository that belongs to one cluster. Clones share its connections.
#[derive(Debug, Clone)]
pub struct Repository {
    store: Store,
    system_id: SystemId,
    /// See [`Repository::with_unfinished_dir`].
    unfinished_dir: Option<PathBuf>,
    /// See [`Repository::remembering_manifests`].
    known_manifests: Option<KnownManifests>,
    /// See [`Repository::keeping_wal_in`].
    fetched: Option<Arc<Repository>>,
}

/// The timelines of an archive, in ascending order.
#[derive(Debug, Default)]
pub struct StoredTimelines {
    /// The directory for their segments may be empty.
    pub with_directory: Vec<TimelineId>,
    pub with_history: Vec<TimelineId>,
}

/// The outcome of storing an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutOutcome {
    Created,
    /// The object existed already, with the same content.
    Identical,
}

impl Repository {
    /// Checks the URL. The repository does not have to be reachable. Credentials for a bucket come from the usual variables in
    /// the environment, such as `AWS_ACCESS_KEY_ID`.
    pub fn open(url: &str, system_id: SystemId, encryption: Encryption) -> Result<Self, RepositoryError> {
        Ok(Self {
            store: Store::shared(url)?.with_encryption(encryption, system_id),
            system_id,
            unfinished_dir: None,
            known_manifests: None,
            fetched: None,
        })
    }

    /// The repository of `archive_url`.
    pub fn of_state(state: &ClusterState, key_file: Option<&Path>) -> Result<Self, RepositoryError> {
        Self::open(&state.settings.archive_url, state.system_id, Encryption::of_cluster(state, key_file))
    }

    /// Keeps the newest part of a copy of the WAL in `dir` instead. It cannot be encrypted, because age cannot append.
    pub fn with_unfinished_dir(self, dir: Option<&Path>) -> Self {
        Self { unfinished_dir: dir.map(Path::to_owned), ..self }
    }

    pub(crate) fn has_unfinished_dir(&self) -> bool {
        self.unfinished_dir.is_some()
    }

    /// The part of the same repository that belongs to another cluster.
    pub fn of_other(&self, system_id: SystemId) -> Self {
        Self { system_id, known_manifests: None, fetched: None, ..self.clone() }
    }

    /// The repository at the URL of this one with `/dir` appended, which does not have to exist yet. Both have the same
    /// [`Repository::received_dir`].
    pub fn below(self, dir: &str) -> Self {
        let unfinished_dir = self.unfinished_root();
        Self { store: self.store.below(dir), unfinished_dir, known_manifests: None, fetched: None, ..self }
    }

    /// Like [`Repository::open`]. Without `system_id`, the repository must contain only one cluster.
    pub async fn of_cluster(
        url: &str,
        system_id: Option<SystemId>,
        encryption: Encryption,
    ) -> Result<Self, RepositoryError> {
        let repository = Self::open(url, system_id.unwrap_or_default(), encryption)?;
        if system_id.is_some() {
            return Ok(repository);
        }
        let clusters = Self::clusters(url).await?;
        match clusters[..] {
            [] => Err(RepositoryError::NoCluster { url: url.to_owned() }),
            [only] => Ok(repository.of_other(only)),
            _ => Err(RepositoryError::SeveralClusters { url: url.to_owned(), found: repository.summaries().await? }),
        }
    }

    /// The clusters that have something in the repository.
    pub async fn clusters(url: &str) -> Result<Vec<SystemId>, RepositoryError> {
        let (dirs, _) = Store::shared(url)?.names_in("").await?;
        Ok(dirs.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// The directories in which a node may have its own archive.
    pub(crate) async fn node_directories(&self) -> Result<Vec<NodeName>, RepositoryError> {
        let (dirs, _) = self.store.names_in("").await?;
        Ok(dirs.iter().filter_map(|name| name.parse().ok()).collect())
    }

    #[cfg(test)]
    pub(crate) fn in_store(store: Arc<dyn object_store::ObjectStore>, system_id: SystemId) -> Self {
        Self { store: Store::with(store), system_id, unfinished_dir: None, known_manifests: None, fetched: None }
    }

    /// Without a slash at its end.
    pub fn url(&self) -> &str {
        self.store.url()
    }

    pub(crate) fn is_bucket(&self) -> bool {
        self.store.is_bucket()
    }

    /// Rises with every request that succeeds, also those of clones.
    pub fn answers(&self) -> u64 {
        self.store.answers()
    }

    pub fn system_id(&self) -> SystemId {
        self.system_id
    }

    /// Where the newest part of a copy of the WAL is; see [`crate::wal_copy`]. `None` if the repository cannot hold it, and no
    /// other directory was given.
    pub fn received_dir(&self) -> Option<PathBuf> {
        Some(self.unfinished_root()?.join(self.path("received")))
    }

    fn unfinished_root(&self) -> Option<PathBuf> {
        self.unfinished_dir.clone().or_else(|| self.store.directory().filter(|_| !self.is_encrypted()))
    }

    /// A mistyped directory must not look like a copy without further commits.
    pub(crate) fn check_unfinished_dir(&self) -> Result<(), RepositoryError> {
        let Some(dir) = &self.unfinished_dir else { return Ok(()) };
        let missing = FileError::of("find the WAL segments of a node, or the unfinished WAL of this cluster, in", dir);
        Ok(dir.join(self.system_id.to_string()).read_dir().map(drop).map_err(missing)?)
    }

    /// The free space in a directory. `None` for a bucket, and if the file system does not tell.
    pub async fn free_bytes(&self) -> Option<u64> {
        let dir = self.store.directory()?;
        let measuring = tokio::task::spawn_blocking(move || RealFiles.space(&dir));
        let space = tokio::time::timeout(MEASURING_MAX, measuring).await.ok()?.ok()?.ok()?;
        // Some FUSE file systems report only zeros.
        (space.total > 0).then_some(space.free)
    }

    /// The directory of this cluster, if other accounts can read its data there.
    pub async fn exposed_directory(&self) -> Option<PathBuf> {
        self.store.exposed(&self.system_id.to_string()).await
    }

    /// As configured.
    pub fn is_encrypted(&self) -> bool {
        self.store.is_encrypted()
    }

    /// Returns an error if the repository is not encrypted as configured, or if the key file does not open it. Writes nothing.
    pub async fn check_key(&self) -> Result<(), RepositoryError> {
        self.store.check_key().await
    }

    /// Returns an error if this process may not write to the repository.
    pub async fn check_writable(&self) -> Result<(), RepositoryError> {
        let Some(root) = self.store.directory() else { return self.store.probe().await };
        let own = root.join(self.system_id.to_string());
        run_blocking(move || {
            let folders = ["wal", "backups", "objects"].map(|folder| own.join(folder));
            let top = if own.exists() { own } else { root };
            let user = rustix::process::geteuid().as_raw();
            for dir in std::iter::once(top).chain(folders.into_iter().filter(|folder| folder.exists())) {
                rustix::fs::access(&dir, rustix::fs::Access::WRITE_OK).map_err(|error| RepositoryError::Store {
                    action: "write to",
                    object: dir.display().to_string(),
                    reason: format!("{error}; let the server's user write there, on every node (here user id {user})")
                        .into(),
                })?;
            }
            Ok(())
        })
        .await
    }

    /// Returns an error that names a damaged or missing copy of the repository's key.
    pub async fn check_key_copies(&self) -> Result<(), RepositoryError> {
        if self.is_encrypted() { self.store.check_key_copies().await } else { Ok(()) }
    }

    /// Stores a damaged or missing copy of the repository's key again.
    pub async fn mend_key(&self) -> Result<(), RepositoryError> {
        if self.is_encrypted() { self.store.mend_key().await } else { Ok(()) }
    }

    /// For a new repository that becomes a tar archive.
    pub async fn create_portable_key(&self) -> Result<(), RepositoryError> {
        if self.is_encrypted() { self.store.create_portable_key().await } else { Ok(()) }
    }

    /// From now on, exactly the keys in the key file and `others` open the repository. No backup is rewritten.
    pub async fn rewrap_key(&self, others: &[PublicKey]) -> Result<(), RepositoryError> {
        self.store.rewrap_key(others).await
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
    ) -> Result<PutOutcome, RepositoryError> {
        let store = self.store_of(path).await?;
        let is_read_only = self.fetched.is_some() && self.store.exists(path).await?;
        if !is_read_only && store.create(path, bytes).await? {
            return Ok(PutOutcome::Created);
        }
        let object = store.url_of(path);
        // It may have been removed in the meantime.
        let missing = || RepositoryError::Missing { object: object.clone() };
        let stored = store.read(path).await?.ok_or_else(missing)?;
        run_blocking(move || match content(&stored) {
            Ok(found) if found == expected => Ok(PutOutcome::Identical),
            Ok(_) => Err(RepositoryError::Different { object }),
            Err(reason) => Err(RepositoryError::Damaged { object, reason }),
        })
        .await
    }

    /// Stores a whole segment file. `name` is its file name.
    pub async fn put_segment(
        &self,
        timeline: TimelineId,
        name: &str,
        content: Bytes,
    ) -> Result<PutOutcome, RepositoryError> {
        let uncompressed = content.clone();
        let compressed = run_blocking(move || compression::compress(&uncompressed)).await;
        let bytes_max = content.len() as u64;
        let decode = move |stored: &[u8]| compression::decompress(stored, bytes_max);
        self.put(&self.segment_path(timeline, name), compressed, content, decode).await
    }

    /// Stores a segment again that is missing or known to be damaged.
    pub async fn mend_segment(&self, timeline: TimelineId, name: &str, content: Bytes) -> Result<(), RepositoryError> {
        let compressed = run_blocking(move || compression::compress(&content)).await;
        self.store.replace(&self.segment_path(timeline, name), compressed).await?;
        self.forget_damage(name).await
    }

    /// Returns `None` if the repository does not have the segment.
    pub async fn get_segment(&self, timeline: TimelineId, name: &str) -> Result<Option<Bytes>, RepositoryError> {
        let path = self.segment_path(timeline, name);
        let store = self.store_of(&path).await?;
        let Some(stored) = store.read(&path).await? else { return Ok(None) };
        let object = store.url_of(&path);
        let decode = move || compression::decompress(&stored, SegmentSize::MAX.get());
        let content = run_blocking(decode).await.map_err(|reason| RepositoryError::Damaged { object, reason })?;
        Ok(Some(content))
    }

    pub async fn has_segment(&self, timeline: TimelineId, name: &str) -> Result<bool, RepositoryError> {
        let path = self.segment_path(timeline, name);
        self.store_of(&path).await?.exists(&path).await
    }

    /// The file names of the stored segments of a timeline in ascending order, from the name `from` on.
    pub async fn segments(&self, timeline: TimelineId, from: Option<&str>) -> Result<Vec<String>, RepositoryError> {
        let names = |listed: Vec<ListedObject>| listed.into_iter().map(|segment| segment.name).collect();
        let own = names(self.stored_segments(timeline, from).await?);
        let Some(fetched) = &self.fetched else { return Ok(own) };
        Ok(fetched::union(own, names(fetched.stored_segments(timeline, from).await?)))
    }

    pub(crate) async fn stored_segments(
        &self,
        timeline: TimelineId,
        from: Option<&str>,
    ) -> Result<Vec<ListedObject>, RepositoryError> {
        // A stored name is `from` with an extension, so it comes after `from` itself.
        let listed = self.list(&format!("wal/{:08X}", timeline.get()), from).await?;
        let stored =
            |listed: ListedObject| Some(ListedObject { name: listed.name.strip_suffix(".zst")?.to_owned(), ..listed });
        Ok(listed.into_iter().filter_map(stored).collect())
    }

    /// Has no effect if the repository does not have the segment.
    pub async fn remove_segment(&self, timeline: TimelineId, name: &str) -> Result<(), RepositoryError> {
        self.store.remove(&self.segment_path(timeline, name)).await
    }

    pub async fn timelines(&self) -> Result<StoredTimelines, RepositoryError> {
        let (dirs, objects) = self.names_in("wal").await?;
        let timeline = |name: &str| u32::from_str_radix(name, 16).ok().map(TimelineId::new);
        let own = StoredTimelines {
            with_directory: dirs.iter().filter_map(|name| timeline(name)).collect(),
            with_history: objects.iter().filter_map(|name| timeline(name.strip_suffix(".history")?)).collect(),
        };
        self.add_fetched_timelines(own).await
    }

    /// Whether `error` may concern only one file, so that the others are worth trying. A bucket usually fails as a whole.
    pub(crate) fn is_fault_of_entry(&self, error: &RepositoryError) -> bool {
        if self.is_bucket() { matches!(error, RepositoryError::Offline { .. }) } else { error.is_unread() }
    }
}

#[cfg(test)]
mod tests;
