//! The file IO of the data directory. All of it goes through two traits, so that tests can simulate power loss,
//! torn writes and IO errors without any special code in production.
//!
//! The traits promise only what POSIX guarantees. A write is durable once `sync_data` of its file has returned.
//! A created, renamed or removed name is durable once `sync_dir` of its directory has returned. Nothing else is
//! durable, and unsynced changes may reach the disk in any order. Writes are positional (`pwrite`) and never go
//! through a memory map, which would hide IO errors.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use understudy_types::file_fault::is_eio;

pub use crate::real::{ReadOnlyFiles, RealFiles};

/// A read that fails with EIO again after this pause has found damage.
pub const EIO_PAUSE: Duration = Duration::from_secs(1);

/// The size of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    pub total: u64,
    /// What this process can still use.
    pub free: u64,
}

/// The operations on files and directories.
pub trait Files: Send + Sync + 'static {
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Creates an empty file and replaces an existing one.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Renames a file atomically and replaces an existing file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    /// The names of the files in a directory, sorted. Names that are not UTF-8 are skipped, as this program
    /// creates none.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates a directory and its parents durably, if they do not exist.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// The file system that contains a directory.
    fn space(&self, dir: &Path) -> io::Result<Space>;
}

pub trait File: Send + Sync {
    /// Reads at most `buffer.len()` bytes at `offset`. Returns zero at the end of the file.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`, which may lie beyond the end. After an error, some of the bytes may
    /// have been written.
    fn write_all_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes the file's bytes and its size durable (`fdatasync`).
    ///
    /// After an error, everything written since the last successful call must be considered lost: a second call
    /// may report success without having written anything.
    fn sync_data(&self) -> io::Result<()>;

    fn size(&self) -> io::Result<u64>;
}

/// Reads until `buffer` is full or the file ends. Returns the number of bytes.
pub fn read_full_at(file: &dyn File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let mut done = 0;
    let mut has_failed = false;
    while done < buffer.len() {
        match file.read_at(offset + done as u64, &mut buffer[done..]) {
            Ok(0) => break,
            Ok(count) => done += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if is_eio(&error) && !has_failed => {
                has_failed = true;
                std::thread::sleep(EIO_PAUSE);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

/// The content of a small file; `None` if it does not exist.
pub fn read_file(files: &dyn Files, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match files.open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let size = usize::try_from(file.size()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; size];
    let count = read_full_at(&*file, 0, &mut bytes)?;
    bytes.truncate(count);
    Ok(Some(bytes))
}

/// Replaces the content of a small file atomically and durably: after a crash the file has either the old or
/// the new content.
///
/// The new content goes into a temporary file in the same directory, which is synced and renamed.
pub fn replace_file(files: &dyn Files, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = temporary_of(path);
    let file = files.create(&temporary)?;
    file.write_all_at(0, bytes)?;
    file.sync_data()?;
    drop(file);
    files.rename(&temporary, path)?;
    files.sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// The name of a file until it is complete.
pub(crate) fn temporary_of(path: &Path) -> std::path::PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    name.into()
}

/// Whether the file is incomplete because the process that created it has ended.
pub(crate) fn is_temporary(name: &str) -> bool {
    name.ends_with(".tmp")
}
