//! A small disk for each node, for faults that fill or freeze it.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::disk::SmallDisk;

/// More than a round writes. The image file is sparse and takes only the space that is used.
const BYTES: u64 = 4 << 30;

/// The disks by node name. They are unmounted when they are dropped; the servers must have stopped by then.
pub type Disks = BTreeMap<String, SmallDisk>;

/// Creates a disk for each node and mounts it at the node's data directory.
pub fn make(dir: &Path, names: &[String]) -> Result<Disks> {
    names.iter().map(|name| Ok((name.clone(), SmallDisk::for_test(&dir.join(name), BYTES)?))).collect()
}

/// Unmounts the disks and leaves a copy of their files in their place.
pub fn keep(disks: Disks) -> Result<()> {
    for disk in disks.into_values() {
        let mount_point = disk.path().to_owned();
        let copy = mount_point.with_extension("copy");
        let copied = Command::new("cp").arg("-a").args([&mount_point, &copy]).status().context("cannot run cp")?;
        ensure!(copied.success(), "cannot copy {} to {}", mount_point.display(), copy.display());
        drop(disk);
        let moved = std::fs::remove_dir(&mount_point).and_then(|()| std::fs::rename(&copy, &mount_point));
        moved.with_context(|| format!("cannot rename {}", copy.display()))?;
    }
    Ok(())
}
