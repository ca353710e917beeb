//! The disk of a simulated machine: real files in memory, which lose what was not synced when the power fails.
//!
//! After a kill, the threads of the old process may still run for a moment. They must not change anything any more.
//!
//! Only files that are written through [`Files`] lose something: the WAL and the promises. Names, and the databases of the
//! store and of Raft, are always as the last process left them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::cluster::DiskFault;
use parking_lot::{Condvar, Mutex, MutexGuard};
use understudy_testkit::random::Random;
use understudy_wal::files::{File, Files, RealFiles, Space, read_full_at};

use crate::clock;

const SECTOR_BYTES: u64 = 512;
/// The size of a disk, which is free unless there is a fault.
const SPACE_BYTES: u64 = 1 << 30;

/// What a write has replaced.
struct Replaced {
    offset: u64,
    /// Zeros beyond the end of the file.
    old: Vec<u8>,
}

/// A file with writes that are not synced.
struct Unsynced {
    file: Arc<dyn File>,
    writes: Vec<Replaced>,
}

#[derive(Default)]
struct State {
    /// The number of processes that were started. Only the last one may change files.
    processes: u64,
    is_killed: bool,
    /// Changes do not return.
    is_hung: bool,
    /// There seems to be no space. Writes succeed, because the nodes keep a reserve.
    is_full: bool,
    /// How long a sync takes, in simulated time.
    sync_time: Duration,
    /// The simulated times at which the syncs in progress end.
    sync_ends: BTreeSet<Duration>,
    /// By inode.
    unsynced: BTreeMap<u64, Unsynced>,
}

#[derive(Default)]
pub struct Disk {
    state: Mutex<State>,
    /// A sync has ended, a hung disk works again, or the process was killed.
    released: Condvar,
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Disk")
    }
}

impl Disk {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The files as the next process sees them. See [`State::sync_time`].
    pub fn start(self: &Arc<Self>, sync_time: Duration) -> Arc<dyn Files> {
        let mut state = self.lock();
        state.processes += 1;
        (state.is_killed, state.sync_time) = (false, sync_time);
        Arc::new(ProcessFiles(Process { disk: Arc::clone(self), number: state.processes }))
    }

    /// Ends the syncs whose time is over.
    pub fn advance(&self) {
        let mut state = self.lock();
        while state.sync_ends.first().is_some_and(|end| *end <= clock::elapsed()) {
            state.sync_ends.pop_first();
            self.released.notify_all();
        }
    }

    pub fn set_fault(&self, fault: DiskFault, is_active: bool) {
        match fault {
            DiskFault::Hung => self.lock().is_hung = is_active,
            DiskFault::Full => self.lock().is_full = is_active,
        }
        self.released.notify_all();
    }

    /// The present process changes nothing any more. What it wrote stays.
    pub fn kill(&self) {
        let mut state = self.lock();
        state.is_killed = true;
        state.unsynced.clear();
        self.released.notify_all();
    }

    /// Like [`Disk::kill`], but of the writes that were not synced, any sector may be lost.
    pub fn lose_power(&self, random: &mut Random) -> io::Result<()> {
        let mut state = self.lock();
        state.is_killed = true;
        self.released.notify_all();
        for Unsynced { file, writes } in std::mem::take(&mut state.unsynced).into_values() {
            let loses_all = random.pick(&[true, false, false, false]);
            // Sectors of which a write has reached the disk, and so have all writes before it.
            let mut kept = BTreeSet::new();
            for Replaced { offset, old } in writes.into_iter().rev() {
                let end = offset + old.len() as u64;
                let mut at = offset;
                while at < end {
                    let next = ((at / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
                    let sector = at / SECTOR_BYTES;
                    if !kept.contains(&sector) {
                        if loses_all || random.pick(&[true, false]) {
                            let range = index(at - offset)..index(next - offset);
                            file.write_all_at(at, &old[range])?;
                        } else {
                            kept.insert(sector);
                        }
                    }
                    at = next;
                }
            }
        }
        Ok(())
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("a write fits into memory")
}

/// A process that uses the disk.
#[derive(Clone)]
struct Process {
    disk: Arc<Disk>,
    number: u64,
}

impl Process {
    /// Fails after the process was killed. Nothing else changes the disk until the returned lock is released.
    fn change(&self) -> io::Result<MutexGuard<'_, State>> {
        self.change_at(Duration::ZERO)
    }

    /// Like [`Process::change`], but not before this simulated time.
    fn change_at(&self, time: Duration) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.disk.lock();
        loop {
            if state.is_killed || state.processes != self.number {
                return Err(io::Error::other("the process was killed"));
            }
            if time > clock::elapsed() {
                state.sync_ends.insert(time);
            } else if !state.is_hung {
                return Ok(state);
            }
            self.disk.released.wait(&mut state);
        }
    }
}

struct ProcessFiles(Process);

struct ProcessFile {
    file: Arc<dyn File>,
    inode: u64,
    process: Process,
}

impl ProcessFiles {
    fn of_process(&self, path: &Path, file: Arc<dyn File>) -> io::Result<Arc<dyn File>> {
        let inode = std::fs::metadata(path)?.ino();
        Ok(Arc::new(ProcessFile { file, inode, process: self.0.clone() }))
    }
}

impl Files for ProcessFiles {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.of_process(path, RealFiles.open(path)?)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let _state = self.0.change()?;
        self.of_process(path, RealFiles.create(path)?)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _state = self.0.change()?;
        RealFiles.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let _state = self.0.change()?;
        RealFiles.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealFiles.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let _state = self.0.change()?;
        RealFiles.create_dir_all(dir)
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        self.0.change().map(drop)
    }

    fn space(&self, _dir: &Path) -> io::Result<Space> {
        let free = if self.0.disk.lock().is_full { 0 } else { SPACE_BYTES };
        Ok(Space { total: SPACE_BYTES, free })
    }
}

impl File for ProcessFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, buffer)
    }

    fn write_all_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.process.change()?;
        let mut old = vec![0; bytes.len()];
        read_full_at(&*self.file, offset, &mut old)?;
        let unsynced = state.unsynced.entry(self.inode);
        let unsynced = unsynced.or_insert_with(|| Unsynced { file: Arc::clone(&self.file), writes: Vec::new() });
        unsynced.writes.push(Replaced { offset, old });
        self.file.write_all_at(offset, bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        let end = clock::elapsed() + self.process.change()?.sync_time;
        self.process.change_at(end)?.unsynced.remove(&self.inode);
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_power_failure_keeps_what_was_synced_and_loses_some_of_the_rest() {
        let dir = tempfile::tempdir().unwrap();
        let (path, disk) = (dir.path().join("file"), Arc::new(Disk::default()));
        let mut lost = 0;
        for seed in 0..50 {
            let files = disk.start(Duration::ZERO);
            let file = files.create(&path).unwrap();
            file.write_all_at(0, &[1; 2048]).unwrap();
            file.sync_data().unwrap();
            file.write_all_at(512, &[2; 1024]).unwrap();
            disk.lose_power(&mut Random::new(seed)).unwrap();
            assert!(file.write_all_at(0, &[3]).is_err(), "the process is dead");
            let content = std::fs::read(&path).unwrap();
            assert!(content[..512].iter().chain(&content[1536..]).all(|byte| *byte == 1));
            for sector in content[512..1536].chunks(512) {
                assert!(sector.iter().all(|byte| *byte == sector[0]) && [1, 2].contains(&sector[0]));
                lost += u32::from(sector[0] == 1);
            }
        }
        assert!((30..95).contains(&lost), "{lost} of 100 sectors");
    }
}
