//! Simulates a cloud's disk with far more data than the page cache holds.
//!
//! The servers preload `cold_disk.c`. While the disk is cold, a random read of a table takes 0.5 ms more, and a flush 1 ms more.
//! Any number of reads may overlap.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use cluster_tests::process::run;

pub struct ColdDisk {
    library: PathBuf,
    switch: PathBuf,
}

impl ColdDisk {
    /// The disk is warm at first.
    pub fn build(dir: &Path) -> Result<Self> {
        let source = dir.canonicalize()?.join("cold_disk.c");
        let disk = Self { library: source.with_extension("so"), switch: source.with_extension("switch") };
        fs::write(&source, include_str!("../cold_disk.c"))?;
        fs::write(&disk.switch, [0])?;

        let flags = ["-O2", "-U_FORTIFY_SOURCE", "-shared", "-fPIC", "-ldl", "-o"];
        run(Command::new("cc").arg(&source).args(flags).arg(&disk.library)).context("cannot compile the cold disk")?;
        // PostgreSQL may run as another user.
        for file in [&disk.library, &disk.switch] {
            fs::set_permissions(file, Permissions::from_mode(0o644))?;
        }
        Ok(disk)
    }

    /// The environment of a server that uses this disk.
    pub fn variables(&self) -> Vec<(&'static str, PathBuf)> {
        vec![("LD_PRELOAD", self.library.clone()), ("COLD_DISK_SWITCH", self.switch.clone())]
    }

    /// The servers have mapped the file, so it is never truncated.
    pub fn set_cold(&self, is_cold: bool) -> Result<()> {
        Ok(File::options().write(true).open(&self.switch)?.write_all_at(&[u8::from(is_cold)], 0)?)
    }
}
