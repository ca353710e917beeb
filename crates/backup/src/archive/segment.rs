//! A segment on its way to the archive.

use std::path::PathBuf;

use bytes::Bytes;
use understudy_types::{Lsn, SegmentNo, TimelineHistory, TimelineId, run_blocking};
use understudy_wal::Decoder;
use understudy_wal::segment::{SEGMENT_HEADER_BYTES, SegmentHeader, parse_segment_file_name, segment_file_name_at};

use super::WalSource;

pub(crate) struct Segment {
    /// Of the file.
    pub name: String,
    pub path: PathBuf,
    /// The last one in the segment.
    pub timeline: TimelineId,
    number: SegmentNo,
    start: Lsn,
}

impl Segment {
    /// The segment that begins at `start`.
    pub fn at(start: Lsn, history: &TimelineHistory, source: &WalSource) -> Self {
        let size = source.segment_size;
        let name = segment_file_name_at(history, start, size);
        let timeline = parse_segment_file_name(&name, size).map_or(TimelineId::NONE, |(timeline, _)| timeline);
        Self { path: source.dir.join(&name), name, timeline, number: size.segment_of(start), start }
    }

    /// Reads the file and checks that it is complete and undamaged.
    pub async fn read(&self, source: &WalSource, history: &TimelineHistory) -> Result<Bytes, String> {
        let failed = |reason: String| format!("cannot archive {}: {reason}", self.path.display());
        let content = Bytes::from(tokio::fs::read(&self.path).await.map_err(|error| failed(error.to_string()))?);
        let header = SegmentHeader {
            system_id: source.system_id,
            timeline: self.timeline,
            segment: self.number,
            segment_size: source.segment_size,
        };
        let (start, end) = (self.start, self.start.advance(source.segment_size.get()));
        let decoder = Decoder::new(source.system_id, source.segment_size, history);
        let checked = run_blocking(move || {
            header.check(&content).map_err(|error| error.to_string())?;
            // The decoder expects the header of the wire format, which may name another timeline.
            let (mut at, records) =
                (start.advance(SEGMENT_HEADER_BYTES), content.slice(SEGMENT_HEADER_BYTES as usize..));
            for record in decoder.decode(at, &records) {
                at = record.map_err(|error| error.to_string())?.end;
            }
            if at == end { Ok(content) } else { Err(format!("its last record ends at {at}, expected {end}")) }
        });
        checked.await.map_err(failed)
    }
}
