//! Reads and writes the notes of a [`Line`], which lie in the directories of its clusters (INV-REPLACED).

use std::collections::BTreeSet;

use understudy_rules::replacement::Kind;
use understudy_rules::replacement::line::{Line, Note, NoteKind};
use understudy_rules::state::HistoryEntry;
use understudy_types::{SystemId, quoted};

use super::lifecycle::{LifecycleNotes, READ_INTERVAL};
use super::{Repository, RepositoryError};

/// Says who `rival` is, and what to do instead of replacing the cluster of `line`.
pub(crate) fn describe_rival(line: &Line, rival: SystemId) -> String {
    let advice = format!("use that cluster, or get its commits with a new --data-dir and --system-id {rival}");
    if line.unexplained.contains(&rival) {
        return format!("the repository has the newer cluster {rival}, which may accept writes; {advice}");
    }
    format!(
        "cluster {rival} has replaced this one, or was about to; {advice}, or repeat the command that was to make it"
    )
}

impl Repository {
    /// `own` are the notes of this cluster, and `clusters` all that have a directory in the repository.
    pub async fn line(&self, own: &LifecycleNotes, clusters: &[SystemId]) -> Result<Line, RepositoryError> {
        let history = self.impatiently(async { Ok(self.any_history().await) }).await?;
        let ancestors = Vec::from_iter(history.iter().filter_map(HistoryEntry::parent_cluster));
        let mut line = Line { cluster: self.system_id, ancestors, notes: own.line.clone(), ..Line::default() };
        for &cluster in clusters.iter().filter(|id| **id != self.system_id && !line.ancestors.contains(id)) {
            if self.impatiently(async { Ok(self.is_continued_by(&history, cluster).await) }).await? {
                line.unexplained.insert(cluster);
            }
        }

        // Each directory may name further members.
        let mut unread = BTreeSet::from_iter(clusters.iter().copied().filter(|id| *id != self.system_id));
        while let Some(&next) = line.members().iter().chain(&line.ancestors).find(|id| unread.contains(id)) {
            unread.remove(&next);
            line.notes.extend(self.impatiently(self.of_other(next).lifecycle()).await?.line);
        }
        line.learn(own.successors.all());
        Ok(line)
    }

    /// Whether `cluster` archives here, is newer, and has the same data, without a copy in between. `ours` is the history of this one.
    async fn is_continued_by(&self, ours: &[HistoryEntry], cluster: SystemId) -> bool {
        // Whatever is wrong with a stranger must not stop a replacement.
        let theirs = self.of_other(cluster).any_archive().await.whole_history().await.unwrap_or_default();
        if !descends_from(&theirs, self.system_id) && !is_younger_relative(&theirs, ours) {
            return false;
        }
        if self.of_other(cluster).has_only_backups().await.unwrap_or(false) {
            return false;
        }

        let lineage = |history: &[HistoryEntry], last| {
            BTreeSet::from_iter(history.iter().filter_map(HistoryEntry::parent_cluster).chain([last]))
        };
        for between in lineage(ours, self.system_id).symmetric_difference(&lineage(&theirs, cluster)) {
            if matches!(self.of_other(*between).last_seen(&LifecycleNotes::default()).await, Ok(Some(seen)) if seen.is_copy)
            {
                return false;
            }
        }
        true
    }

    /// A copy may store a backup here with `backup create --to`. A replacement that does so has left a claim, too.
    async fn has_only_backups(&self) -> Result<bool, RepositoryError> {
        let is_seen = self.last_seen(&LifecycleNotes::default()).await?.is_some();
        Ok(!is_seen && self.timelines().await?.with_directory.is_empty() && !self.manifest_names().await?.is_empty())
    }

    /// Writes `notes` in their order. A cluster without a directory here gets none.
    pub async fn put_notes(&self, notes: &[Note]) -> Result<(), RepositoryError> {
        for note in notes {
            match self.impatiently(self.of_other(note.directory).put_note(note)).await {
                Err(RepositoryError::Missing { .. }) => {}
                written => written?,
            }
        }
        Ok(())
    }

    /// Writes the claims of `new` on `rival`, and returns a warning that says whether they reach it.
    pub(crate) async fn fence_rival(&self, line: &Line, rival: SystemId, new: SystemId) -> (Kind, String) {
        let written = self.put_notes(&line.notes_for(NoteKind::Claim, rival, new)).await;
        let seen = self.impatiently(self.of_other(rival).last_seen(&LifecycleNotes::default())).await;
        let url = seen.ok().flatten().map(|seen| seen.archive_url).filter(|url| !url.is_empty());

        let key = if self.is_encrypted() { " --archive-key-file FILE" } else { "" };
        let place = quoted(url.as_deref().unwrap_or("ITS_ARCHIVE_URL"));
        let fence = format!("understudy fence {rival} --by {new} --in {place}{key}");
        let effect = match written {
            Err(error) => format!("cannot be fenced: {error}; run: {fence}"),
            Ok(()) if url.is_some_and(|url| self.is_at(&url)) => format!("is fenced within {READ_INTERVAL:?}"),
            Ok(()) => {
                format!("is fenced, unless it runs a release before 0.8.0 and archives elsewhere; then run: {fence}")
            }
        };
        (Kind::Unproven, format!("the new cluster lacks the commits of cluster {rival}, which {effect}"))
    }

    /// Another cluster in this repository that was made from the data of this one, also over several steps.
    pub async fn descendant(&self) -> Result<Option<SystemId>, RepositoryError> {
        for system_id in Self::clusters(self.url()).await? {
            let other = self.of_other(system_id);
            // A history that cannot be read looks like that of a stranger.
            if let Err(error) = other.history(None).await
                && (error.is_unread() || matches!(error, RepositoryError::Key(_)))
            {
                return Err(error);
            }
            if descends_from(&other.any_history().await, self.system_id) {
                return Ok(Some(system_id));
            }
        }
        Ok(None)
    }
}

fn descends_from(history: &[HistoryEntry], ancestor: SystemId) -> bool {
    history.iter().any(|entry| entry.parent_cluster() == Some(ancestor))
}

/// For example, a second restore of the same cluster, because the first one had the wrong target.
fn is_younger_relative(theirs: &[HistoryEntry], ours: &[HistoryEntry]) -> bool {
    theirs.first() == ours.first() && created_ms(theirs) > created_ms(ours)
}

/// `None` for a cluster that began without data.
fn created_ms(history: &[HistoryEntry]) -> Option<i64> {
    history.iter().rfind(|entry| entry.parent_cluster().is_some()).map(|entry| entry.time_ms)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use understudy_types::{ClusterVersion, Incarnation, Lsn, NodeId, TimelineId, TimelineSwitch};

    use super::super::lifecycle::LivenessNote;
    use super::*;

    const COPY: u32 = 6;

    /// Stores the last cluster of `lineage`, which descends from the others. A higher number is a younger cluster.
    async fn store(dir: &Path, lineage: &[u32]) -> Repository {
        let mut history = Vec::new();
        let mut reason = "new cluster".to_owned();
        let mut system_id = SystemId::default();
        let mut parent = TimelineId::NONE;
        for &number in lineage {
            history.push(HistoryEntry {
                switch: TimelineSwitch { timeline: parent.next(), parent, switch_lsn: Lsn::new(256) },
                safe_lsn: Lsn::new(256),
                node: NodeId::new(number.into()),
                incarnation: Incarnation::new(1),
                reason,
                time_ms: number.into(),
                rewind: None,
            });
            parent = parent.next();
            system_id = SystemId::new(number.into());
            reason = format!("restored from file:///a, cluster {system_id}, up to 0/100");
        }

        let repository = Repository::open(&format!("file://{}", dir.display()), system_id, Default::default()).unwrap();
        repository.put_history(&history).await.unwrap();
        let is_copy = lineage.last() == Some(&COPY);
        let seen = LivenessNote { is_copy, ..LivenessNote::default() };
        repository.note_seen(&seen, ClusterVersion::NEWEST).await.unwrap();
        repository
    }

    async fn line_of(repository: &Repository) -> Line {
        let clusters = Repository::clusters(repository.url()).await.unwrap();
        repository.line(&repository.lifecycle().await.unwrap(), &clusters).await.unwrap()
    }

    #[tokio::test]
    async fn a_newer_cluster_with_the_same_data_is_a_rival_unless_a_copy_lies_between() {
        for (what, lineage, is_rival) in [
            ("a child", &[1, 3, 4][..], true),
            ("a grandchild", &[1, 3, 4, 5], true),
            ("a younger sibling", &[1, 4], true),
            ("a copy", &[1, 3, COPY], false),
            ("the replacement of a copy", &[1, 3, COPY, 7], false),
            ("an older sibling", &[1, 2], false),
            ("the parent", &[1], false),
            ("an unrelated cluster", &[8, 9], false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let own = store(dir.path(), &[1, 3]).await;
            store(dir.path(), &[1, 3, COPY]).await;
            let other = store(dir.path(), lineage).await.system_id;
            assert_eq!(line_of(&own).await.rivals(), BTreeSet::from_iter(is_rival.then_some(other)), "{what}");
        }
    }

    #[tokio::test]
    async fn the_rival_is_the_last_of_a_chain_and_is_fenced_without_a_directory() {
        let [second, third, new] = [2, 3, 4].map(SystemId::new);
        let dir = tempfile::tempdir().unwrap();
        let first = store(dir.path(), &[1]).await;
        first.fence(second).await.unwrap();
        store(dir.path(), &[1, 2]).await.fence(third).await.unwrap();
        let line = line_of(&first).await;
        assert_eq!(line.rivals(), BTreeSet::from([third]));

        let (_, warning) = first.fence_rival(&line, third, new).await;
        assert!(warning.contains(&format!("understudy fence {third} --by {new}")), "{warning}");
        assert!(dir.path().join(format!("{second}/fate/{third}.{new}.replaces")).exists());
        assert!(!dir.path().join(third.to_string()).exists());
        assert_eq!(line_of(&first).await.rivals(), BTreeSet::from([new]));
    }
}
