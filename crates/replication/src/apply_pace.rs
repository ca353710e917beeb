//! Lets a standby apply steady WAL in batches, while nobody waits for it there. Waking the applier for a small commit costs more
//! than applying it.
//!
//! The safe LSN only reaches the log later, as it would over a slower network.

use understudy_types::Lsn;

const BATCH_MS: u64 = 5;
/// After a read or a watched commit, the standby applies each commit at once for this long.
const READER_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(crate) struct ApplyPace {
    deferred: Option<Lsn>,
    batch_ends_ms: u64,
    has_readers_until_ms: u64,
}

impl ApplyPace {
    pub fn note_reader(&mut self, now_ms: u64) {
        self.has_readers_until_ms = now_ms + READER_MS;
    }

    /// Returns the safe LSN that the log gets now. After `None`, another offer or [`Self::take`] must follow.
    pub fn offer(&mut self, safe: Lsn, now_ms: u64) -> Option<Lsn> {
        self.deferred = self.deferred.max(Some(safe));
        if (self.has_readers_until_ms..self.batch_ends_ms).contains(&now_ms) {
            return None;
        }

        self.batch_ends_ms = now_ms + BATCH_MS;
        self.take()
    }

    pub fn take(&mut self) -> Option<Lsn> {
        self.deferred.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When the log gets a safe LSN, of twelve that arrive a millisecond apart.
    fn passed(pace: &mut ApplyPace, from_ms: u64) -> Vec<u64> {
        (0..12).filter(|ms| pace.offer(Lsn::new(from_ms + ms), from_ms + ms).is_some()).collect()
    }

    #[test]
    fn commits_are_batched_only_without_readers() {
        let mut pace = ApplyPace::default();
        assert_eq!(passed(&mut pace, 100), [0, 5, 10]);
        assert_eq!(pace.take(), Some(Lsn::new(111)));

        pace.note_reader(112);
        assert_eq!(passed(&mut pace, 112).len(), 12);
        assert_eq!(pace.take(), None);
        assert_eq!(passed(&mut pace, 112 + READER_MS), [0, 5, 10]);
    }
}
