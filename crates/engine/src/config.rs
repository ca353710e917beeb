//! Configuration of an engine.

use std::path::{Path, PathBuf};

use understudy_rules::resources::memory::MemoryPlan;
use understudy_types::data_dir::WAL;
use understudy_types::limits::QUEUE_BYTES_MAX;
use understudy_types::{SegmentSize, SystemId};

pub(crate) const RING_BYTES_MAX: usize = 16 << 20;
const READERS_MAX: usize = 8;

#[derive(Debug, Clone)]
pub struct EngineConfig {
    /// The node's data directory. The WAL is in its subdirectory `wal`.
    pub data_dir: PathBuf,
    pub system_id: SystemId,
    /// The earlier clusters whose logical slots go on in this one.
    pub slot_ancestors: Vec<SystemId>,
    pub segment_size: SegmentSize,
    /// Limit for commits that are appended but not visible, in bytes. Further ones wait in the queue.
    pub queue_bytes_max: u64,
    /// The end of the WAL that is kept in memory for the walsenders, in bytes.
    pub ring_bytes_max: usize,
    /// The threads that read keys ahead of the sequencer.
    pub readers_max: usize,
}

impl EngineConfig {
    /// The default limits: segments of 16 MiB, 64 MiB of pending commits, 16 MiB of WAL in memory.
    pub fn new(data_dir: impl Into<PathBuf>, system_id: SystemId) -> Self {
        Self {
            data_dir: data_dir.into(),
            system_id,
            slot_ancestors: Vec::new(),
            segment_size: SegmentSize::DEFAULT,
            queue_bytes_max: QUEUE_BYTES_MAX,
            ring_bytes_max: RING_BYTES_MAX,
            readers_max: READERS_MAX,
        }
    }

    #[must_use]
    pub fn with_memory(self, plan: &MemoryPlan) -> Self {
        Self {
            queue_bytes_max: plan.queue_bytes,
            ring_bytes_max: plan.wal_ring_bytes,
            readers_max: plan.store_reads,
            ..self
        }
    }

    pub fn wal_dir(&self) -> PathBuf {
        Path::new(&self.data_dir).join(WAL)
    }
}
