//! Garbage collection. The compaction [`filter`] drops old versions, and the [`sweeper`] compacts where garbage remains.

pub(super) mod filter;
pub(super) mod findings;
pub(super) mod parts;
pub(super) mod reclaim;
pub(super) mod rounds;
pub(super) mod samples;
pub(super) mod scrub;
pub(super) mod survey;
pub(super) mod sweeper;
