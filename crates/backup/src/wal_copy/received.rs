use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use understudy_types::{FileError, Lsn, Position, SegmentNo, SegmentSize, TimelineHistory, TimelineId};
use understudy_wal::segment::{parse_segment_file_name, segment_file_name_at};
use understudy_wal::{OfflineLog, ReadOnlyFiles};

use super::WalCopyError;
use super::receive::check_unused;
use crate::repository::{Repository, RepositoryError, find_entry};

/// A running copy may remove a file while it is being read.
const ATTEMPTS_MAX: usize = 3;

/// The newest part of a copy, which may still grow, or the WAL of a node that takes its place in a restore.
#[derive(Debug, Clone)]
pub struct ReceivedWal {
    dir: PathBuf,
    /// Of this log. The cluster may have begun more timelines.
    history: TimelineHistory,
    first: Lsn,
    end: Position,
}

impl ReceivedWal {
    pub(crate) fn new(dir: PathBuf, history: TimelineHistory, first: Lsn, end: Position) -> Self {
        Self { dir, history, first, end }
    }

    /// `None` if nobody copies WAL to this repository. Blocks on IO.
    pub fn find(repository: &Repository) -> Result<Option<Self>, WalCopyError> {
        let Some(dir) = repository.received_dir() else { return Ok(None) };
        let failed = |source| FileError::of("find", &dir)(source);
        if find_entry(&dir).map_err(failed)?.is_none() {
            return Ok(None);
        }

        let mut found = Self::read_log(&dir);
        for _ in 1..ATTEMPTS_MAX {
            if found.is_ok() {
                break;
            }
            found = Self::read_log(&dir);
        }
        found
    }

    fn read_log(dir: &Path) -> Result<Option<Self>, WalCopyError> {
        let Some(log) = OfflineLog::find(Arc::new(ReadOnlyFiles), dir.to_owned())? else {
            return check_unused(dir).map(|()| None);
        };
        let size = log.segment_size();
        // A record always begins at the start of a segment.
        let from = size.start_of(size.segment_of(log.watermark())).max(log.first());
        let end = log.visit(from, |_| ControlFlow::Continue(()))?.lsn;
        let (history, first) = (log.history().clone(), log.first());
        let timeline = history.timeline_at(Lsn::new(end.get().saturating_sub(1))).unwrap_or_default();
        Ok(Some(Self { dir: dir.to_owned(), history, first, end: Position::new(timeline, end) }))
    }

    pub(crate) fn history(&self) -> &TimelineHistory {
        &self.history
    }

    /// The timeline of the last record.
    pub fn timeline(&self) -> TimelineId {
        self.end.timeline
    }

    /// The first position.
    pub fn first(&self) -> Lsn {
        self.first
    }

    /// The end of the part that lies on `followed`, which is a part of the history `all` of the cluster.
    pub fn end_on(&self, followed: &TimelineHistory, all: &TimelineHistory) -> Lsn {
        let end = all.position(self.end);
        all.end_of(followed.latest()).map_or(end, |switch| end.min(switch))
    }

    /// The name of the file that contains a whole segment, and its timeline.
    pub fn file_of(&self, number: SegmentNo, size: SegmentSize) -> Option<(String, TimelineId)> {
        let begin = size.start_of(number);
        if begin < self.first || begin >= self.end.lsn {
            return None;
        }
        let name = segment_file_name_at(&self.history, begin, size);
        let (timeline, _) = parse_segment_file_name(&name, size)?;
        Some((name, timeline))
    }

    /// The content of a segment file; `None` if it was moved to the complete ones in the meantime.
    pub async fn read(&self, name: &str) -> Result<Option<Bytes>, RepositoryError> {
        let path = self.dir.join(name);
        match tokio::fs::read(&path).await {
            Ok(content) => Ok(Some(content.into())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(RepositoryError::Store {
                action: "read",
                object: path.display().to_string(),
                reason: error.to_string().into(),
            }),
        }
    }
}
