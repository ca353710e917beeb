//! What the visible WAL consists of: padding, housekeeping, or records that the archive must get in time (INV-NO-COST).
//!
//! All of this follows from the WAL, so it is the same after a promotion or a restart. The applier notes what it applies.
//! The checkpointer reads the WAL from before the start of the engine, backwards and only as far as consumers need it.

use understudy_rules::retention::Padding;
use understudy_types::{Lsn, SegmentSize, WatchExt};
use understudy_wal::{DecodedRecord, Record};

use crate::engine::Engine;
use crate::read::changes::read_records;
use crate::shared::Shared;
use crate::tables;

const READ_BYTES_MAX: usize = 1 << 20;

/// The first record of a segment that is not housekeeping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FirstWrite {
    pub segment_end: Lsn,
    pub time_us: i64,
}

#[derive(Debug)]
pub(crate) struct Contents {
    pub padding: Padding,
    /// Of the newest segment that has one. Only its changes wake those who watch the contents.
    pub first_write: Option<FirstWrite>,
}

impl Contents {
    pub(crate) fn at(lsn: Lsn) -> Self {
        Self { padding: Padding::at(lsn), first_write: None }
    }

    /// Adds the next records, and returns whether `first_write` has changed.
    pub(crate) fn note(&mut self, records: &[DecodedRecord], size: SegmentSize) -> bool {
        let before = self.first_write;
        for decoded in records {
            self.padding.push(decoded.end, matches!(decoded.record, Record::Filler));
            if self.first_write.is_none_or(|first| first.segment_end < decoded.end) && !is_housekeeping(&decoded.record)
            {
                let segment_end = size.start_of(size.segment_of(decoded.start).next());
                self.first_write = Some(FirstWrite { segment_end, time_us: decoded.time_us });
            }
        }
        self.first_write != before
    }

    fn prepend(&mut self, earlier: Self) {
        let segment_end = |contents: &Self| contents.first_write.map(|first| first.segment_end);
        if segment_end(&earlier) >= segment_end(self) {
            self.first_write = earlier.first_write;
        }
        self.padding.prepend(earlier.padding);
    }
}

/// Whether a cluster writes such records while no client changes anything, and a restore loses nothing without them.
fn is_housekeeping(record: &Record) -> bool {
    match record {
        Record::Filler | Record::GcHorizon(_) => true,
        Record::Commit(commit) => {
            commit.ops.is_empty() && commit.request_id.is_none() && commit.system.iter().all(tables::is_housekeeping)
        }
        // A restore follows a timeline only once the archive has a segment of it.
        Record::EndOfRecovery { .. } | Record::Noop | Record::RestorePoint(_) => false,
    }
}

/// Reads one more segment of the WAL from before the start, if the contents do not reach back to the segment of `floor` and
/// to the start of the newest one. Returns whether it did. Blocks on IO.
pub(crate) fn read_earlier(shared: &Shared, floor: Option<Lsn>) -> bool {
    let size = shared.config.segment_size;
    let oldest = shared.wal.first();
    shared.contents.send_if_modified(|contents| {
        contents.padding.forget_before(oldest);
        false
    });

    let known = shared.contents.with(|contents| contents.padding.known());
    let wanted = floor.unwrap_or(Lsn::MAX).min(known.end).max(oldest);
    if known.start <= size.start_of(size.segment_of(wanted)) {
        return false;
    }

    let segment = size.segment_of(Lsn::new(known.start.get() - 1));
    let mut earlier = Contents::at(size.start_of(segment));
    while earlier.padding.known().end < known.start {
        match read_records(&shared.wal, earlier.padding.known().end, known.start, READ_BYTES_MAX) {
            Ok(records) => {
                earlier.note(&records, size);
            }
            // Whoever needs these records reports the damage. Here, they count as old writes.
            Err(error) => {
                tracing::debug!(%error, "cannot look for padding in old wal");
                earlier.padding.push(known.start, false);
                earlier.first_write = Some(FirstWrite { segment_end: size.start_of(segment.next()), time_us: 0 });
            }
        }
    }
    shared.contents.send_modify(|contents| contents.prepend(earlier));
    true
}

impl Engine {
    /// Whether the safe WAL from `lsn` on is only an incomplete segment with housekeeping, which `archive_timeout` does not
    /// end. Never blocks.
    pub fn is_only_housekeeping_from(&self, lsn: Lsn) -> bool {
        let size = self.wal().segment_size();
        let safe = self.shared().safe.get();
        self.shared().contents.with(|contents| {
            let known = contents.padding.known();
            size.segment_of(lsn) == size.segment_of(safe)
                && known.start <= lsn
                && safe <= known.end
                && contents.first_write.is_none_or(|first| first.segment_end <= lsn)
        })
    }
}
