//! Decides whether an upstream may serve the [`Start`] of a standby.

use understudy_types::{Lsn, TimelineId};
use understudy_wal::segment::segment_file_name_at;

use super::Upstream;
use crate::error::Refusal;
use crate::message::Start;

pub(super) fn check(upstream: &Upstream, start: &Start) -> Result<(), Refusal> {
    check_identity(upstream, start)?;
    check_position(upstream, start)?;
    start.fetch.map_or(Ok(()), |range| check_fetch(upstream, start.start_lsn, range.election, range.until))
}

fn check_identity(upstream: &Upstream, start: &Start) -> Result<(), Refusal> {
    if start.system_id != upstream.system_id {
        return Err(Refusal::SystemId { standby: start.system_id, upstream: upstream.system_id });
    }
    if start.wal_format_version != upstream.format.version {
        return Err(Refusal::FormatVersion { standby: start.wal_format_version, upstream: upstream.format.version });
    }
    let (standby_bytes, upstream_bytes) = (start.segment_size_bytes, upstream.format.segment_size.get());
    if standby_bytes != upstream_bytes {
        return Err(Refusal::SegmentSize { standby_bytes, upstream_bytes });
    }
    if start.node == upstream.node {
        return Err(Refusal::Itself { node: start.node });
    }
    Ok(())
}

/// Checks that the standby's WAL is a prefix of the upstream's history and that the next WAL still exists.
fn check_position(upstream: &Upstream, start: &Start) -> Result<(), Refusal> {
    let (timeline, start_lsn, latest) = (start.timeline, start.start_lsn, upstream.history.latest());
    if timeline != TimelineId::NONE && upstream.history.switch_to(timeline).is_none() {
        return Err(Refusal::UnknownTimeline { timeline, latest });
    }
    let log_start = upstream.format.segment_size.log_start();
    if start_lsn < log_start {
        return Err(Refusal::BeforeLog { start_lsn, log_start });
    }
    match upstream.history.end_of(timeline) {
        Some(fork_lsn) if fork_lsn < start_lsn => Err(Refusal::PastFork { timeline, start_lsn, fork_lsn, latest }),
        Some(_) | None if start_lsn > upstream.end => {
            Err(Refusal::PastEnd { timeline, start_lsn, end_lsn: upstream.end })
        }
        Some(_) | None if start_lsn < upstream.first => {
            let segment = segment_file_name_at(&upstream.history, start_lsn, upstream.format.segment_size);
            Err(Refusal::Removed { start_lsn, first: upstream.first, segment })
        }
        Some(_) | None => Ok(()),
    }
}

fn check_fetch(upstream: &Upstream, start_lsn: Lsn, election: TimelineId, until: Lsn) -> Result<(), Refusal> {
    if upstream.sealed != election {
        return Err(Refusal::NotSealed { election, sealed: upstream.sealed });
    }
    if start_lsn > until {
        return Err(Refusal::FetchBackwards { start_lsn, until });
    }
    if until > upstream.end {
        return Err(Refusal::FetchPastEnd { until, end_lsn: upstream.end });
    }
    Ok(())
}
