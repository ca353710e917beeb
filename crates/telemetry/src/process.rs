//! What this process uses of the machine. Each figure is `None` without `/proc`.

use procfs::process::Process;

pub fn open_files() -> Option<u64> {
    Some(Process::myself().ok()?.fd_count().ok()? as u64)
}

pub fn resident_bytes() -> Option<u64> {
    Some(Process::myself().ok()?.statm().ok()?.resident * procfs::page_size())
}
