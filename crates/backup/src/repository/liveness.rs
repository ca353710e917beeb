//! Stores and finds the [`LivenessNote`] of a cluster.
//!
//! A versioned bucket keeps every version of an object, and limits their number or slows down. So a writer overwrites one name only
//! [`WRITES_PER_NAME_MAX`] times. It then takes a higher number as the name, and removes the earlier notes. Before cluster version 14,
//! the name is always `note.json`.
//!
//! Such a bucket also keeps a marker for each removed name. A number is at least the Unix time in milliseconds at which it was taken,
//! so a reader of a running cluster begins its listing after nearly all markers.

use understudy_types::{ClusterVersion, Feature, unix_ms};

use super::lifecycle::{LifecycleNotes, LivenessNote};
use super::{Repository, RepositoryError};

const FOLDER: &str = "alive";
/// It sorts after all numbers.
const FIXED_NAME: &str = "note.json";
const WRITES_PER_NAME_MAX: u32 = 100;
/// A primary that runs has taken its name within this time.
const RECENT_MS: i64 = 24 * 60 * 60 * 1_000;
/// A late write of a deposed primary may have a higher number than the notes of the present one.
const NUMBERED_READS_MAX: usize = 2;

fn name_of(number: u64) -> String {
    format!("{number:020}.json")
}

fn number_of(name: &str) -> Option<u64> {
    name.strip_suffix(".json")?.parse().ok()
}

/// Writes the notes of one primary to one repository.
#[derive(Debug, Default)]
pub struct LivenessWriter {
    name: String,
    writes_left: u32,
    /// These notes are removed once `name` is stored.
    superseded: Vec<String>,
}

impl LivenessWriter {
    pub async fn write(
        &mut self,
        repository: &Repository,
        note: &LivenessNote,
        version: ClusterVersion,
    ) -> Result<(), RepositoryError> {
        let content = repository.sealed(note).await?;
        if version.check(Feature::RotatedLivenessNotes).is_err() {
            return repository.store.replace(&repository.liveness_path(FIXED_NAME), content).await;
        }

        if self.writes_left == 0 {
            let superseded = repository.liveness_names(None).await?;
            let highest = superseded.iter().filter_map(|name| number_of(name)).max().unwrap_or_default();
            let number = u64::try_from(note.time_ms).unwrap_or_default().max(highest.saturating_add(1));
            *self = Self { name: name_of(number), writes_left: WRITES_PER_NAME_MAX, superseded };
        }
        // A write that fails may have stored a version, too.
        self.writes_left -= 1;
        repository.store.replace(&repository.liveness_path(&self.name), content).await?;

        for name in std::mem::take(&mut self.superseded).into_iter().filter(|name| *name != self.name) {
            if let Err(error) = repository.store.remove(&repository.liveness_path(&name)).await {
                tracing::debug!(%error, "an old liveness note stays until the next change of the name");
                break;
            }
        }
        Ok(())
    }
}

impl Repository {
    /// Stores a single note. Repeated notes need a [`LivenessWriter`].
    pub async fn note_seen(&self, seen: &LivenessNote, version: ClusterVersion) -> Result<(), RepositoryError> {
        LivenessWriter::default().write(self, seen, version).await
    }

    /// The newest note, whichever release has stored it.
    pub async fn last_seen(&self, lifecycle: &LifecycleNotes) -> Result<Option<LivenessNote>, RepositoryError> {
        // The primary may change the name between the listing and the read.
        for _ in 0..2 {
            let mut paths = self.newest_liveness_paths().await?;
            paths.extend(self.early_liveness_path(lifecycle));
            let Some((first, others)) = paths.split_first() else { break };
            let Some(mut newest) = self.read_at::<LivenessNote>(first).await? else { continue };

            // During an upgrade, the primaries of two releases take turns.
            for path in others {
                if let Ok(Some(other)) = self.read_at::<LivenessNote>(path).await
                    && other.time_ms > newest.time_ms
                {
                    newest = other;
                }
            }
            return Ok(Some(newest));
        }
        Ok(None)
    }

    /// The highest numbers come first, and the fixed name last.
    async fn newest_liveness_paths(&self) -> Result<Vec<String>, RepositoryError> {
        let recent = name_of(u64::try_from(unix_ms() - RECENT_MS).unwrap_or_default());
        let mut names = self.liveness_names(Some(&recent)).await?;
        if names.iter().all(|name| name == FIXED_NAME) {
            names = self.liveness_names(None).await?;
        }

        let fixed = names.pop_if(|name| name == FIXED_NAME);
        let newest = names.into_iter().rev().take(NUMBERED_READS_MAX).chain(fixed);
        Ok(newest.map(|name| self.liveness_path(&name)).collect())
    }

    async fn liveness_names(&self, after: Option<&str>) -> Result<Vec<String>, RepositoryError> {
        Ok(self.list(FOLDER, after).await?.into_iter().map(|object| object.name).collect())
    }

    fn liveness_path(&self, name: &str) -> String {
        self.path(&format!("{FOLDER}/{name}"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use understudy_types::SystemId;

    use super::super::fakes::{Fault, FaultyStore};
    use super::*;

    const FIXED: ClusterVersion = ClusterVersion::new(13);
    const ROTATED: ClusterVersion = Feature::RotatedLivenessNotes.since();

    async fn repository() -> (FaultyStore, Repository) {
        let store = FaultyStore::default();
        let repository = Repository::in_store(Arc::new(store.clone()), SystemId::new(1));
        repository.store.create(&repository.path("wal/00000001.history"), "[]".into()).await.unwrap();
        (store, repository)
    }

    fn note(time_ms: i64) -> LivenessNote {
        LivenessNote { time_ms, ..LivenessNote::default() }
    }

    async fn last_seen_ms(repository: &Repository) -> i64 {
        repository.last_seen(&repository.lifecycle().await.unwrap()).await.unwrap().unwrap().time_ms
    }

    #[tokio::test]
    async fn no_name_gets_more_than_a_hundred_versions_and_no_folder_grows() {
        let (_, repository) = repository().await;
        let mut writer = LivenessWriter::default();
        let mut versions = BTreeMap::<String, u32>::new();
        let now_ms = unix_ms();

        for time_ms in now_ms..now_ms + 250 {
            writer.write(&repository, &note(time_ms), ROTATED).await.unwrap();
            assert_eq!(last_seen_ms(&repository).await, time_ms);
            let [name] = repository.liveness_names(None).await.unwrap().try_into().unwrap();
            *versions.entry(name).or_default() += 1;
        }
        assert_eq!(Vec::from_iter(versions.into_values()), [100, 100, 50]);
        assert!(repository.list("fate", None).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn the_newest_note_counts_whichever_release_has_stored_it() {
        let (_, repository) = repository().await;
        let mut writer = LivenessWriter::default();

        writer.write(&repository, &note(3), FIXED).await.unwrap();
        assert_eq!(last_seen_ms(&repository).await, 3);
        let early = repository.sealed(note(4)).await.unwrap();
        repository.store.create(&repository.path("fate/41.seen"), early).await.unwrap();
        assert_eq!(last_seen_ms(&repository).await, 4);
        writer.write(&repository, &note(5), FIXED).await.unwrap();
        assert_eq!(last_seen_ms(&repository).await, 5);
        assert_eq!(repository.liveness_names(None).await.unwrap(), [FIXED_NAME]);

        writer.write(&repository, &note(6), ROTATED).await.unwrap();
        assert_eq!(last_seen_ms(&repository).await, 6);
        assert_eq!(repository.liveness_names(None).await.unwrap(), [name_of(6)]);

        // A mirror keeps what the primary has removed.
        repository.note_seen(&note(5), FIXED).await.unwrap();
        assert_eq!(last_seen_ms(&repository).await, 6);
    }

    #[tokio::test]
    async fn neither_the_clock_nor_a_late_write_of_an_earlier_primary_hides_the_present_one() {
        let (_, repository) = repository().await;
        let mut writer = LivenessWriter::default();

        repository.note_seen(&note(unix_ms() * 2), ROTATED).await.unwrap();
        writer.write(&repository, &note(7), ROTATED).await.unwrap();
        assert_eq!(last_seen_ms(&repository).await, 7);

        repository.note_seen(&note(6), ROTATED).await.unwrap();
        writer.write(&repository, &note(8), ROTATED).await.unwrap();
        assert_eq!(last_seen_ms(&repository).await, 8);
    }

    #[tokio::test]
    async fn a_note_is_removed_only_after_a_newer_one_is_known_to_be_stored() {
        let (store, repository) = repository().await;
        let mut writer = LivenessWriter::default();
        repository.note_seen(&note(1), ROTATED).await.unwrap();

        store.set(Fault::AnswerLost);
        writer.write(&repository, &note(2), ROTATED).await.unwrap_err();
        assert_eq!(repository.liveness_names(None).await.unwrap(), [name_of(1), name_of(2)]);

        store.set(Fault::None);
        writer.write(&repository, &note(3), ROTATED).await.unwrap();
        assert_eq!(repository.liveness_names(None).await.unwrap(), [name_of(2)]);
    }
}
