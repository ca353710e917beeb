//! The state of keys before a commit.
//!
//! Within `history_retention`, the store of the node has it. Beyond, a temporary store gets the newest backup before the
//! selection, and then the writes of the WAL without its GC horizons. Without a backup, that store begins empty, and knows only
//! the keys that the remaining WAL writes.

use std::sync::Arc;

use bytes::Bytes;
use understudy_api::convert::escape;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_backup::checkpoint::ScratchDir;
use understudy_backup::repository::{BackupManifest, Repository};
use understudy_backup::seed::manifest::is_plain;
use understudy_engine::{Engine, ReadError};
use understudy_store::{RocksConfig, RocksStore, Store};
use understudy_types::text::bytes_text;
use understudy_types::{Lsn, WatchExt, run_blocking};
use understudy_wal::{CommitRecord, DecodedRecord, KeyMeta, Record};

use super::log::{Cursor, Log, before};
use super::{UNDO, failed, refused, times};

/// For the cache of a temporary store, and again for its memtables.
const STORE_MEMORY_BYTES: usize = 16 << 20;
/// An earlier backup replaces one that is damaged.
const BACKUPS_TRIED_MAX: usize = 2;
const SHOWN_BYTES_MAX: usize = 64 << 10;
const KEY_CHARS_MAX: usize = 60;

pub(super) enum OldValues {
    History(Engine),
    Rebuilt(RebuiltStore),
}

pub(super) struct RebuiltStore {
    /// `None` only while it is dropped. The store closes before its directory goes.
    files: Option<(Box<RocksStore>, ScratchDir)>,
    source: String,
    /// Why the store lacks the keys from before its WAL; `None` if it has all.
    incomplete: Option<String>,
    /// Why its backup may have wrong values.
    suspicion: Option<String>,
}

/// The selected commits lie from `first` to `last`, and their keys begin with `prefix`.
pub(super) struct CommitRange {
    pub first: Lsn,
    pub last: Lsn,
    pub prefix: Bytes,
}

impl OldValues {
    pub async fn open(log: &mut Log, wanted: &CommitRange) -> Result<Arc<Self>, RpcError> {
        if log.engine.store().horizon().versions_below < wanted.first {
            return Ok(Arc::new(Self::History(log.engine.clone())));
        }
        if !log.is_admin {
            let message =
                "the old values are older than history_retention; an admin may get them from the WAL or a backup";
            return Err(RpcError::new(Reason::PositionTooOld, message));
        }

        let rebuilt = match RebuiltStore::from_repository(log, wanted).await {
            Ok(rebuilt) => rebuilt,
            Err(why) => RebuiltStore::from_wal(log, wanted, why.message).await?,
        };
        Ok(Arc::new(Self::Rebuilt(rebuilt)))
    }

    pub fn source(&self) -> &str {
        match self {
            Self::History(_) => "history",
            Self::Rebuilt(rebuilt) => &rebuilt.source,
        }
    }

    pub fn suspicion(&self) -> Option<&str> {
        match self {
            Self::History(_) => None,
            Self::Rebuilt(rebuilt) => rebuilt.suspicion.as_deref(),
        }
    }

    pub fn may_lack_keys(&self) -> bool {
        matches!(self, Self::Rebuilt(rebuilt) if rebuilt.incomplete.is_some())
    }

    /// `None` if the key did not exist before the commit at `lsn`, which has written it. Fails with
    /// [`Reason::PositionTooOld`] if that is not known. Blocks on IO.
    pub fn before(&self, key: &[u8], lsn: Lsn) -> Result<Option<(Bytes, KeyMeta)>, RpcError> {
        match self {
            Self::History(engine) => {
                Ok(engine.get_stored(key, before(lsn)).map_err(read_error)?.map(|old| (old.value, old.meta)))
            }
            Self::Rebuilt(rebuilt) => rebuilt.before(key, lsn),
        }
    }

    /// Like [`Self::before`], for people. `None` if the state is not known.
    pub fn shown_before(&self, key: &[u8], lsn: Lsn) -> Result<Option<v1::ShownValue>, RpcError> {
        match self.before(key, lsn) {
            Ok(old) => Ok(Some(shown(old.as_ref().map(|(value, _)| value)))),
            Err(error) if matches!(error.reason, Reason::PositionTooOld | Reason::NotReady) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// `None` stands for an absent key. The result shares no memory with the value.
pub(super) fn shown(value: Option<&Bytes>) -> v1::ShownValue {
    value.map_or_else(Default::default, |value| v1::ShownValue {
        exists: true,
        value: Bytes::copy_from_slice(&value[..value.len().min(SHOWN_BYTES_MAX)]),
        size: value.len() as u64,
    })
}

/// At least the size that a key and its values have in a message.
pub(super) fn shown_bytes(key: &[u8], values: [&Option<v1::ShownValue>; 2]) -> usize {
    const OVERHEAD_BYTES: usize = 256;
    OVERHEAD_BYTES + key.len() + values.into_iter().flatten().map(|shown| shown.value.len()).sum::<usize>()
}

/// A horizon that was already on its way when the history was held makes the client call again.
pub(super) fn read_error(error: ReadError) -> RpcError {
    if let ReadError::BelowHorizon { .. } = error {
        RpcError::not_ready(UNDO, "its history has just ended")
    } else {
        failed(error)
    }
}

impl RebuiltStore {
    async fn from_repository(log: &mut Log, wanted: &CommitRange) -> Result<Self, RpcError> {
        let repository = log.repository().await?.ok_or_else(|| refused("there is no repository (archive_url)"))?;
        let history = log.engine.wal().history();
        let mut backups = repository.backups().await.map_err(failed)?.readable;
        backups.retain(|backup| backup.at.lsn < wanted.first && history.position(backup.at) == backup.at.lsn);
        let state = log.node.view.with(|view| Arc::clone(&view.cluster));
        backups.iter_mut().for_each(|backup| backup.is_suspect |= backup.is_among(&state.suspect_backups));
        backups.sort_by_key(|backup| backup.at.lsn);

        // An undo would write the wrong value of one member to all of them. Of its backups, the oldest is the least likely to have it.
        let (suspects, mut trusted): (Vec<_>, Vec<_>) = backups.iter().partition(|backup| backup.is_suspect);
        let usable = repository.usable_objects().await.map_err(failed)?;
        trusted.sort_by_key(|backup| backup.files.iter().all(|file| usable.contains(&file.digest)));
        let tried =
            trusted.into_iter().rev().take(BACKUPS_TRIED_MAX).chain(suspects.into_iter().take(BACKUPS_TRIED_MAX));

        let mut why = None;
        for backup in tried.collect::<Vec<_>>() {
            if backup.is_suspect
                && let Ok(rebuilt) = Self::from_wal(log, wanted, String::new()).await
                && rebuilt.incomplete.is_none()
            {
                return Ok(rebuilt);
            }
            match Self::from_backup(log, wanted, &repository, backup).await {
                Ok(rebuilt) => return Ok(rebuilt),
                Err(error) => why = why.or(Some(format!("backup {} cannot be used: {}", backup.id, error.message))),
            }
        }
        Err(refused(why.unwrap_or_else(|| format!("the repository has no earlier backup{}", log.parent_advice()))))
    }

    async fn from_backup(
        log: &mut Log,
        wanted: &CommitRange,
        repository: &Repository,
        backup: &BackupManifest,
    ) -> Result<Self, RpcError> {
        let total = backup.files.iter().map(|file| file.size).sum();
        let dir = scratch_dir(log).await?;
        let mut done = 0;
        for file in &backup.files {
            if !is_plain(&file.name) {
                return Err(refused(format!("{:?} is no file name", file.name)));
            }
            check_space(log, total - done)?;
            log.report("fetching a backup", done, total);
            repository.get_object(file.digest, &dir.path().join(&file.name)).await.map_err(failed)?;
            done += file.size;
        }

        let mut rebuilt = Self::replay(log, wanted, dir, backup.at.lsn, format!("backup {}", backup.id)).await?;
        rebuilt.suspicion = backup.suspicion();
        Ok(rebuilt)
    }

    async fn from_wal(log: &mut Log, wanted: &CommitRange, why: String) -> Result<Self, RpcError> {
        // The WAL of the node may be enough while the repository is away.
        let from = times::oldest(log).await.unwrap_or_else(|_| log.engine.wal().first());
        let dir = scratch_dir(log).await?;
        let mut rebuilt = Self::replay(log, wanted, dir, from, "WAL".to_owned()).await?;
        rebuilt.incomplete = (from > log.origin()).then_some(why);
        Ok(rebuilt)
    }

    async fn replay(
        log: &mut Log,
        wanted: &CommitRange,
        dir: ScratchDir,
        from: Lsn,
        source: String,
    ) -> Result<Self, RpcError> {
        let config = RocksConfig {
            block_cache_bytes: STORE_MEMORY_BYTES,
            write_buffer_bytes: STORE_MEMORY_BYTES,
            ..RocksConfig::new(dir.path(), log.engine.wal().system_id())
        };
        let files = run_blocking(move || RocksStore::open(&config).map(|store| (Box::new(store), dir)))
            .await
            .map_err(failed)?;
        let mut rebuilt = Self { files: Some(files), source, incomplete: None, suspicion: None };

        let mut cursor = Cursor::new(from, wanted.last);
        while let Some(records) = log.next(&mut cursor).await? {
            check_space(log, 0)?;
            let prefix = wanted.prefix.clone();
            rebuilt = run_blocking(move || rebuilt.apply(records, &prefix).map(|()| rebuilt)).await?;
        }
        Ok(rebuilt)
    }

    fn apply(&self, mut records: Vec<DecodedRecord>, prefix: &[u8]) -> Result<(), RpcError> {
        records.retain_mut(|record| {
            let Record::Commit(commit) = &mut record.record else { return false };
            commit.ops.retain(|op| op.key().starts_with(prefix));
            *commit = CommitRecord::new(None, std::mem::take(&mut commit.ops));
            !commit.ops.is_empty()
        });
        self.store().apply(&records).map_err(failed)
    }

    fn store(&self) -> &RocksStore {
        &self.files.as_ref().expect("it is not dropped").0
    }

    fn before(&self, key: &[u8], lsn: Lsn) -> Result<Option<(Bytes, KeyMeta)>, RpcError> {
        let store = self.store();
        if let Some(old) = store.get(key, before(lsn)).map_err(failed)? {
            return Ok(Some((old.value, old.meta)));
        }
        let Some(why) = &self.incomplete else { return Ok(None) };

        // Only a deletion proves that the key was absent. A commit that deletes and puts a key looks like its creation.
        if store.snapshot(before(lsn)).last_write(key).map_err(failed)?.is_valid() {
            return Ok(None);
        }
        let key = escape(key, KEY_CHARS_MAX);
        let message = format!(
            "nothing was changed: the old state of \"{key}\" is older than history_retention and the WAL, and {why}; \
             --skip-unknown restores the keys whose old state is known"
        );
        Err(RpcError::new(Reason::PositionTooOld, message))
    }
}

impl Drop for RebuiltStore {
    fn drop(&mut self) {
        // Closing a store waits for its threads and the disk.
        let files = self.files.take();
        tokio::task::spawn_blocking(move || drop(files));
    }
}

async fn scratch_dir(log: &Log) -> Result<ScratchDir, RpcError> {
    let checkpoints = Arc::clone(&log.node.checkpoints);
    run_blocking(move || checkpoints.scratch_dir()).await.map_err(failed)
}

/// Like a backup, a temporary store ends before the disk is too full for writes.
fn check_space(log: &Log, more_bytes: u64) -> Result<(), RpcError> {
    let space = log.node.space.get();
    let needed_bytes = space.needed_for_backups().saturating_add(more_bytes);
    if space.free_bytes >= needed_bytes {
        return Ok(());
    }
    let [needed, free] = [needed_bytes, space.free_bytes].map(bytes_text);
    Err(refused(format!("the old values need {needed} on the disk of the primary, which has {free}; free some space")))
}
