//! The beginning of a base backup: a checkpoint of the store, and the manifest that describes it.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use understudy_rules::access::Access;
use understudy_rules::settings::Settings;
use understudy_rules::state::HistoryEntry;
use understudy_types::{ClusterVersion, FileError, Generation, Lsn, NodeName, Position, TimelineHistory};
use understudy_wal::Decoder;
use understudy_wal::segment::{SegmentHeader, parse_segment_file_name};

use super::error::BackupError;
use crate::archive::{BadSegment, check_records};
use crate::checkpoint::{Checkpoint, Checkpoints, DataSource, drop_in_background};
use crate::repository::{BackupManifest, without_key};
use crate::seed::digest::{Algorithm, DigestCache, hash_file};
use crate::seed::manifest::FileEntry;

/// The number of bytes of WAL that are decoded at a time.
const WAL_READ_BYTES: usize = 1 << 20;

/// What the manifest contains beside the data.
#[derive(Debug, Clone)]
pub struct BackupDetails {
    pub label: String,
    /// This node.
    pub node: NodeName,
    /// From the cluster state.
    pub history: Vec<HistoryEntry>,
    pub generation: Generation,
    pub cluster_version: ClusterVersion,
    /// The data of this node is suspect.
    pub is_suspect: bool,
    pub settings: Settings,
    pub access: Arc<Access>,
}

/// A checkpoint of the store, and the manifest of its backup. Dropping it removes the files in the background.
#[derive(Debug)]
pub struct PreparedBackup {
    /// It lacks the time of the end, and the files whose digest is not known yet.
    pub manifest: BackupManifest,
    /// The names and sizes of those files.
    pub(super) unhashed: Vec<(String, u64)>,
    pub(super) digests: Arc<DigestCache>,
    /// Without the key for tokens.
    pub(super) access: Access,
    pub(super) dir: PathBuf,
    /// `None` while this is being dropped.
    pub(super) checkpoint: Option<Arc<Checkpoint>>,
}

impl Drop for PreparedBackup {
    fn drop(&mut self) {
        drop_in_background(self.checkpoint.take());
    }
}

impl PreparedBackup {
    /// Creates the checkpoint. Waits for no commit and no other node. `now_us` is the present time in microseconds since
    /// 1970. Returns an error on `cancel`. Blocks on IO.
    pub fn create(
        checkpoints: &Checkpoints,
        source: &DataSource,
        details: BackupDetails,
        now_us: i64,
        cancel: &CancellationToken,
    ) -> Result<Self, BackupError> {
        let (mut checkpoint, listed) = checkpoints.link(source, Algorithm::Sha256)?;
        let digests = Arc::clone(&checkpoints.digests);
        let mut files = Vec::new();
        let mut unhashed = Vec::new();
        for file in listed {
            match digests.known(&checkpoint.dir.join(&file.name), Algorithm::Sha256) {
                Some((digest, _)) => files.push(FileEntry { name: file.name, size: file.size_bytes, digest }),
                None => unhashed.push((file.name, file.size_bytes)),
            }
        }

        let at = checkpoint.manifest.at;
        let history = history_up_to(details.history, at)?;
        let last_commit_us = last_record_us(source, at).unwrap_or(now_us);
        let wal_prefix = copy_wal_prefix(source, at.lsn, &checkpoint.dir, cancel)?;
        // From here on, the backup needs no WAL of this node.
        checkpoint.wal = None;
        let wal = source.engine.wal();
        let manifest = BackupManifest {
            format_version: BackupManifest::FORMAT_VERSION,
            id: backup_id(now_us),
            label: details.label,
            system_id: wal.system_id(),
            segment_size: wal.segment_size(),
            node: details.node,
            started_us: now_us,
            finished_us: now_us,
            at,
            last_commit_us,
            history,
            settings: details.settings,
            access_revision: details.access.enabled.then_some(details.access.revision),
            generation: details.generation,
            cluster_version: details.cluster_version,
            is_suspect: details.is_suspect,
            files,
            wal_prefix,
        };
        let access = without_key(&details.access);
        Ok(Self {
            manifest,
            unhashed,
            digests,
            access,
            dir: checkpoint.dir.clone(),
            checkpoint: Some(Arc::new(checkpoint)),
        })
    }

    /// Leaves the users out, for a client that may not see password hashes. The manifest still says that the cluster is protected.
    pub fn withhold_users(&mut self) {
        self.access = Access::default();
    }
}

/// The id of a backup that starts at `now_us`, for example `20261217T071500Z`.
pub fn backup_id(now_us: i64) -> String {
    let time = chrono::DateTime::from_timestamp_micros(now_us).unwrap_or_default();
    time.format("%Y%m%dT%H%M%SZ").to_string()
}

/// The history of the cluster up to the timeline of the backup, which must lie on it. In mode `async`, a node may have
/// applied WAL that was abandoned in a failover.
fn history_up_to(mut history: Vec<HistoryEntry>, at: Position) -> Result<Vec<HistoryEntry>, BackupError> {
    let switches: Vec<_> = history.iter().map(|entry| entry.switch).collect();
    let known = TimelineHistory::try_from(switches).expect("the cluster state's history continues");
    if known.switch_to(at.timeline).is_none() || known.position(at) != at.lsn {
        return Err(BackupError::OffHistory { at });
    }
    history.retain(|entry| entry.switch.timeline <= at.timeline);
    Ok(history)
}

/// The time of the last record at or below `at`, in microseconds since 1970. `None` if that part of the WAL was removed.
fn last_record_us(source: &DataSource, at: Position) -> Option<i64> {
    let wal = source.engine.wal();
    let size = wal.segment_size();
    let start = size.start_of(size.segment_of(Lsn::new(at.lsn.get() - 1))).max(size.log_start());
    let decoder = Decoder::new(wal.system_id(), size, &wal.history());
    let (mut reader, mut last) = (wal.reader(start), None);
    while let Some(chunk) = reader.read(at.lsn, WAL_READ_BYTES).ok()? {
        for record in decoder.decode(chunk.start, &chunk.bytes) {
            last = Some(record.ok()?.time_us);
        }
    }
    last
}

/// Copies the beginning of the WAL segment that contains `at` into the checkpoint. `None` if `at` is at the beginning of a
/// segment.
fn copy_wal_prefix(
    source: &DataSource,
    at: Lsn,
    dir: &Path,
    cancel: &CancellationToken,
) -> Result<Option<FileEntry>, BackupError> {
    let (segment, size) = source.segment_before(at);
    let Some(name) = segment.file_name().filter(|_| size > 0) else { return Ok(None) };
    let copy = dir.join(name);
    let failed = |source| FileError::of("copy", &segment)(source);
    let copied = File::open(&segment).and_then(|file| io::copy(&mut file.take(size), &mut File::create(&copy)?));
    if copied.map_err(failed)? < size {
        return Err(failed(io::ErrorKind::UnexpectedEof.into()).into());
    }

    let wal = source.engine.wal();
    let (timeline, number) =
        parse_segment_file_name(&name.to_string_lossy(), wal.segment_size()).expect("the name of a segment");
    let header =
        SegmentHeader { system_id: wal.system_id(), timeline, segment: number, segment_size: wal.segment_size() };
    let content = std::fs::read(&copy).map_err(failed)?.into();
    let damaged = |error: BadSegment| BackupError::DamagedWal { path: segment.clone(), reason: error.to_string() };
    check_records(&header, &wal.history(), &content, size).map_err(damaged)?;

    let digest = hash_file(&copy, Algorithm::Sha256, cancel).map_err(failed)?.finish();
    Ok(Some(FileEntry { name: name.to_string_lossy().into_owned(), size, digest }))
}
