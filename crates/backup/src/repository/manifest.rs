//! The manifests of base backups: `backups/20261217T071500Z.json`.
//!
//! The last entry of the JSON object is the SHA-256 of all text before that entry, so that a changed byte is found.

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::{DateTime, NaiveDateTime, Utc};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use understudy_rules::members::sources::SuspectBackups;
use understudy_rules::settings::Settings;
use understudy_rules::state::HistoryEntry;
use understudy_types::{ClusterVersion, Generation, NodeName, Position, SegmentSize, SystemId};

use super::checks::Fingerprint;
use super::error::RepositoryError;
use super::names::{Entry, recognize};
use super::{ListedObject, PutOutcome, Repository};
use crate::seed::digest::{Algorithm, Hasher};
use crate::seed::manifest::{Digest, FileEntry};

/// Separates the manifest from its digest.
const SEAL: &str = ",\n  \"sha256\": \"";
/// A larger file with a foreign name is not read. A manifest of this size would name 400,000 files.
const FOREIGN_BYTES_MAX: u64 = 64 << 20;

/// Describes a base backup: the files of a store, and where its WAL continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupManifest {
    pub format_version: u32,
    /// The time of the start, for example `20261217T071500Z`. Unique in the repository.
    pub id: String,
    pub label: String,
    #[serde(with = "system_id_text")]
    pub system_id: SystemId,
    pub segment_size: SegmentSize,
    /// The node that the files come from. The next backup prefers it, because nodes compact their stores differently.
    pub node: NodeName,
    /// Unix time in microseconds.
    pub started_us: i64,
    /// Unix time in microseconds.
    pub finished_us: i64,
    /// The files contain exactly the commits up to here, so that the backup is consistent without any WAL.
    pub at: Position,
    /// The commit time of the last record at or below `at`, as Unix time in microseconds.
    pub last_commit_us: i64,
    /// Of the cluster state, like `settings`.
    pub history: Vec<HistoryEntry>,
    pub settings: Settings,
    /// The revision of the users, if access control was on. The users themselves are not part of a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_revision: Option<u64>,
    /// Of the cluster state when the backup began; zero if an earlier release has made it.
    #[serde(default)]
    pub generation: Generation,
    /// The first version if a release before 0.8.0 has made the backup.
    #[serde(default)]
    pub cluster_version: ClusterVersion,
    /// Its member may have had wrong data. [`Repository::backups`] also sets this if a later verification has found so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "doubted")]
    pub is_suspect: bool,
    /// The files of the store.
    pub files: Vec<FileEntry>,
    /// The beginning of the WAL segment that contains `at`, up to `at`. `None` if `at` is the start of a segment.
    pub wal_prefix: Option<FileEntry>,
}

impl BackupManifest {
    /// The format of new backups. Format 1 has the same fields, and a store without metadata.
    pub const FORMAT_VERSION: u32 = 2;

    /// All files that the backup needs.
    pub fn contents(&self) -> impl Iterator<Item = &FileEntry> {
        self.files.iter().chain(&self.wal_prefix)
    }

    pub fn is_among(&self, suspects: &SuspectBackups) -> bool {
        suspects.cover(&self.node, self.at.lsn, self.generation)
    }

    /// `None` if the backup is not suspect.
    pub fn suspicion(&self) -> Option<String> {
        let Self { id, node, .. } = self;
        self.is_suspect
            .then(|| format!("backup {id} may have wrong data, because the data of its member {node} was suspect"))
    }

    /// Whether the cluster had `repository` as its `archive_url`.
    pub(crate) fn is_archived_in(&self, repository: &Repository) -> bool {
        self.settings.archive_url.trim_end_matches('/') == repository.url()
    }

    /// The name under which Understudy stores this manifest.
    pub fn file_name(&self) -> String {
        format!("{}.json", self.id)
    }

    pub(crate) fn encode(&self) -> String {
        seal(self)
    }

    pub(crate) fn decode(stored: &[u8]) -> Result<Self, String> {
        unseal(stored, Self::FORMAT_VERSION)
    }
}

/// A struct with the field `format_version` as JSON, with its digest.
pub(crate) fn seal(value: &impl Serialize) -> String {
    let text = serde_json::to_string_pretty(value).expect("plain data");
    let text = text.strip_suffix("\n}").expect("a JSON object ends with a brace");
    format!("{text}{SEAL}{}\"\n}}\n", digest_of(text))
}

/// The error says what is wrong with `stored`.
pub(crate) fn unseal<T: DeserializeOwned>(stored: &[u8], format_max: u32) -> Result<T, String> {
    if stored.is_empty() {
        return Err("it is empty".to_owned());
    }
    let text = std::str::from_utf8(stored).map_err(|error| error.to_string())?;
    let (content, digest) = text.rsplit_once(SEAL).ok_or("its SHA-256 is missing at the end")?;
    if digest.strip_suffix("\"\n}\n").and_then(|digest| digest.parse().ok()) != Some(digest_of(content)) {
        return Err("its SHA-256 does not match".to_owned());
    }
    let format: Format = serde_json::from_slice(stored).map_err(|error| error.to_string())?;
    if format.format_version > format_max {
        return Err(format!("format {} needs a newer version of understudy", format.format_version));
    }
    serde_json::from_slice(stored).map_err(|error| error.to_string())
}

/// The items in a directory of the repository. One that cannot be read does not hide the others.
#[derive(Debug)]
pub struct Listing<T> {
    pub readable: Vec<T>,
    /// Each error names its item.
    pub unreadable: Vec<RepositoryError>,
}

impl<T> Default for Listing<T> {
    fn default() -> Self {
        Self { readable: Vec::new(), unreadable: Vec::new() }
    }
}

impl<T> Listing<T> {
    /// An error about the key is none of this item, and is returned.
    pub(super) fn add(&mut self, read: Result<Option<T>, RepositoryError>) -> Result<(), RepositoryError> {
        match read {
            Ok(item) => self.readable.extend(item),
            Err(error @ RepositoryError::Key(_)) => return Err(error),
            Err(error) => self.unreadable.push(error),
        }
        Ok(())
    }
}

/// The manifests that were read, by their file names, with what the list showed of each.
pub(super) type KnownManifests = Arc<Mutex<BTreeMap<String, (Fingerprint, BackupManifest)>>>;

/// The part of a manifest that every version can read.
#[derive(Deserialize)]
struct Format {
    format_version: u32,
}

pub(super) fn digest_of(text: &str) -> Digest {
    let mut hasher = Hasher::new(Algorithm::Sha256);
    hasher.update(text.as_bytes());
    hasher.finish()
}

impl Repository {
    /// The result and its clones list the backups each time, but read a manifest again only if its size or its time has changed.
    /// This is for those who take data out. Whoever checks or deletes must read everything afresh.
    pub(crate) fn remembering_manifests(self) -> Self {
        Self { known_manifests: Some(KnownManifests::default()), ..self }
    }

    fn manifest_path(&self, id: &str) -> String {
        self.path(&format!("backups/{id}.json"))
    }

    pub async fn put_manifest(&self, manifest: &BackupManifest) -> Result<PutOutcome, RepositoryError> {
        let path = self.manifest_path(&manifest.id);
        self.put(&path, manifest.encode().into(), manifest.clone(), BackupManifest::decode).await
    }

    /// All backups, the oldest first. Returns an error only if they cannot be listed.
    pub async fn backups(&self) -> Result<Listing<BackupManifest>, RepositoryError> {
        let mut backups = self.manifests().await?;
        self.notes().await?.mark_suspects(&mut backups.readable);
        Ok(backups)
    }

    /// Like [`Repository::backups`], without the suspicions that arose later. A copy of a manifest under a foreign name is a
    /// backup too, but each id counts once.
    pub async fn manifests(&self) -> Result<Listing<BackupManifest>, RepositoryError> {
        let entries = self.store.list_directly(&self.path("backups")).await?;
        if let Some(known) = &self.known_manifests {
            let listed: BTreeMap<_, _> = entries.iter().map(|it| (&it.name, Fingerprint::of(it))).collect();
            known.lock().retain(|name, (read_as, _)| listed.get(name) == Some(read_as));
        }

        let mut found = Listing::default();
        for listed in &entries {
            // A key that cannot be read is no fault of this manifest.
            self.store.cipher().await?;
            let read = self.listed_manifest(listed).await;
            found.add(read.map(|manifest| Some((&listed.name, manifest?))))?;
        }

        // The original of each id comes first, and stays.
        let Listing { mut readable, unreadable } = found;
        readable.sort_by_cached_key(|(name, manifest)| (manifest.id.clone(), **name != manifest.file_name()));
        readable.dedup_by(|(_, one), (_, other)| one.id == other.id);
        Ok(Listing { readable: readable.into_iter().map(|(_, manifest)| manifest).collect(), unreadable })
    }

    async fn listed_manifest(&self, listed: &ListedObject) -> Result<Option<BackupManifest>, RepositoryError> {
        let Some(known) = &self.known_manifests else { return self.read_listed("backups", listed).await };
        if let Some((_, manifest)) = known.lock().get(&listed.name) {
            return Ok(Some(manifest.clone()));
        }

        let read = self.read_listed("backups", listed).await?;
        if let Some(manifest) = &read {
            known.lock().insert(listed.name.clone(), (Fingerprint::of(listed), manifest.clone()));
        }
        Ok(read)
    }

    /// The manifest in an entry of `folder`. `None` if the entry is gone, or is foreign and holds no manifest of this cluster.
    pub(super) async fn read_listed(
        &self,
        folder: &str,
        listed: &ListedObject,
    ) -> Result<Option<BackupManifest>, RepositoryError> {
        let name = format!("{folder}/{}", listed.name);
        let path = self.path(&name);
        if recognize(&name) == Entry::Object {
            self.check_listed(folder, listed)?;
            return self.read_manifest(&path).await;
        }
        if listed.fault.is_some() || !(1..=FOREIGN_BYTES_MAX).contains(&listed.size) {
            return Ok(None);
        }

        // A request that fails once must not cost a copy its files. But a hidden file of another account may never be readable.
        let may_be_copy = listed.name.contains(".json") && !listed.name.starts_with('.');
        let stored = match self.store.read(&path).await {
            Ok(Some(stored)) => stored,
            Err(error) if error.is_unread() && may_be_copy => return Err(error),
            Ok(None) | Err(_) => return Ok(None),
        };
        let is_newer = |format: Format| format.format_version > BackupManifest::FORMAT_VERSION;
        match BackupManifest::decode(&stored) {
            Ok(manifest) => Ok((manifest.system_id == self.system_id).then_some(manifest)),
            Err(reason) if serde_json::from_slice(&stored).is_ok_and(is_newer) => {
                Err(RepositoryError::Damaged { object: self.store.url_of(&path), reason })
            }
            Err(_) => Ok(None),
        }
    }

    /// `None` if an expiry has removed the object since it was listed.
    pub(super) async fn read_manifest(&self, path: &str) -> Result<Option<BackupManifest>, RepositoryError> {
        let damaged = |reason| RepositoryError::Damaged { object: self.store.url_of(path), reason };
        self.store.read(path).await?.map(|stored| BackupManifest::decode(&stored).map_err(damaged)).transpose()
    }

    /// When the newest backup started, as its id says; `None` without a backup. A start after `now` does not count: it comes
    /// from a clock that was wrong.
    pub async fn newest_backup(&self, now: DateTime<Utc>) -> Result<Option<DateTime<Utc>>, RepositoryError> {
        let listed = self.list("backups", None).await?;
        let started = |name: &str| NaiveDateTime::parse_from_str(name, "%Y%m%dT%H%M%SZ.json").ok();
        let starts = listed.iter().filter_map(|object| Some(started(&object.name)?.and_utc()));
        Ok(starts.filter(|start| *start <= now).max())
    }

    /// False for a backup of which only a copy under a foreign name is left.
    pub(crate) async fn has_manifest(&self, id: &str) -> Result<bool, RepositoryError> {
        Ok(recognize(&format!("backups/{id}.json")) == Entry::Object
            && self.store.exists(&self.manifest_path(id)).await?)
    }

    /// Has no effect if there is no such backup.
    pub async fn remove_manifest(&self, id: &str) -> Result<(), RepositoryError> {
        self.store.remove(&self.manifest_path(id)).await
    }
}

/// Writes the id as it is printed everywhere else; many JSON tools cannot read a number of 64 bits.
mod system_id_text {
    use serde::{Deserialize, Deserializer, Serializer, de};
    use understudy_types::SystemId;

    pub fn serialize<S: Serializer>(id: &SystemId, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(id)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SystemId, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}
