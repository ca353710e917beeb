//! Reads the records of an archive that need not have a backup, for `understudy wal dump`.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;

use futures::StreamExt;
use understudy_types::{Lsn, SegmentSize, TimelineId};
use understudy_wal::DecodedRecord;
use understudy_wal::segment::parse_segment_file_name;

use super::archive::Archive;
use super::wal::timelines;
use super::{ArchiveError, ArchivedHistory};
use crate::repository::{Repository, RepositoryError};

/// Calls `visit` for the records along the latest timeline of `archive`. It begins with the segment of the record that ends at
/// `from`, or with the oldest segment if that is a later one. A hole or damage is an error, after the records before it.
pub async fn visit_archive(
    archive: &Repository,
    from: Lsn,
    mut visit: impl FnMut(DecodedRecord) -> ControlFlow<()>,
) -> Result<(), ArchiveError> {
    let ArchivedHistory { history, unusable_wal } = ArchivedHistory::read(archive, TimelineId::NONE).await?;
    if let Some(reason) = unusable_wal {
        return Err(ArchiveError::History { url: archive.url().to_owned(), reason });
    }

    let mut names = BTreeSet::new();
    let mut newest = None;
    for timeline in archive.timelines().await?.with_directory {
        let listed = archive.segments(timeline, None).await?;
        newest = listed.last().map(|name| (timeline, name.clone())).or(newest);
        names.extend(listed);
    }
    let Some((timeline, name)) = newest else { return Ok(()) };
    let size = size_of_segment(archive, timeline, name).await?;

    let wanted = size.segment_of(Lsn::new(from.get().saturating_sub(1)));
    let oldest = names.iter().filter_map(|name| Some(parse_segment_file_name(name, size)?.1)).min();
    let first = oldest.map_or(wanted, |oldest| oldest.max(wanted));
    let reader = Archive::along(archive.clone(), size, Arc::new(timelines(archive, &history)?));
    let range = reader.range(&names, size.start_of(first));
    let missing = range.missing.clone();

    let mut summaries = pin!(reader.scan(range, Lsn::MAX, Some));
    while let Some(summary) = summaries.next().await.transpose()? {
        if summary.found.into_iter().try_for_each(&mut visit).is_break() {
            return Ok(());
        }
        summary.damage.map_or(Ok(()), Err)?;
    }
    missing.map_or(Ok(()), |segment| Err(ArchiveError::Gap { segment }))
}

/// Without a backup, only a segment itself tells the size of segments.
async fn size_of_segment(
    archive: &Repository,
    timeline: TimelineId,
    name: String,
) -> Result<SegmentSize, RepositoryError> {
    let Some(content) = archive.get_segment(timeline, &name).await? else {
        return Err(RepositoryError::Missing { object: name });
    };
    SegmentSize::new(content.len() as u64)
        .map_err(|error| RepositoryError::Damaged { object: name, reason: error.to_string() })
}
