//! Locks a data directory as a server does, for commands that work without one.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use understudy_types::data_dir::LOCK;
use understudy_wal::files::{Files, RealFiles};

use crate::private;

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("{} is in use by another restore or by a server; choose another directory", path.display())]
    Held { path: PathBuf },
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// A verb.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Creates the directory if it is missing. The lock is released when the file is closed.
pub(crate) fn lock(data_dir: &Path) -> Result<File, LockError> {
    let failed = |action, path: &Path, source| LockError::Io { action, path: path.to_owned(), source };
    RealFiles.create_dir_all(data_dir).map_err(|error| failed("create", data_dir, error))?;
    private::restrict(data_dir).map_err(|error| failed("protect", data_dir, error))?;

    let path = data_dir.join(LOCK);
    let opened = File::options().create(true).truncate(false).write(true).open(&path);
    let file = opened.map_err(|error| failed("open", &path, error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(LockError::Held { path: data_dir.to_owned() }),
        Err(TryLockError::Error(error)) => Err(failed("lock", &path, error)),
    }
}
