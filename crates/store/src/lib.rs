//! The store of one node: all versions of all keys, the request ids, and the position up to which the log is applied.
//!
//! | module | contents |
//! |---|---|
//! | [`Store`] | the interface for the engine |
//! | [`rocks`] | the store on disk, which uses RocksDB |
//! | [`memory`] | a simple model with the same behavior on a sorted map, for tests and simulation |
//! | [`key`] | the encoding of a user key and a version as one sortable key |
//! | [`usage`] | the keys and bytes for each part of the names |
//!
//! The store does not know durability levels or visibility. The engine applies committed records in the order of
//! their LSNs and never beyond the safe LSN. The content of the store is therefore always the replay of the log up to
//! [`Store::applied`] (INV-REDO).

mod api;
mod deletions;
mod entries;
pub mod key;
mod key_set;
pub mod memory;
pub mod rocks;
mod stats;
pub mod usage;

pub use api::{
    CheckpointFile, CountedPage, KeyRange, Order, PageLimit, Scan, ScanPage, Snapshot, Space, Store, StoreError,
    UsedRequest, Values, VersionedValue,
};
pub use entries::{Entries, EntryRef, LARGE_VALUE_BYTES_MIN, ScanEntry, SharedEntries};
pub use key_set::KeySet;
pub use memory::MemoryStore;
pub use rocks::{
    RocksConfig, RocksStore, SalvagedPage, check_files, check_manifest, check_replayable, check_table,
    checkpoint_files, forget_passed_fault, marked_damage, stored_position,
};
pub use stats::{FamilyStats, LevelStats, StoreStats};
