//! Lets requests go before compactions when the processors are busy.
//!
//! Compactions that fall behind for that reason [slow the writes down](super::pace), and so get the time that they need. RocksDB
//! itself offers only the lowest priority, at which a compaction that holds a lock could keep requests waiting for long.

use std::io;
use std::path::Path;

use rustix::process::{Pid, getpid, getpriority_process, setpriority_process};

/// Added to the niceness of the process. Such a thread gets a third of the time of another one.
const NICENESS: i32 = 5;
/// RocksDB's name for the threads of compactions. Flushes have others.
const THREAD_NAME: &str = "rocksdb:low";

/// The threads exist once a database is open, and all databases of the process share them.
pub(super) fn lower_compactions() -> io::Result<()> {
    let niceness = getpriority_process(Some(getpid()))? + NICENESS;
    compaction_threads()?.into_iter().try_for_each(|thread| Ok(setpriority_process(Some(thread), niceness)?))
}

fn compaction_threads() -> io::Result<Vec<Pid>> {
    // Other threads may end meanwhile.
    let of_compactions = |dir: &Path| {
        std::fs::read_to_string(dir.join("comm")).ok().filter(|name| name.trim_end() == THREAD_NAME)?;
        Pid::from_raw(dir.file_name()?.to_str()?.parse().ok()?)
    };
    Ok(std::fs::read_dir("/proc/self/task")?.flatten().filter_map(|entry| of_compactions(&entry.path())).collect())
}

#[cfg(test)]
mod tests {
    use understudy_types::SystemId;

    use super::*;
    use crate::{RocksConfig, RocksStore};

    #[test]
    fn compactions_are_lowered_once_however_many_stores_are_opened() {
        for _ in 0..2 {
            let dir = tempfile::tempdir().unwrap();
            let _store = RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap();
            let niceness = |thread| getpriority_process(Some(thread)).unwrap();
            let (threads, lowered) = (compaction_threads().unwrap(), (niceness(getpid()) + NICENESS).min(19));
            assert!(!threads.is_empty() && threads.into_iter().all(|thread| niceness(thread) == lowered));
        }
    }
}
