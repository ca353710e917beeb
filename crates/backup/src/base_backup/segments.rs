//! The archived WAL segments, as expiry and verification see them.

use understudy_types::{SegmentNo, SegmentSize, TimelineId};
use understudy_wal::segment::parse_segment_file_name;

use crate::repository::{Repository, RepositoryError, StoredSegment};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ArchivedSegment {
    pub timeline: TimelineId,
    pub number: SegmentNo,
    pub stored: StoredSegment,
}

/// All archived segments in ascending order, timeline by timeline.
pub(super) async fn archived_segments(
    repository: &Repository,
    size: SegmentSize,
) -> Result<Vec<ArchivedSegment>, RepositoryError> {
    let mut found = Vec::new();
    for timeline in repository.timelines().await? {
        for stored in repository.stored_segments(timeline, None).await? {
            if let Some((_, number)) = parse_segment_file_name(&stored.name, size) {
                found.push(ArchivedSegment { timeline, number, stored });
            }
        }
    }
    Ok(found)
}
