//! Why nothing can be salvaged. Damage is no error here, but a [loss](super::Salvage::losses).

use std::io;
use std::path::{Path, PathBuf};

use understudy_store::StoreError;

use crate::lock::LockError;

#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error("cannot find a store or a WAL in {}; give the data directory of a member", path.display())]
    NoData { path: PathBuf },
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// A verb.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot salvage the data")]
    Store(#[from] StoreError),
}

impl SalvageError {
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }
}
