//! Runs compactions at a lower CPU priority than commits and heartbeats.
//!
//! RocksDB's own `LowerThreadPoolCPUPriority` sets the lowest priority, at which compactions starve on a busy machine.

use crate::rocks::tuning::COMPACTION_NICENESS;

thread_local!(static IS_LOWERED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });

/// Does nothing outside Linux, where the niceness belongs to the whole process.
pub(crate) fn lower_for_this_thread() {
    if cfg!(target_os = "linux")
        && !IS_LOWERED.replace(true)
        && let Err(error) = rustix::process::nice(COMPACTION_NICENESS)
    {
        tracing::debug!(%error, "cannot lower the priority of compactions");
    }
}
