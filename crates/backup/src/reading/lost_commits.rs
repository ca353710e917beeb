//! Searches the archive of a replaced cluster for commits that its replacement lacks.

use std::pin::pin;
use std::sync::Arc;

use futures::StreamExt;
use understudy_rules::state::HistoryEntry;
use understudy_types::{Lsn, NodeName, Position, SegmentSize, TimelineId};
use understudy_wal::{DecodedRecord, Record};

use super::archive::{Archive, Segment};
use super::node_archives::NodeArchives;
use super::wal::timelines;
use super::{ArchiveError, ArchivedHistory, ReachableEnd};
use crate::repository::{Conflict, Repository, latest_of};

/// The first commit of the old cluster that the new one lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostCommit {
    pub end: ReachableEnd,
    /// When its segment was stored, as Unix time in microseconds by the clock of the repository.
    pub archived_us: i64,
    /// The same for the first segment with any WAL after the fork.
    pub continued_us: i64,
    /// The node whose archive has it; `None` for the archive that the nodes share.
    pub archive_of: Option<NodeName>,
}

/// A search that can be repeated while the archive grows, and reads each segment once.
pub struct LostCommitSearch {
    /// Of the old cluster.
    repository: Repository,
    has_node_archives: bool,
    segment_size: SegmentSize,
    /// The timelines that the new cluster has inherited.
    inherited: Vec<HistoryEntry>,
    /// Where the new cluster has left them.
    fork: Position,
    /// The latest timeline of the old cluster at the last search, and how far that search has come.
    searched: (TimelineId, Lsn),
}

impl LostCommitSearch {
    /// `has_node_archives` stands for `archive_mode=always`.
    pub fn new(
        repository: Repository,
        has_node_archives: bool,
        segment_size: SegmentSize,
        inherited: Vec<HistoryEntry>,
        fork: Position,
    ) -> Self {
        let searched = (TimelineId::NONE, Lsn::INVALID);
        Self { repository, has_node_archives, segment_size, inherited, fork, searched }
    }

    /// `None` if nothing that is archived so far has changed a key after the fork.
    pub async fn run(&mut self) -> Result<Option<LostCommit>, ArchiveError> {
        let archive_of = self.furthest_node().await;
        let archive = match &archive_of {
            Some(node) => self.repository.clone().below(node.as_str()),
            None => self.repository.clone(),
        };
        let archived = ArchivedHistory::read(&archive, latest_of(&self.inherited)).await?.history;
        if Conflict::between(&archived, &self.inherited).is_some() {
            return Ok(None);
        }

        // A new timeline may replace WAL that was searched already.
        let timelines = timelines(&archive, std::cmp::max_by_key(&self.inherited, &archived, |it| it.len()))?;
        let fork = timelines.position(self.fork);
        if self.searched.0 != timelines.latest() {
            self.searched = (timelines.latest(), fork);
        }

        let reader = Archive::along(archive, self.segment_size, Arc::new(timelines));
        let range = reader.locate(self.searched.1).await?;
        let segments = range.segments.clone();
        let mut summaries = pin!(reader.scan(range, Lsn::MAX, end_of_change));
        for segment in segments {
            let Some(summary) = summaries.next().await.transpose()? else { break };
            if let Some(&end) = summary.found.first() {
                let archived_us = stored_at_us(&reader.repository, &segment).await?;
                let first = reader.whole(self.segment_size.segment_of(fork));
                let continued_us = stored_at_us(&reader.repository, &first).await?;
                return Ok(Some(LostCommit { end, archived_us, continued_us, archive_of }));
            }
            summary.damage.map_or(Ok(()), Err)?;
            self.searched.1 = summary.last.map_or(self.searched.1, |last| last.lsn);
        }
        Ok(None)
    }

    async fn furthest_node(&self) -> Option<NodeName> {
        if !self.has_node_archives {
            return None;
        }
        let mut all = NodeArchives::compare(&self.repository, &self.inherited, self.segment_size, self.fork.lsn).await;
        all.ends.pop()?.node
    }
}

/// An idle cluster also makes commits, but those change no key.
fn end_of_change(record: DecodedRecord) -> Option<ReachableEnd> {
    let changes_keys = matches!(&record.record, Record::Commit(commit) if !commit.ops.is_empty());
    changes_keys.then_some(ReachableEnd { lsn: record.end, time_us: record.time_us })
}

async fn stored_at_us(archive: &Repository, segment: &Segment) -> Result<i64, ArchiveError> {
    let listed = archive.stored_segments(segment.timeline, Some(&segment.name)).await?;
    let found = listed.into_iter().find(|listed| listed.name == segment.name);
    found.map(|listed| listed.modified_us).ok_or_else(|| ArchiveError::Gap { segment: segment.name.clone() })
}
