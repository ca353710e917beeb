//! Reads single archived segments, for a running cluster that has removed them from its own WAL.

use std::sync::Arc;

use bytes::Buf;
use understudy_types::{Lsn, SegmentNo, SegmentSize, TimelineHistory, run_blocking};
use understudy_wal::DecodedRecord;

use super::archive::{Archive, Chunk};
use super::error::ArchiveError;
use crate::repository::Repository;

/// The records of a segment that were not taken yet.
pub struct ArchivedSegment(Chunk);

impl ArchivedSegment {
    /// `None` if the archive lacks this segment of `history`.
    pub async fn fetch(
        repository: Repository,
        history: TimelineHistory,
        segment_size: SegmentSize,
        number: SegmentNo,
    ) -> Result<Option<Self>, ArchiveError> {
        let history = Arc::new(history);
        let archive = Archive::along(repository, segment_size, history);
        let segment = archive.whole(number);
        let Some(content) = archive.repository.get_segment(segment.timeline, &segment.name).await? else {
            return Ok(None);
        };

        let chunk = run_blocking(move || archive.delivered(number, content, Lsn::INVALID)).await?;
        Ok(Some(Self(chunk)))
    }

    /// Whether the record after `lsn` is among the remaining ones.
    pub fn continues(&self, lsn: Lsn) -> bool {
        lsn.checked_since(self.0.start).is_some_and(|offset| offset < self.0.bytes.len() as u64)
    }

    /// Takes the records that end after `after`, until they have `bytes_min` bytes. Earlier ones are dropped.
    pub fn take(&mut self, after: Lsn, bytes_min: u64) -> Result<Vec<DecodedRecord>, ArchiveError> {
        let mut records = Vec::new();
        let mut end = self.0.start;
        for record in self.0.records() {
            let record = record?;
            end = record.end;
            if end > after {
                records.push(record);
            }
            if end.saturating_since(after) >= bytes_min {
                break;
            }
        }

        self.0.bytes.advance(usize::try_from(end.saturating_since(self.0.start)).expect("within a segment"));
        self.0.start = end;
        Ok(records)
    }
}
