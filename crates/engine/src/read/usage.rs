//! How much space keys take. These reads block.

use understudy_store::usage::{Detail, Grouping, KeyUsage, UsageCounter};
use understudy_types::Lsn;

use crate::engine::Engine;
use crate::error::ReadError;

impl Engine {
    /// See [`understudy_store::Store::estimate_usage`]. It needs no history, so the horizon cannot make it fail.
    pub fn estimate_usage(&self, grouping: &Grouping, detail: Detail) -> Result<KeyUsage, ReadError> {
        self.store().estimate_usage(grouping, detail).map_err(|error| self.read_error(error.into()))
    }

    /// See [`understudy_store::Store::count_usage`].
    pub fn count_usage(&self, counter: &mut UsageCounter, at: Lsn) -> Result<bool, ReadError> {
        self.read_snapshot(at, |_| Ok(self.store().count_usage(counter, at)?))
    }
}
