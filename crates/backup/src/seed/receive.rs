//! One attempt to receive a seed.
//!
//! Received files are kept after an error, and the next attempt uses them, also with another source. When all files are
//! there, the attempt creates a new store and a new WAL in `seed/new`. The caller then replaces the old data with them
//! ([`super::swap`]).

pub(super) mod attempt;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use understudy_net::Dialer;
use understudy_types::data_dir::{SEED, SEED_NEW, STORE, WAL};
use understudy_types::{FileError, Lsn, NodeId, Position, SegmentSize, SystemId, TimelineHistory, WatchExt, millis};
use understudy_wal::files::RealFiles;
use understudy_wal::{WalConfig, seeded};

use self::attempt::{Attempt, free_bytes};
use super::error::SeedError;
use super::manifest::Manifest;
use super::objects::{Objects, sync_dir};
use super::older_wal;

#[derive(Debug, Clone)]
pub struct SeedConfig {
    pub dialer: Dialer,
    /// `host:port` of the source.
    pub source_address: String,
    pub system_id: SystemId,
    pub segment_size: SegmentSize,
    /// This node.
    pub node: NodeId,
    /// The timeline history of the cluster state.
    pub history: TimelineHistory,
    /// The directory that contains `store`, `wal` and `seed`.
    pub data_dir: PathBuf,
    /// The server setting `disk_reserve`.
    pub reserve_bytes: u64,
    /// Other stores of this node that may have some of the files.
    pub own_stores: Vec<PathBuf>,
    /// The attempt fails after this time without a message from the source.
    pub timeout_ms: u64,
    /// Whether the attempt also fails if it is interrupted while the WAL from before the checkpoint is copied.
    pub needs_older_wal: bool,
}

/// The progress of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SeedingStatus {
    /// The position of the new data; `None` until the source has sent it. The node will need the WAL after it.
    pub at: Option<Position>,
    /// The total size, where files with equal content count once; zero until it is known.
    pub bytes_total: u64,
    /// The part that was already there when the attempt began.
    pub bytes_reused: u64,
    /// The part that this attempt has received.
    pub bytes_received: u64,
}

impl SeedingStatus {
    pub fn bytes_done(&self) -> u64 {
        (self.bytes_reused + self.bytes_received).min(self.bytes_total)
    }
}

/// The result of a successful attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SeedReport {
    pub at: Position,
    pub status: SeedingStatus,
}

/// Receives a seed and creates the new data in `seed/new` of the data directory. Does not change the old data.
pub async fn receive_seed(
    config: SeedConfig,
    status: watch::Sender<SeedingStatus>,
    cancel: CancellationToken,
) -> Result<SeedReport, SeedError> {
    let began = Instant::now();
    let seed_dir = config.data_dir.join(SEED);
    let (dir, source) = (seed_dir.clone(), config.source_address.clone());
    let resume = blocking(move || Ok(resume_lsn(&dir, &source))).await?;
    let mut attempt = Attempt::open(config, resume, cancel, status).await?;
    let manifest = Arc::new(attempt.manifest().await?);
    let (config, listed, cancel) = (attempt.config.clone(), Arc::clone(&manifest), attempt.cancel.clone());
    let planned = blocking(move || {
        save_resume_lsn(&seed_dir, &config.source_address, listed.at.lsn)?;
        let objects = Objects::open(&seed_dir)?;
        let plan = objects.plan(&listed, &own_stores(&config), &cancel)?;
        Ok((objects, plan, free_bytes(&config.data_dir)?))
    });
    let (objects, plan, free_bytes) = planned.await?;
    attempt.check_space(&manifest, &plan, free_bytes)?;
    attempt.receive(&manifest, plan, objects.clone()).await?;
    let (config, at) = (attempt.config.clone(), manifest.at);
    let listed = Arc::clone(&manifest);
    let wal = blocking(move || create_data(&config, &listed, &objects)).await?;
    older_wal::receive(&mut attempt, &manifest, &wal).await?;
    let status = attempt.status.get();
    let elapsed_ms = began.elapsed().as_millis();
    attempt.finish().await;
    let SeedingStatus { bytes_total, bytes_reused, bytes_received, .. } = status;
    tracing::info!(%at, bytes_total, bytes_reused, bytes_received, elapsed_ms,
        mib_per_s = rate(bytes_received, began.elapsed()), "the seed is complete");
    Ok(SeedReport { at, status })
}

fn own_stores(config: &SeedConfig) -> Vec<PathBuf> {
    std::iter::once(config.data_dir.join(STORE)).chain(config.own_stores.iter().cloned()).collect()
}

/// The position of this source's checkpoint if an earlier attempt was interrupted; invalid without one.
fn resume_lsn(seed_dir: &Path, source: &str) -> Lsn {
    let text = fs::read_to_string(seed_dir.join("source")).unwrap_or_default();
    match text.trim_end().split_once(' ') {
        Some((lsn, of)) if of == source => lsn.parse().unwrap_or(Lsn::INVALID),
        Some(_) | None => Lsn::INVALID,
    }
}

fn save_resume_lsn(seed_dir: &Path, source: &str, lsn: Lsn) -> Result<(), SeedError> {
    fs::create_dir_all(seed_dir).map_err(FileError::of("create", seed_dir))?;
    // This file is only a hint, so it is not synced.
    let path = seed_dir.join("source");
    Ok(fs::write(&path, format!("{lsn} {source}\n")).map_err(FileError::of("write", &path))?)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SeedError> + Send + 'static,
) -> Result<T, SeedError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(outcome) => outcome,
        Err(error) => Err(SeedError::Broken { address: "this node".to_owned(), reason: error.to_string() }),
    }
}

fn rate(bytes: u64, elapsed: Duration) -> u64 {
    let ms = millis(elapsed).max(1);
    (bytes.saturating_mul(1000) / ms) >> 20
}

/// Creates the store and the WAL in `seed/new` from the received files. Blocks on IO.
fn create_data(config: &SeedConfig, manifest: &Manifest, objects: &Objects) -> Result<WalConfig, SeedError> {
    let seed_dir = config.data_dir.join(SEED);
    let new = config.data_dir.join(SEED_NEW);
    if new.exists() {
        fs::remove_dir_all(&new).map_err(FileError::of("remove", &new))?;
    }
    objects.assemble(manifest, &new.join(STORE))?;
    let segment = segment_path(&seed_dir);
    let wal = WalConfig::new(new.join(WAL), config.system_id, config.segment_size);
    let mut file: Option<File> = None;
    seeded::prepare(Arc::new(RealFiles), &wal, &manifest.history, manifest.at, |offset, buffer| {
        if file.is_none() {
            file = Some(File::open(&segment)?);
        }
        file.as_ref().map_or(Ok(()), |file| file.read_exact_at(buffer, offset))
    })?;
    sync_dir(&new)?;
    sync_dir(&seed_dir)?;
    sync_dir(&config.data_dir)?;
    Ok(wal)
}

fn segment_path(seed_dir: &Path) -> PathBuf {
    seed_dir.join("segment")
}
