//! A segment on its way to the archive.

use std::path::PathBuf;

use bytes::Bytes;
use understudy_types::{Lsn, SegmentNo, TimelineHistory, TimelineId, run_blocking};
use understudy_wal::segment::{SEGMENT_HEADER_BYTES, SegmentHeader, parse_segment_file_name, segment_file_name_at};
use understudy_wal::{DecodeError, Decoder, TooNew};

use super::WalSource;

pub(crate) struct Segment {
    /// Of the file.
    pub name: String,
    pub path: PathBuf,
    /// The last one in the segment.
    pub timeline: TimelineId,
    number: SegmentNo,
}

impl Segment {
    /// The segment that begins at `start`.
    pub fn at(start: Lsn, history: &TimelineHistory, source: &WalSource) -> Self {
        let size = source.segment_size;
        let name = segment_file_name_at(history, start, size);
        let timeline = parse_segment_file_name(&name, size).map_or(TimelineId::NONE, |(timeline, _)| timeline);
        Self { path: source.dir.join(&name), name, timeline, number: size.segment_of(start) }
    }

    /// Reads the file and checks that it is complete and undamaged. Also returns the time of its last record.
    pub async fn read(&self, source: &WalSource, history: &TimelineHistory) -> Result<(Bytes, i64), String> {
        let failed = |reason: String| format!("cannot archive {}: {reason}", self.path.display());
        let content = Bytes::from(tokio::fs::read(&self.path).await.map_err(|error| failed(error.to_string()))?);
        let header = SegmentHeader {
            system_id: source.system_id,
            timeline: self.timeline,
            segment: self.number,
            segment_size: source.segment_size,
        };

        let history = history.clone();
        let check =
            move || check_records(&header, &history, &content, header.segment_size.get()).map(|us| (content, us));
        run_blocking(check).await.map_err(|error| failed(error.to_string()))
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BadSegment {
    #[error("{0}")]
    Damaged(String),
    #[error(transparent)]
    TooNew(TooNew),
}

/// Checks that `content` is the first `bytes` of a segment file, with valid records up to there. Returns the time of the last one,
/// as Unix time in microseconds.
pub(crate) fn check_records(
    header: &SegmentHeader,
    history: &TimelineHistory,
    content: &Bytes,
    bytes: u64,
) -> Result<i64, BadSegment> {
    header.check(content).map_err(|error| BadSegment::Damaged(error.to_string()))?;

    // The decoder expects the header of the wire format, which may name another timeline.
    let begin = header.segment_size.start_of(header.segment);
    let records = content.slice(SEGMENT_HEADER_BYTES as usize..);
    let mut at = begin.advance(SEGMENT_HEADER_BYTES);
    let mut time_us = 0;
    for record in Decoder::new(header.system_id, header.segment_size, history).decode(at, &records) {
        match record {
            Ok(record) => (at, time_us) = (record.end, record.time_us),
            Err(DecodeError::TooNew(record)) => return Err(BadSegment::TooNew(record)),
            Err(error) => return Err(BadSegment::Damaged(error.to_string())),
        }
    }

    let end = begin.advance(bytes);
    if at == end { Ok(time_us) } else { Err(BadSegment::Damaged(format!("its records end at {at}, expected {end}"))) }
}
