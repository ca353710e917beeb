//! The state of a simulated disk: visible content, durable content, and the changes in between.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use fastrand::Rng;

use super::Fault;

const SECTOR_BYTES: usize = 512;

#[derive(Debug, Clone, Default)]
pub(super) struct Inode {
    pub live: Vec<u8>,
    pub durable: Vec<u8>,
    /// The writes since the last sync: offset and bytes.
    pub pending: Vec<(usize, Vec<u8>)>,
}

#[derive(Debug, Clone)]
pub(super) enum NameChange {
    Link(PathBuf, u64),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf, u64),
}

#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    pub inodes: BTreeMap<u64, Inode>,
    pub names: BTreeMap<PathBuf, u64>,
    pub durable_names: BTreeMap<PathBuf, u64>,
    pub pending_names: Vec<NameChange>,
    pub directories: BTreeSet<PathBuf>,
    pub inodes_made: u64,
    /// The number of changing operations so far.
    pub operations: u64,
    pub faults: BTreeMap<u64, Fault>,
    pub crashed: bool,
    /// Files that were opened in an earlier epoch fail. Each crash starts a new one.
    pub epoch: u64,
    pub capacity_bytes: Option<u64>,
    /// The number of writes that failed because the disk was full.
    pub refused: u64,
    pub syncs_held: bool,
    pub failing_syncs: bool,
    pub failing_removals: bool,
}

pub(super) fn apply_name(names: &mut BTreeMap<PathBuf, u64>, change: NameChange) {
    match change {
        NameChange::Link(path, inode) => {
            names.insert(path, inode);
        }
        NameChange::Unlink(path) => {
            names.remove(&path);
        }
        NameChange::Rename(from, to, inode) => {
            names.remove(&from);
            names.insert(to, inode);
        }
    }
}

impl Inode {
    /// Does not write the bytes that an earlier, failed sync has dropped.
    pub(super) fn sync(&mut self) {
        for (offset, bytes) in std::mem::take(&mut self.pending) {
            let end = offset + bytes.len();
            if self.durable.len() < end {
                self.durable.resize(end, 0);
            }
            self.durable[offset..end].copy_from_slice(&bytes);
        }
    }

    /// Each sector gets one of the contents that it had since the last sync. In one of four cases, all sectors are
    /// old.
    pub(super) fn tear(&mut self, random: &mut Rng) {
        let mut content = std::mem::take(&mut self.durable);
        let all_lost = random.u8(..4) == 0;
        for (offset, bytes) in std::mem::take(&mut self.pending) {
            let mut at = offset;
            while at < offset + bytes.len() {
                let end = (at / SECTOR_BYTES * SECTOR_BYTES + SECTOR_BYTES).min(offset + bytes.len());
                if !all_lost && random.bool() {
                    if content.len() < end {
                        content.resize(end, 0);
                    }
                    content[at..end].copy_from_slice(&bytes[at - offset..end - offset]);
                }
                at = end;
            }
        }
        self.live = content.clone();
        self.durable = content;
    }
}

impl Disk {
    pub(super) fn reset_faults(&mut self) {
        self.faults.clear();
        (self.crashed, self.syncs_held) = (false, false);
        (self.failing_syncs, self.failing_removals) = (false, false);
    }

    /// Counts a changing operation and returns its planned fault.
    pub(super) fn begin(&mut self) -> Option<Fault> {
        let number = self.operations;
        self.operations += 1;
        if self.crashed {
            return Some(Fault::Crash);
        }
        let fault = self.faults.get(&number).copied();
        self.crashed = fault == Some(Fault::Crash);
        fault
    }

    pub(super) fn change(&self, fault: Option<Fault>) -> io::Result<()> {
        match fault {
            Some(Fault::Crash) => Err(io::Error::other("the process is gone")),
            Some(Fault::Error) => Err(io::Error::other("planned failure")),
            None => Ok(()),
        }
    }

    /// The size of all files.
    pub(super) fn used(&self) -> u64 {
        self.names.values().filter_map(|id| self.inodes.get(id)).map(|inode| inode.live.len() as u64).sum()
    }

    pub(super) fn check_room(&self, inode: &Inode, end: usize) -> io::Result<()> {
        let used = self.used() + inode.live.len() as u64;
        let more = end.saturating_sub(inode.live.len()) as u64;
        match self.capacity_bytes {
            Some(capacity) if more > 0 && used + more > capacity => Err(io::Error::from(ErrorKind::StorageFull)),
            Some(_) | None => Ok(()),
        }
    }
}
