//! Finds out whether a repository continues the WAL of a node, which shows that the node has gone back to a snapshot.
//!
//! This reads only names, timeline histories and the newest manifest, because a starting server waits for the result.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_types::{Position, SegmentSize, TimelineId};

use super::ArchivedHistory;
use super::archive::Archive;
use crate::repository::{Conflict, Repository, RepositoryError, latest_of};

/// All that a node has.
#[derive(Debug, Clone, Copy)]
pub struct LocalWal<'a> {
    /// It includes the timeline of `end`.
    pub history: &'a [HistoryEntry],
    pub end: Position,
    /// The newest timeline that the node may have been promoted for, even if `history` lacks it.
    pub promised: TimelineId,
    pub segment_size: SegmentSize,
}

/// What a repository has after the WAL of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Continuation {
    /// A description for the error message.
    pub what: String,
    /// The archived WAL does not lead there from the end of the node.
    pub needs_restore: bool,
}

impl LocalWal<'_> {
    /// What the backups in `repository` or the WAL in `archive` have after the end of this WAL. `None` if they have nothing,
    /// or if the node has a timeline or WAL of its own.
    pub async fn continuation_in(
        self,
        repository: &Repository,
        archive: &Repository,
    ) -> Result<Option<Continuation>, RepositoryError> {
        match repository.check_undisputed().await {
            // The same positions may hold other commits there.
            Err(RepositoryError::Disputed { .. }) => return Ok(None),
            checked => checked?,
        }
        let archived = ArchivedHistory::read(archive, latest_of(self.history)).await?.history;
        if Conflict::between(&archived, self.history).is_some() {
            return Ok(None);
        }

        let history = std::cmp::max_by_key(self.history, &archived, |history| history.len());
        let Ok(timelines) = timeline_history(history) else { return Ok(None) };
        if timelines.position(self.end) < self.end.lsn {
            return Ok(None);
        }

        let mut reader = Archive::along(archive.clone(), self.segment_size, Arc::new(timelines));
        // Without the newest part of a copy, the complete segments still count.
        reader.add_received().await.ok();
        let later = reader.locate(self.end.lsn).await?;
        if later.end() > self.end.lsn || later.missing.is_some() {
            return Ok(Some(Continuation {
                what: format!("WAL after {}", self.end.lsn),
                needs_restore: later.missing.is_some(),
            }));
        }
        if latest_of(history) > self.promised {
            return Ok(Some(Continuation { what: format!("timeline {}", latest_of(history)), needs_restore: false }));
        }

        let Some(newest) = repository.manifest_names().await?.pop() else { return Ok(None) };
        let backup = repository.manifest_named(&newest).await?;
        let later = backup.filter(|backup| backup.at.lsn > self.end.lsn && backup.lies_on(history));
        Ok(later.map(|backup| Continuation { what: format!("backup {}", backup.id), needs_restore: true }))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use object_store::memory::InMemory;
    use understudy_types::{Incarnation, Lsn, NodeId, SystemId, TimelineSwitch};
    use understudy_wal::segment::segment_file_name;

    use super::*;

    const SIZE: SegmentSize = SegmentSize::MIN;

    /// The middle of a segment.
    fn within(segment: u64) -> Lsn {
        Lsn::new(segment * SIZE.get() + SIZE.get() / 2)
    }

    fn promotion(timeline: u32, switch_lsn: Lsn, incarnation: u64) -> HistoryEntry {
        HistoryEntry {
            switch: TimelineSwitch {
                timeline: TimelineId::new(timeline),
                parent: TimelineId::new(timeline - 1),
                switch_lsn,
            },
            safe_lsn: switch_lsn,
            node: NodeId::new(1),
            incarnation: Incarnation::new(incarnation),
            reason: String::new(),
            time_ms: 0,
            rewind: None,
        }
    }

    /// The node's WAL ends within segment 3. The archive has the `segments`, each given by its timeline and number.
    async fn continuation(
        own: &[HistoryEntry],
        archived: &[HistoryEntry],
        segments: &[(u32, u64)],
    ) -> Option<Continuation> {
        let repository = Repository::in_store(Arc::new(InMemory::new()), SystemId::new(1));
        repository.put_histories(archived).await.unwrap();
        for &(timeline, number) in segments {
            let timeline = TimelineId::new(timeline);
            let name = segment_file_name(timeline, SIZE.segment_of(within(number)), SIZE);
            repository.put_segment(timeline, &name, Bytes::new()).await.unwrap();
        }

        let end = Position::new(latest_of(own), within(3));
        let local = LocalWal { history: own, end, promised: end.timeline, segment_size: SIZE };
        local.continuation_in(&repository, &repository).await.unwrap()
    }

    #[tokio::test]
    async fn later_wal_or_a_later_timeline_continues_a_node() {
        let own = [promotion(1, within(1), 1)];
        let restarted = [promotion(1, within(1), 1), promotion(2, within(3), 2)];
        let wal = |needs_restore| Some(Continuation { what: format!("WAL after {}", within(3)), needs_restore });

        assert_eq!(continuation(&own, &own, &[(1, 2)]).await, None);
        assert_eq!(continuation(&own, &own, &[(1, 2), (1, 3)]).await, wal(false));
        assert_eq!(continuation(&own, &own, &[(1, 9)]).await, wal(true), "an expiry has removed the WAL in between");
        assert_eq!(continuation(&own, &restarted, &[(2, 3)]).await, wal(false));
        assert_eq!(continuation(&own, &restarted, &[]).await.unwrap().what, "timeline 2");
    }

    #[tokio::test]
    async fn a_node_with_wal_or_a_timeline_of_its_own_is_not_continued() {
        let first = [promotion(1, within(1), 1)];
        let restarted = |incarnation| [promotion(1, within(1), 1), promotion(2, within(2), incarnation)];

        assert_eq!(continuation(&first, &restarted(2), &[(2, 2), (2, 3)]).await, None);
        assert_eq!(continuation(&restarted(3), &restarted(2), &[(2, 2), (2, 3)]).await, None);
        assert_eq!(continuation(&restarted(2), &first, &[(1, 2), (1, 3)]).await, None, "a failover took these back");
    }
}
