//! Why nothing can be salvaged. Damage is no error here, but a [loss](super::Salvage::losses).

use std::path::PathBuf;

use understudy_store::StoreError;
use understudy_types::FileError;

use crate::lock::LockError;

#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error("cannot find a store or a WAL in {}; give the data directory of a member", path.display())]
    NoData { path: PathBuf },
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("cannot salvage the data")]
    Store(#[from] StoreError),
}
