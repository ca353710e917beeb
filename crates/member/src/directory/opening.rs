//! Opens the data of this node, once it is a member of its cluster.
//!
//! An attempt that fails on a damaged or unreadable file moves nothing and marks nothing, because the same fault may have hit
//! all nodes, and may go away (INV-PROOF). The agent repeats the attempt until it succeeds, or until there is a [`Proof`].

mod joining;
mod outdated;

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::DropGuard;
use understudy_engine::{Engine, EngineConfig, OpenError};
use understudy_rules::resources::memory::MemoryPlan;
use understudy_store::{RocksConfig, RocksStore, check_replayable, forget_passed_fault};
use understudy_types::data_dir::{DAMAGE_FOUND, STORE, WAL, WAL_SERIAL, WAL_WATERMARK};
use understudy_types::text::with_causes;
use understudy_types::{FileError, SegmentSize, SystemId, WatchExt, run_blocking};
use understudy_wal::files::{RealFiles, read_file};
use understudy_wal::{OfflineLog, ReadOnlyFiles, small_file};

use crate::directory::identity::DataDirError;
use crate::directory::moves::{self, Note, Proof};
use crate::directory::promises::{PromiseFile, Promises};
use crate::directory::shown::VisibleMark;
use crate::directory::start::DataDir;
use crate::error::NodeError;
use crate::machine::Machine;
use crate::node::NodeHandles;

/// How long data on which the engine has failed stays closed, so that the other nodes can elect a primary. Without one, the node
/// then tries its data again.
const FAILURE_MEMORY: Duration = Duration::from_secs(10);

/// The open data of this node.
pub(crate) struct Data {
    pub engine: Engine,
    /// Upgradable while any file of the store is open.
    pub store_in_use: Weak<()>,
}

pub(crate) enum OpenOutcome {
    Witness,
    /// Its directories are watched until the guard is dropped.
    Data(Box<(Data, VisibleMark, DropGuard)>),
    /// A file is damaged or unreadable.
    Fault(String),
}

/// Opens the data, at the start and after a seed has replaced it.
pub(crate) struct DataOpener {
    node: Arc<NodeHandles>,
    data_dir: DataDir,
    joined_at: Option<Instant>,
}

impl DataOpener {
    pub fn new(node: Arc<NodeHandles>, data_dir: DataDir) -> Self {
        Self { node, data_dir, joined_at: None }
    }

    /// With a `proof`, the data is set aside, and the node continues without any.
    pub async fn open(&mut self, promises: &mut PromiseFile, proof: Option<Proof>) -> Result<OpenOutcome, NodeError> {
        if self.joined_at.is_none() {
            self.join_cluster().await?;
            self.joined_at = Some(Instant::now());
        }
        if !self.node.config.kind.has_data() {
            return Ok(OpenOutcome::Witness);
        }

        let path = self.data_dir.path();
        let applied = self.node.control.state().get();
        let is_only_copy = !applied.state.has_other_copy(self.node.me.node_id);
        let fault = |found| match is_only_copy {
            true => Err(NodeError::OnlyCopy { path: path.to_owned(), found, spares: applied.state.spares() }),
            false => Ok(OpenOutcome::Fault(found)),
        };

        let is_replaced = proof.is_some();
        if let Some(proof) = proof {
            // INV-DURABLE: its acknowledgements stop counting before the WAL is gone.
            promise(promises, PromiseFile::give_up_wal).await?;
            let dir = path.to_owned();
            run_blocking(move || moves::set_data_aside(&dir, &proof)).await?;
        } else if let Some(found) = self.known_fault(promises.get(), is_only_copy).await? {
            return fault(found);
        }

        let identity = self.data_dir.identity();
        let data = match Data::open(&self.node, identity.system_id, identity.segment_size).await {
            Err(error) if is_file_fault(&error) && !is_replaced => return fault(with_causes(&error)),
            opened => opened?,
        };
        if !self.node.peer_filter.check_wal(promises.get().damage_epoch, data.engine.wal().end().lsn) {
            // Closing waits for the disk.
            run_blocking(move || drop(data)).await;
            return Err(NodeError::Failed("this process may not act as its member".to_owned()));
        }
        if let Err(error) = outdated::check(&self.node, &data.engine, promises.get().sealed).await {
            run_blocking(move || drop(data)).await;
            return Err(error);
        }

        promise(promises, PromiseFile::adopt_wal).await?;
        let (node, parts) = (Arc::clone(&self.node), [WAL, STORE].map(|part| path.join(part)));
        let watching = run_blocking(move || node.paths.add(parts)).await;
        let shown = VisibleMark::read(&self.node, &data.engine).await;
        Ok(OpenOutcome::Data(Box::new((data, shown, watching))))
    }

    /// A fault that opening the data would hide: it would create a missing WAL, accept an earlier one, and may not read
    /// what the engine has failed on.
    async fn known_fault(&self, promises: Promises, is_only_copy: bool) -> Result<Option<String>, DataDirError> {
        let dir = self.data_dir.path().to_owned();
        let has_waited = is_only_copy || self.joined_at.is_some_and(|at| at.elapsed() >= FAILURE_MEMORY);
        run_blocking(move || {
            let watermark = dir.join(WAL_WATERMARK);
            if promises.has_log && !watermark.try_exists().map_err(FileError::of("read", &watermark))? {
                return Ok(Some(format!("{} is missing, so the WAL is lost or not mounted", watermark.display())));
            }

            if let Some(found) = replaced_wal(&dir, promises)? {
                return Ok(Some(found));
            }

            let found = last_failure(&dir)?;
            if has_waited {
                Note::DamageFound.remove(&RealFiles, &dir)?;
            }
            Ok(found)
        })
        .await
    }
}

/// Why the WAL in `dir` may be one that the node has given up, and that has returned with its disk. Blocks on IO.
pub(crate) fn replaced_wal(dir: &Path, promises: Promises) -> Result<Option<String>, DataDirError> {
    let serial = dir.join(WAL_SERIAL);
    let stored = small_file::read(&RealFiles, &serial).map_err(FileError::of("read", &serial))?.intact();
    let is_replaced = promises.wal_serial > 0 && !promises.damaged && stored != Some(promises.wal_serial);
    Ok(is_replaced
        .then(|| format!("{} is not that of its last WAL, which may lie below the mount point", serial.display())))
}

/// The fault on which the engine of an earlier process has failed. Blocks on IO.
pub(crate) fn last_failure(dir: &Path) -> Result<Option<String>, DataDirError> {
    let path = dir.join(DAMAGE_FOUND);
    let text = read_file(&RealFiles, &path).map_err(FileError::of("read", &path))?;
    Ok(text.map(|bytes| String::from_utf8_lossy(&bytes).trim_end().to_owned()))
}

impl Data {
    pub async fn open(node: &NodeHandles, system_id: SystemId, segment_size: SegmentSize) -> Result<Self, NodeError> {
        let began = Instant::now();
        let path = node.config.data_dir.join(STORE);
        let slot_ancestors = node.control.state().with(|applied| applied.state.slot_ancestors());
        let config =
            EngineConfig { segment_size, slot_ancestors, ..EngineConfig::new(&node.config.data_dir, system_id) };
        let config = config.with_memory(&node.config.memory);
        let MemoryPlan { block_cache_bytes, write_buffer_bytes, .. } = node.config.memory;
        let open_files_max = node.config.store_files_max;
        let store_config =
            RocksConfig { dir: path.clone(), system_id, block_cache_bytes, write_buffer_bytes, open_files_max };
        let Machine { files, clock, .. } = node.machine.clone();
        let opened = run_blocking(move || {
            // Opening the store may change it, and only a WAL that opens can show that this is safe.
            let wal = path.with_file_name(WAL);
            if wal.exists() {
                OfflineLog::find(Arc::new(ReadOnlyFiles), wal.clone()).map_err(OpenError::from)?;
            }
            forget_passed_fault(&path);
            check_replayable(&path, &wal).map_err(|source| NodeError::Store { path: path.clone(), source })?;
            let store = RocksStore::open(&store_config).map_err(|source| NodeError::Store { path, source })?;
            let store_in_use = store.held();
            let engine = Engine::open(config, files, Arc::new(store), clock)?;
            Ok::<_, NodeError>(Self { engine, store_in_use })
        });
        let data = opened.await?;
        let applied = data.engine.visible().get();
        tracing::info!(wal_end = %data.engine.wal().end(), %applied, elapsed_ms = began.elapsed().as_millis(), "recovered");
        Ok(data)
    }
}

/// Changes the promises on disk.
async fn promise(
    promises: &mut PromiseFile,
    change: fn(&mut PromiseFile) -> Result<(), DataDirError>,
) -> Result<(), NodeError> {
    let mut changed = promises.clone();
    *promises = run_blocking(move || change(&mut changed).map(|()| changed)).await?;
    Ok(())
}

fn is_file_fault(error: &NodeError) -> bool {
    matches!(error, NodeError::Engine(error) if error.is_file_fault())
        || matches!(error, NodeError::Store { source, .. } if source.fault().is_some())
}
