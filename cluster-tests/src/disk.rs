//! Gives a single node its own small file system, which a test can fill up or freeze.
//!
//! ```text
//! $TMPDIR/understudy-disk-PID-N.img    an ext4 image, sparse
//!    |  loop device
//! the mount point                      a node's data directory, made before the server starts
//! ```
//!
//! The name of an image contains the process id of the test. If a test is killed, the next test removes its file
//! systems.
//!
//! This needs root, loop devices, and the programs mkfs.ext4, mount, umount and fsfreeze; see [`SmallDisk::for_test`].

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use crate::network::tools::run;
use crate::pace;
use crate::process::is_stale;
use crate::requires::require;

/// The first part of every image name.
const PREFIX: &str = "understudy-disk-";
/// The file that fills the disk up.
const FILLER: &str = "filler";
const COPY_ATTEMPTS_MAX: usize = 10;
const PROBE_BYTES: u64 = 4 << 20;

/// The number of file systems that this process has created.
static MADE: AtomicUsize = AtomicUsize::new(0);

/// A mounted file system. Dropping it unmounts and removes the file system; the server on it must have stopped by then.
#[derive(Debug)]
pub struct SmallDisk {
    image: PathBuf,
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Creates a file system of `bytes` and mounts it at `mount_point`, which is created if necessary.
    pub fn for_test(mount_point: &Path, bytes: u64) -> Result<SmallDisk> {
        require("loop devices", probe)?;
        Self::mount(mount_point, bytes)
    }

    fn mount(mount_point: &Path, bytes: u64) -> Result<SmallDisk> {
        remove_stale()?;
        fs::create_dir_all(mount_point).with_context(|| format!("cannot create {}", mount_point.display()))?;
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let image = std::env::temp_dir().join(format!("{PREFIX}{}-{number}.img", std::process::id()));
        let file = File::create(&image).with_context(|| format!("cannot create {}", image.display()))?;
        // From here on, an error drops `disk`, which removes everything that was created.
        let disk = SmallDisk { image, mount_point: mount_point.to_owned() };
        file.set_len(bytes).with_context(|| format!("cannot extend {}", disk.image.display()))?;
        let (image, mount_point) = (text(&disk.image)?, text(&disk.mount_point)?);
        // No blocks are reserved for root: the servers in these tests run as root and could otherwise use them on a
        // full disk.
        run("mkfs.ext4", &["-q", "-F", "-m", "0", image])?;
        run("mount", &["-o", "loop", image, mount_point])?;
        Ok(disk)
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// The free space in bytes.
    pub fn free(&self) -> Result<u64> {
        let stat = statvfs(&self.mount_point);
        let stat = stat.with_context(|| format!("cannot get the free space of {}", self.mount_point.display()))?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    /// Fills the disk up until at most `left` bytes are free.
    pub fn fill(&self, left: u64) -> Result<()> {
        pace::reach_full_load();
        let path = self.mount_point.join(FILLER);
        let filler = File::options().create(true).append(true).open(&path);
        let filler = filler.with_context(|| format!("cannot open {}", path.display()))?;
        let mut step = u64::MAX;
        loop {
            let length = filler.metadata().context("cannot get the size of the filler")?.len();
            let more = self.free()?.saturating_sub(left).min(step);
            if more == 0 {
                return Ok(());
            }
            match fallocate(&filler, FallocateFlags::empty(), length, more) {
                Ok(()) => {}
                // The file system needs some of the free space itself.
                Err(Errno::NOSPC) => step = more / 2,
                Err(error) => return Err(error).context("cannot fill the disk"),
            }
        }
    }

    /// Frees the space that [`SmallDisk::fill`] used.
    pub fn give_back(&self) -> Result<()> {
        pace::reach_full_load();
        match fs::remove_file(self.mount_point.join(FILLER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error).context("cannot remove the filler"),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Loses all that has not reached the device, as a power failure does, and mounts the file system again. The server on
    /// it must have been killed.
    pub fn lose_power(&self) -> Result<()> {
        pace::reach_full_load();
        let copy = self.image.with_extension("copy.img");
        let image = text(&self.image)?;
        let mount_point = text(&self.mount_point)?;

        // The image lacks what is only in the page cache of the file system. The kernel may write that back at any time, so a
        // copy shows a single moment only if it equals the image afterwards.
        for _ in 0..COPY_ATTEMPTS_MAX {
            run("cp", &["--sparse=always", image, text(&copy)?])?;
            if run("cmp", &[image, text(&copy)?]).is_ok() {
                run("umount", &["--lazy", mount_point])?;
                fs::rename(&copy, image).context("cannot replace the image")?;
                return run("mount", &["-o", "loop", image, mount_point]).map(drop);
            }
        }
        remove(&copy, None)?;
        bail!("{image} keeps changing; end all processes that use it first")
    }

    /// Makes every write and fsync block until the returned guard is dropped.
    ///
    /// A blocked process cannot be killed. Declare the guard after the servers, so that it is dropped before them.
    pub fn freeze(&self) -> Result<Frozen> {
        pace::reach_full_load();
        run("fsfreeze", &["--freeze", text(&self.mount_point)?])?;
        Ok(Frozen { mount_point: self.mount_point.clone() })
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.image, Some(&self.mount_point)) {
            eprintln!("{error:#}");
        }
    }
}

/// A frozen file system. Dropping this value thaws it.
#[derive(Debug)]
pub struct Frozen {
    mount_point: PathBuf,
}

impl Drop for Frozen {
    fn drop(&mut self) {
        pace::reach_full_load();
        if let Err(error) = text(&self.mount_point).and_then(thaw) {
            eprintln!("{error:#}");
        }
    }
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))
}

fn thaw(mount_point: &str) -> Result<()> {
    run("fsfreeze", &["--unfreeze", mount_point]).map(drop)
}

/// Checks that this machine can mount and freeze images, by doing it.
fn probe() -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can mount file systems");
    let dir = tempfile::tempdir().context("cannot create a directory")?;
    let disk = SmallDisk::mount(dir.path(), PROBE_BYTES)?;
    disk.freeze().map(drop)
}

/// Unmounts a file system and removes its image. A process that still uses the file system keeps it until the process
/// exits.
fn remove(image: &Path, mount_point: Option<&Path>) -> Result<()> {
    if let Some(mount_point) = mount_point.filter(|path| is_mounted(path)) {
        run("umount", &["--lazy", text(mount_point)?])?;
    }
    match fs::remove_file(image) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error).context("cannot remove a disk's image"),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns the source and mount point of every mounted file system.
fn mounts() -> Vec<(String, PathBuf)> {
    let mounted = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let entry = |line: &str| {
        let mut words = line.split(' ');
        // Spaces are the only characters in our paths that the kernel escapes.
        Some((words.next()?.to_owned(), PathBuf::from(words.next()?.replace("\\040", " "))))
    };
    mounted.lines().filter_map(entry).collect()
}

fn is_mounted(path: &Path) -> bool {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    mounts().iter().any(|(_, mount_point)| *mount_point == path)
}

/// Thaws, unmounts and removes the file systems of test processes that no longer exist.
fn remove_stale() -> Result<()> {
    let ours =
        |image: &Path| image.file_name().and_then(|name| name.to_str()).is_some_and(|name| is_stale(name, PREFIX));
    for (source, mount_point) in mounts() {
        let Some(device) = source.strip_prefix("/dev/loop") else { continue };
        let backing = fs::read_to_string(format!("/sys/block/loop{device}/loop/backing_file")).unwrap_or_default();
        // The kernel adds this mark to an image that was removed while it was mounted.
        let image = PathBuf::from(backing.trim().trim_end_matches(" (deleted)"));
        if ours(&image) {
            // Thawing fails if the file system is not frozen, or if another test removes it at the same time.
            drop(thaw(text(&mount_point)?));
            if let Err(error) = remove(&image, Some(&mount_point)) {
                eprintln!("{error:#}");
            }
        }
    }
    let files = fs::read_dir(std::env::temp_dir()).context("cannot list the temporary directory")?;
    for image in files.filter_map(|file| Some(file.ok()?.path())).filter(|path| ours(path)) {
        remove(&image, None)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    const SIZE: u64 = 16 << 20;

    #[test]
    #[ignore = "needs root"]
    fn a_disk_is_filled_up_and_freed_again() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = SmallDisk::for_test(&dir.path().join("data"), SIZE).expect("a disk");
        let before = disk.free().unwrap();
        disk.fill(1 << 20).unwrap();
        assert!(disk.free().unwrap() <= 1 << 20);
        disk.fill(0).unwrap();
        let full = fs::write(disk.path().join("file"), vec![1; 64 << 10]).expect_err("there is no space");
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        disk.give_back().unwrap();
        assert!(disk.free().unwrap() >= before - (1 << 20));
        fs::write(disk.path().join("file"), vec![1; 64 << 10]).unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn a_write_to_a_frozen_disk_blocks_until_it_is_thawed() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = SmallDisk::for_test(dir.path(), SIZE).expect("a disk");
        let mut file = File::create(disk.path().join("file")).unwrap();
        let frozen = disk.freeze().unwrap();
        let (done, written) = mpsc::channel();
        let writer = std::thread::spawn(move || {
            file.write_all(b"x").unwrap();
            done.send(()).unwrap();
        });
        assert!(written.recv_timeout(Duration::from_millis(300)).is_err());
        drop(frozen);
        written.recv_timeout(Duration::from_secs(10)).expect("the write continues");
        writer.join().unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn dropping_a_disk_removes_everything() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = SmallDisk::for_test(dir.path(), SIZE).expect("a disk");
        let image = disk.image.clone();
        assert!(is_mounted(dir.path()) && image.exists());
        drop(disk);
        assert!(!is_mounted(dir.path()) && !image.exists());
    }
}
