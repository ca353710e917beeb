//! Which WAL must be kept (INV-RETAIN).
//!
//! | needed by | from |
//! |---|---|
//! | redo after a crash | the position up to which the store is durable |
//! | `wal_keep_size` | this many bytes before the end, for standbys that return |
//! | watches | the GC horizon, but at most `max_slot_wal_keep_size` before the end, and only while the disk has room |
//! | others, such as nodes that are being seeded | the lowest LSN that they have requested |
//!
//! ```text
//! others need 0/05800000   redo 0/09000000   the WAL ends at 0/0A000000, 16 MiB are kept
//! floor = min(0/05800000, 0/09000000, 0/0A000000 - 0/01000000) = 0/05800000
//! ```
//!
//! The checkpointer of the engine runs this on every node, in every role. The WAL is removed in whole segments below
//! the floor, so up to one segment more is kept. If the store has nothing durable, or another user requested an invalid
//! LSN, all WAL is kept.

use understudy_types::Lsn;

use crate::disk::DiskSpace;

/// The input of [`retention_floor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionNeeds {
    /// The position up to which the store is durable; invalid if nothing is.
    pub redo: Lsn,
    /// The flushed end of the WAL.
    pub wal_end: Lsn,
    /// The setting `wal_keep_size`: at least this much WAL is kept.
    pub wal_keep_size_bytes: u64,
    /// See [`watch_floor`].
    pub watches: Option<Lsn>,
    /// The lowest LSN from which others need WAL; `None` if there are none.
    pub others: Option<Lsn>,
}

/// The lowest LSN that is still needed. All WAL from here on must be kept.
pub fn retention_floor(needs: &RetentionNeeds) -> Lsn {
    let RetentionNeeds { redo, wal_end, wal_keep_size_bytes, watches, others } = *needs;
    let kept = Lsn::new(wal_end.get().saturating_sub(wal_keep_size_bytes));
    watches.into_iter().chain(others).fold(redo.min(kept), Lsn::min)
}

/// The LSN from which WAL is kept for watches; `None` if none is kept. A client can read at any position from the GC
/// horizon on, and must be able to watch what has changed since. `bytes_max` is the setting `max_slot_wal_keep_size`.
pub fn watch_floor(horizon: Lsn, wal_end: Lsn, bytes_max: u64, space: &DiskSpace) -> Option<Lsn> {
    let bound = Lsn::new(wal_end.get().saturating_sub(bytes_max));
    (bytes_max > 0 && space.allows_wal_for_watches()).then_some(horizon.max(bound))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The definition, for a single byte.
    fn is_needed(byte: u64, needs: &RetentionNeeds) -> bool {
        let for_redo = byte >= needs.redo.get();
        let for_keep_size = byte + needs.wal_keep_size_bytes >= needs.wal_end.get();
        let for_others = needs.others.is_some_and(|from| byte >= from.get());
        let for_watches = needs.watches.is_some_and(|from| byte >= from.get());
        for_redo || for_keep_size || for_watches || for_others
    }

    proptest! {
        /// INV-RETAIN: exactly the needed WAL is kept.
        #[test]
        fn the_floor_separates_needed_from_unneeded_wal(
            redo in 0_u64..200,
            wal_end in 0_u64..200,
            wal_keep_size_bytes in 0_u64..250,
            watches in proptest::option::of(0_u64..250),
            others in proptest::option::of(0_u64..250),
        ) {
            let (redo, wal_end) = (Lsn::new(redo), Lsn::new(wal_end));
            let (watches, others) = (watches.map(Lsn::new), others.map(Lsn::new));
            let needs = RetentionNeeds { redo, wal_end, wal_keep_size_bytes, watches, others };
            let floor = retention_floor(&needs).get();
            for byte in 0..300 {
                prop_assert_eq!(is_needed(byte, &needs), byte >= floor, "byte {} of {:?}", byte, needs);
            }
        }
    }

    #[test]
    fn watches_keep_wal_from_the_horizon_within_the_limit_and_the_free_space() {
        let floor = |horizon, bytes_max, free_bytes| {
            let space = DiskSpace::with_reserve(100).measured(free_bytes);
            watch_floor(Lsn::new(horizon), Lsn::new(1_000), bytes_max, &space).map(Lsn::get)
        };
        assert_eq!(floor(700, 500, 200), Some(700));
        assert_eq!(floor(300, 500, 200), Some(500));
        assert_eq!(floor(0, 5_000, 200), Some(0), "a young cluster has no horizon yet");
        assert_eq!((floor(700, 0, 200), floor(700, 500, 199)), (None, None));
    }

    #[test]
    fn each_need_can_determine_the_floor() {
        let needs = RetentionNeeds {
            redo: Lsn::new(900),
            wal_end: Lsn::new(1_000),
            wal_keep_size_bytes: 50,
            watches: Some(Lsn::new(910)),
            others: Some(Lsn::new(920)),
        };
        assert_eq!(retention_floor(&needs), Lsn::new(900));
        assert_eq!(retention_floor(&RetentionNeeds { wal_keep_size_bytes: 300, ..needs }), Lsn::new(700));
        assert_eq!(retention_floor(&RetentionNeeds { others: Some(Lsn::new(10)), ..needs }), Lsn::new(10));
        assert_eq!(retention_floor(&RetentionNeeds { redo: Lsn::INVALID, ..needs }), Lsn::INVALID);
        assert_eq!(retention_floor(&RetentionNeeds { wal_keep_size_bytes: u64::MAX, ..needs }), Lsn::INVALID);
    }
}
