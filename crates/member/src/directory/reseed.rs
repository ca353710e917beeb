//! An operator's order to seed this node again, as the files `seed/order` and `reseeded` store it.

use std::path::Path;

use serde::{Deserialize, Serialize};
use understudy_types::{FileError, Generation, SystemId};
use understudy_wal::files::RealFiles;
use understudy_wal::small_file;

use crate::directory::identity::DataDirError;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Order {
    /// Generations begin anew in a recovered cluster.
    pub system_id: SystemId,
    pub ordered_at: Generation,
    /// That of the node during the seed.
    pub damage_epoch: u64,
}

impl Order {
    /// Without the file, an order is at worst carried out again. Blocks on IO.
    pub fn read(path: &Path) -> Result<Option<Self>, DataDirError> {
        Ok(small_file::read(&RealFiles, path).map_err(FileError::of("read", path))?.intact())
    }
}
