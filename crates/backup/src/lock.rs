//! Locks a data directory as a server does, for commands that work without one.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use understudy_types::FileError;
use understudy_types::data_dir::LOCK;
use understudy_wal::files::{Files, RealFiles};

use crate::private;

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("{} is in use by another restore or by a server; choose another directory", path.display())]
    Held { path: PathBuf },
    #[error(transparent)]
    Io(#[from] FileError),
}

/// Creates the directory if it is missing. The lock is released when the file is closed.
pub(crate) fn lock(data_dir: &Path) -> Result<File, LockError> {
    RealFiles.create_dir_all(data_dir).map_err(FileError::of("create", data_dir))?;
    private::restrict(data_dir).map_err(FileError::of("protect", data_dir))?;

    let path = data_dir.join(LOCK);
    let opened = File::options().create(true).truncate(false).write(true).open(&path);
    let file = opened.map_err(FileError::of("open", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(LockError::Held { path: data_dir.to_owned() }),
        Err(TryLockError::Error(error)) => Err(FileError::of("lock", &path)(error).into()),
    }
}
