//! Lets a watch resume from a position whose history is gone, if its keys have provably not changed since.
//!
//! Take the last change of a key between two positions. If it is a put, a read at the second position shows a version after the
//! first. If it is a deletion, the store's summary of deletions reports it. Without either, there was no change at all.

use understudy_api::error::{Reason, RpcError};
use understudy_engine::Engine;
use understudy_rules::access::Caller;
use understudy_rules::writes::Flow;
use understudy_store::{KeyRange, Order, Values};
use understudy_types::{Lsn, Position, WatchExt};

use super::OPERATION;
use crate::Database;

/// The GC horizon may pass the position that is being read.
const ATTEMPTS_MAX: usize = 3;

/// From here on, the node has both the WAL and the old versions.
fn history_start(engine: &Engine) -> Lsn {
    let horizon = engine.store().horizon().versions_below;
    if engine.check_changes_kept(horizon).is_ok() { horizon } else { engine.wal().first() }
}

impl Database {
    /// A position after which a watch of `ranges` gets the same changes as after `after`, within the history if possible.
    /// The caller must know that no rewind has abandoned `after`.
    pub async fn skip_quiet(
        &self,
        caller: &Caller,
        ranges: &[KeyRange],
        after: Position,
    ) -> Result<Position, RpcError> {
        let engine = self.reads.engine(OPERATION)?;
        if after.lsn >= history_start(&engine) {
            return Ok(after);
        }

        // The newest position saves reading the WAL. The oldest one also serves a watch whose keys have changed recently.
        for attempt in 0..=ATTEMPTS_MAX {
            let visible = engine.visible().get();
            let lsn = if attempt == 0 { visible.lsn } else { history_start(&engine).min(visible.lsn) };
            let until = Position { lsn, ..visible };
            match self.is_unchanged(&engine, caller, ranges, after.lsn, until).await {
                Ok(true) if lsn > after.lsn => return Ok(until),
                Ok(_) if attempt > 0 => break,
                Err(error) if error.reason != Reason::PositionTooOld => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(after)
    }

    async fn is_unchanged(
        &self,
        engine: &Engine,
        caller: &Caller,
        ranges: &[KeyRange],
        after: Lsn,
        until: Position,
    ) -> Result<bool, RpcError> {
        for keys in ranges {
            let mut read =
                self.read_range(caller, Flow::Server, until, keys.clone(), (Order::Ascending, Values::Omit))?;
            let may_lack_keys = engine.store().may_have_deleted(keys, after, until.lsn);
            // A single key that still has its old version was not deleted, however busy its neighbours are.
            if may_lack_keys && keys.as_single().is_none() {
                return Ok(false);
            }

            while let Some(page) = read.next_page(usize::MAX).await? {
                if (may_lack_keys && page.is_empty()) || page.iter().any(|(item, _)| item.version.lsn > after) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
