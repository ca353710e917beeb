//! The archive of the old cluster, which may have commits that the survivor lacks.

use std::path::Path;
use std::sync::Arc;

use understudy_backup::archive::ArchiveLocation;
use understudy_backup::reading::{ArchiveError, ArchivedHistory, archived_after};
use understudy_backup::repository::{Conflict, Repository, RepositoryError};
use understudy_backup::restore::{REPLAY_RETENTION, ReachableEnd, RestoreError, catch_up_with_received};
use understudy_engine::{Engine, RetentionSettings};
use understudy_rules::access::Access;
use understudy_rules::settings::Settings;
use understudy_rules::state::{ClusterState, HistoryEntry, timeline_history};
use understudy_types::{Lsn, SegmentSize, TimelineHistory};

/// What the archive adds to the data of a survivor.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ArchiveGain {
    /// The last archived record after the WAL of the survivor.
    pub until: Option<ReachableEnd>,
    /// Why a restore may have later commits.
    pub problem: Option<String>,
    /// The problem is that the archive in the repository cannot be replayed to its end.
    pub has_fault: bool,
    /// The repository shows that the cluster went on without the survivor, whether its commits can be replayed or not.
    pub is_behind: bool,
    /// The cluster may have changed its users without the survivor, and no repository has shown whether it did.
    pub users_unchecked: bool,
}

pub(super) struct OldArchive {
    /// In mode `always`, each node has one.
    archives: Vec<Repository>,
    /// The timelines that the survivor knows, and later ones from the archive.
    pub history: Vec<HistoryEntry>,
    /// The id and the end of the newest backup.
    backup: Option<(String, Lsn)>,
    problem: Option<String>,
    has_repository: bool,
    /// The cluster has opened a timeline of which the survivor does not know.
    has_later_timeline: bool,
    /// The users in the repository, if they are newer than those of the survivor. The error is about a damaged copy.
    pub access: Result<Option<Access>, String>,
    /// See [`ArchiveGain::users_unchecked`].
    pub users_unchecked: bool,
}

impl OldArchive {
    pub async fn open(state: &ClusterState, key_file: Option<&Path>) -> Self {
        let mut old = Self {
            archives: Vec::new(),
            history: state.history.clone(),
            backup: None,
            problem: None,
            has_repository: !state.settings.archive_url.is_empty(),
            has_later_timeline: false,
            access: Ok(None),
            users_unchecked: !state.access.is_unused(),
        };
        if old.has_repository {
            if let Err(error) = old.read(state, key_file).await {
                old.problem = Some(error.to_string());
            }
        } else if !state.settings.archive_command.is_empty() {
            old.problem =
                Some("archive_command has stored the WAL, and only a restore command can fetch it".to_owned());
        }
        old
    }

    async fn read(&mut self, state: &ClusterState, key_file: Option<&Path>) -> Result<(), RepositoryError> {
        let repository = Repository::of_state(state, key_file)?;
        let newer = repository.access(state.access.revision + 1).await;
        let has_read_users = newer.is_ok();
        self.access = match newer {
            Err(RepositoryError::DamagedAccess { object, reason }) => Err(format!(
                "{object} has newer users than this node and is damaged: {reason}; put a copy back, or move it away to accept the older users"
            )),
            Ok(found) => Ok(found),
            // The WAL may be readable all the same.
            Err(error) => {
                (self.users_unchecked, self.problem) = (true, Some(error.to_string()));
                Ok(None)
            }
        };
        repository.check_undisputed().await?;
        let with_data = state.members.values().filter(|member| member.kind.has_data());
        let mut places: Vec<_> =
            with_data.filter_map(|member| ArchiveLocation::of(state, &member.name, key_file)).collect();
        places.dedup();
        for archive in places.iter().filter_map(ArchiveLocation::repository) {
            let archive = archive?;
            match archive.check_archive().await {
                Err(RepositoryError::NoArchive { .. }) => continue,
                checked => checked?,
            }
            let ArchivedHistory { history, unusable_wal } =
                ArchivedHistory::read(&archive, state.timeline_history().latest()).await?;
            if Conflict::between(&history, &self.history).is_some() {
                self.problem = Some(format!("{} has another timeline history than this node", archive.url()));
                continue;
            }
            if history.len() > self.history.len() {
                self.history = history;
                self.has_later_timeline = true;
            }
            self.problem = self.problem.take().or(unusable_wal);
            self.archives.push(archive);
        }
        if self.archives.is_empty() {
            self.problem.get_or_insert_with(|| format!("{} has no archive of the cluster", repository.url()));
        } else if has_read_users {
            self.users_unchecked = false;
        }
        let timelines = self.timelines();
        let backups = repository.backups().await?.readable.into_iter();
        self.backup = backups.map(|backup| (backup.id, timelines.position(backup.at))).max_by_key(|(_, end)| *end);
        Ok(())
    }

    pub fn timelines(&self) -> TimelineHistory {
        timeline_history(&self.history).expect("the cluster state and ArchivedHistory have checked it")
    }

    /// What [`OldArchive::replay`] would add to WAL that ends at `end`.
    pub async fn preview(&self, end: Lsn, segment_size: SegmentSize) -> ArchiveGain {
        self.furthest(end, segment_size).await.1
    }

    /// The archive that continues furthest after `end`.
    async fn furthest(&self, end: Lsn, segment_size: SegmentSize) -> (Option<&Repository>, ArchiveGain) {
        let (history, mut found) = (Arc::new(self.timelines()), Vec::new());
        for archive in &self.archives {
            let (until, problem) = archived_after(archive.clone(), Arc::clone(&history), segment_size, end).await;
            let is_behind = until.is_some() || matches!(problem, Some(ArchiveError::Gap { .. }));
            found.push((
                Some(archive),
                ArchiveGain {
                    until,
                    is_behind,
                    problem: problem.as_ref().map(ArchiveError::without_advice),
                    ..ArchiveGain::default()
                },
            ));
        }
        let reach = |(_, gain): &(_, ArchiveGain)| (gain.until.map(|until| until.lsn), gain.problem.is_some());
        let (archive, mut gain) = found.into_iter().max_by_key(reach).unwrap_or_default();
        let end = gain.until.map_or(end, |until| until.lsn);
        let backup = self.backup.as_ref().filter(|(_, at)| *at > end);
        let backup = backup.map(|(id, at)| format!("backup {id} reaches further, up to {at}"));
        gain.is_behind |= backup.is_some() || self.has_later_timeline;
        gain.has_fault = gain.problem.is_some() || (self.problem.is_some() && self.has_repository);
        gain.problem = gain.problem.or(self.problem.clone()).or(backup);
        (archive, gain)
    }

    /// Replays what is archived after the WAL of `engine`, whose data lies on `history`. The slots keep their WAL by `settings`.
    pub async fn replay(&self, engine: &Engine, history: &[HistoryEntry], settings: &Settings) -> ArchiveGain {
        if history.len() < self.history.len() && !self.archives.is_empty() {
            let problem =
                "this node has applied commits that a failover took back, so the archive does not fit its data";
            return ArchiveGain {
                is_behind: true,
                has_fault: true,
                problem: Some(problem.to_owned()),
                ..ArchiveGain::default()
            };
        }
        let (archive, gain) = self.furthest(engine.wal().end().lsn, engine.wal().segment_size()).await;
        let Some(archive) = archive.filter(|_| gain.until.is_some()) else { return gain };
        let max_slot_wal_keep_size_bytes = settings.max_slot_wal_keep_size_bytes;
        engine.set_retention(RetentionSettings { max_slot_wal_keep_size_bytes, ..REPLAY_RETENTION });
        let replayed = catch_up_with_received(engine, archive.clone(), Arc::new(self.timelines())).await;
        let problem = replayed.as_ref().err().map(RestoreError::without_advice).or(gain.problem);
        ArchiveGain { problem, has_fault: gain.has_fault || replayed.is_err(), ..gain }
    }
}

/// Whether the repository has nothing of the cluster, as below a missing mount.
pub(super) async fn is_absent(repository: &Repository, state: &ClusterState) -> bool {
    // With `archive_mode=always`, each member has its own archive.
    let places = state.members.values().filter_map(|member| ArchiveLocation::of(state, &member.name, None));
    let of_members: Vec<_> = places.filter_map(|place| place.repository()?.ok()).collect();
    for archive in std::iter::once(repository).chain(&of_members) {
        if !matches!(archive.impatiently(archive.check_archive()).await, Err(RepositoryError::NoArchive { .. })) {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn users_are_unchecked_without_a_repository_that_has_the_archive() {
        let (dir, mut state) = (tempfile::tempdir().unwrap(), ClusterState::default());
        assert!(!OldArchive::open(&state, None).await.users_unchecked, "a cluster without users");
        state.access = Arc::new(Access { revision: 1, ..Access::default() });
        for url in [String::new(), format!("file://{}", dir.path().display())] {
            state.settings.archive_url = url;
            assert!(OldArchive::open(&state, None).await.users_unchecked, "{}", state.settings.archive_url);
        }
    }
}
