//! Keeps the program and its libraries in memory.
//!
//! The kernel evicts code that rarely runs, and reads it again when a thread gets there. If the disk is stalled then, so is that
//! thread, and with it the heartbeats. The other nodes would replace a primary that only had to wait for a moment.

use procfs::process::{MMPermissions, MMapPath, Process};
use rustix::mm::{MlockFlags, mlock_with};

/// From this `memory` on, code that has not run yet is loaded too.
const MEMORY_BYTES_AMPLE: u64 = 1 << 30;

/// Blocks while the code is read. The server also works if it may not lock memory.
pub fn lock(memory_bytes: u64) {
    let flags = if memory_bytes < MEMORY_BYTES_AMPLE { MlockFlags::ONFAULT } else { MlockFlags::empty() };
    match lock_mapped_files(flags) {
        Ok(()) => tracing::info!("the binary is locked in memory"),
        Err(error) => tracing::info!(
            %error,
            "the binary is not locked in memory, so a stalled disk may delay heartbeats; raise `ulimit -l` to 256 MiB"
        ),
    }
}

/// Locks the readable parts of all mapped files. The server maps no files of data.
#[expect(unsafe_code, reason = "locking changes no content, and the kernel checks the range")]
fn lock_mapped_files(flags: MlockFlags) -> Result<(), Box<dyn std::error::Error>> {
    for map in Process::myself()?.maps()? {
        if matches!(map.pathname, MMapPath::Path(_)) && map.perms.contains(MMPermissions::READ) {
            let (start, end) = map.address;
            let address = std::ptr::with_exposed_provenance_mut(usize::try_from(start)?);
            unsafe { mlock_with(address, usize::try_from(end - start)?, flags) }?;
        }
    }
    Ok(())
}
