//! What the store keeps in memory to spare reads of RocksDB. All of it is bounded, and none of it survives a restart.

pub(super) mod attempts;
pub(super) mod blocks;
pub(super) mod bloom;
pub(super) mod id_filter;
pub(super) mod iterators;
pub(super) mod key_filter;
pub(super) mod key_log;
pub(super) mod newest;
pub(super) mod ordered;
