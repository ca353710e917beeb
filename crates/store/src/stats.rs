//! What operators of RocksDB watch.

use std::time::Duration;

/// Counts and times begin at zero when the store is opened.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreStats {
    pub families: Vec<FamilyStats>,
    pub running_compactions: u64,
    pub flush_written_bytes: u64,
    pub compaction_written_bytes: u64,
    /// Whether RocksDB delays or stops writes now.
    pub is_write_stalled: bool,
    /// How long the applier has waited for that reason.
    pub write_stall: Duration,
    /// The sum of the [pauses](crate::Store::pause).
    pub pacing: Duration,
    pub block_cache_bytes: u64,
    pub block_cache_capacity_bytes: u64,
    pub block_cache_hits: u64,
    pub block_cache_misses: u64,
    /// An estimate from samples of the writes since the store was opened, before compression.
    pub garbage_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FamilyStats {
    pub name: &'static str,
    /// L0 first.
    pub levels: Vec<LevelStats>,
    pub memtable_bytes: u64,
    pub pending_compaction_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LevelStats {
    pub files: u64,
    pub bytes: u64,
}
