//! Damages a repository at random, and compares what its index promises with what restores deliver.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use proptest::prelude::*;
use proptest::sample;
use understudy_backup::reading::Index;
use understudy_backup::reading::survey::survey;
use understudy_backup::repository::lifecycle::{EndNote, EndReason, LivenessNote};
use understudy_backup::restore::{RestoreReport, Target};
use understudy_types::text::with_causes;
use understudy_types::{ClusterVersion, Lsn, SystemId};
use understudy_wal::segment::parse_segment_file_name;

use crate::cluster::{Cluster, SIZE};
use crate::damaged::{check, segment};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Harm {
    Remove,
    Empty,
    Cut,
    FlipBit,
    /// Neither its attributes nor its content can be read.
    BrokenLink,
    ReadError,
    Directory,
}

#[derive(Debug, Clone)]
struct Damage {
    dir: &'static str,
    file: sample::Index,
    harm: Harm,
    offset: sample::Index,
}

/// The note that shows how far the cluster has written.
#[derive(Debug, Clone, Copy)]
enum Note {
    /// Only a liveness note from before the first commit.
    None,
    Seen,
    Ended(EndReason),
}

impl Note {
    fn any() -> impl Strategy<Value = Self> {
        let endings = [EndReason::Demotion(1), EndReason::Claim(SystemId::new(2))].map(Self::Ended);
        sample::select([[Self::None, Self::None, Self::Seen].as_slice(), &endings].concat())
    }

    /// Replaces all notes.
    async fn store(self, cluster: &Cluster) {
        let repository = &cluster.repository;
        let end = cluster.made.last().unwrap().position;
        for notes in ["fate", "alive"] {
            fs::remove_dir_all(cluster.stored(notes)).ok();
            fs::create_dir(cluster.stored(notes)).unwrap();
        }

        let seen = |written| LivenessNote { written, ..LivenessNote::default() };
        match self {
            Self::None => repository.note_seen(&seen(Lsn::INVALID), ClusterVersion::NEWEST).await.unwrap(),
            Self::Seen => repository.note_seen(&seen(end.lsn), ClusterVersion::NEWEST).await.unwrap(),
            Self::Ended(ending) => {
                repository
                    .note_end(ending, EndNote { end, settings: cluster.settings.clone(), is_partial: false })
                    .await
                    .unwrap();
            }
        }
    }
}

fn damages() -> impl Strategy<Value = Vec<Damage>> {
    use Harm::{BrokenLink, Cut, Directory, Empty, FlipBit, ReadError, Remove};
    let dir = sample::select(vec!["wal", "wal", "wal", "wal", "objects", "backups", "fate", "alive"]);
    let harm = sample::select(vec![Remove, Remove, Empty, Cut, FlipBit, BrokenLink, ReadError, Directory]);
    let parts = (dir, any::<sample::Index>(), harm, any::<sample::Index>());
    prop::collection::vec(parts.prop_map(|(dir, file, harm, offset)| Damage { dir, file, harm, offset }), 1..4)
}

/// In ascending order, without those that are no plain files any more.
fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).filter(|path| !path.is_symlink()) {
        files.extend(if path.is_dir() { files_below(&path) } else { vec![path] });
    }
    files.sort();
    files
}

/// Puts the file back when it is dropped.
struct Damaged {
    path: PathBuf,
    harm: Harm,
    content: Vec<u8>,
}

impl Damaged {
    fn new(path: PathBuf, Damage { harm, offset, .. }: &Damage) -> Self {
        let content = fs::read(&path).unwrap();
        let at = offset.index(content.len());
        fs::remove_file(&path).unwrap();
        let harmed = match harm {
            Harm::Remove => Ok(()),
            Harm::Empty => fs::write(&path, ""),
            Harm::Cut => fs::write(&path, &content[..at]),
            Harm::FlipBit => fs::write(&path, [&content[..at], &[content[at] ^ 1], &content[at + 1..]].concat()),
            Harm::BrokenLink => symlink("nowhere", &path),
            // Linux lists this file with a size, and fails every read of it.
            Harm::ReadError => symlink("/sys/class/net/lo/speed", &path),
            Harm::Directory => fs::create_dir(&path),
        };
        harmed.unwrap();
        Self { path, harm: *harm, content }
    }

    fn is_named_in(&self, text: &str) -> bool {
        text.contains(name_of(&self.path))
    }
}

impl Drop for Damaged {
    fn drop(&mut self) {
        if self.harm != Harm::Remove {
            fs::remove_file(&self.path).or_else(|_| fs::remove_dir(&self.path)).unwrap();
        }
        fs::write(&self.path, &self.content).unwrap();
    }
}

fn name_of(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap().trim_end_matches(".zst")
}

/// Three backups, and three timelines, of which no backup knows the last one.
async fn cluster(receives: bool) -> Cluster {
    let mut cluster = Cluster::start().await;
    for (name, backs_up, fails_over) in [("a", true, false), ("b", true, true), ("c", true, false), ("d", false, true)]
    {
        cluster.commit(&format!("before {name}"), Some(name.to_owned()), None).await;
        cluster.make_safe().await;
        if backs_up {
            cluster.back_up().await;
        }
        if fails_over {
            cluster.fail_over().await;
        }
        segment(&mut cluster, name).await;
    }

    if receives {
        cluster.commit("last", Some("received".to_owned()), None).await;
        cluster.receive_wal().await;
    }
    cluster
}

/// The position up to which the cluster is known to have written, because `file` exists.
fn traced_by(cluster: &Cluster, note: Note, file: &Path) -> Option<Lsn> {
    let name = name_of(file);
    let is_among_notes = ["fate", "alive"].iter().any(|notes| file.starts_with(cluster.stored(notes)));
    let is_note = is_among_notes && !matches!(note, Note::None) && !file.is_dir();
    if is_note || file.starts_with(cluster.stored("received")) {
        return cluster.made.last().map(|made| made.position.lsn);
    }
    let backup = cluster.backups.iter().find(|backup| name.starts_with(&backup.id));
    let history = cluster.history.iter().find(|it| name == format!("{:08X}.history", it.switch.timeline.get()));
    let segment = parse_segment_file_name(name, SIZE).map(|(_, number)| SIZE.start_of(number.next()));
    segment.or(backup.map(|backup| backup.at.lsn)).or(history.map(|entry| entry.switch.switch_lsn))
}

/// Other warnings, for example about `archive_command`, do not count.
fn tells_of_loss(restored: &RestoreReport, damaged: &[Damaged]) -> bool {
    let is_of_loss = |text: &str| text.contains("not in the archive") || text.contains("that the new one lacks");
    let tells = |text: &String| is_of_loss(text) || damaged.iter().any(|it| it.is_named_in(text));
    restored.warnings.iter().any(tells)
}

async fn damage_and_restore(cluster: &Cluster, note: Note, damages: &[Damage]) -> Result<(), TestCaseError> {
    note.store(cluster).await;
    let mut left = files_below(&cluster.stored(""));
    let mut damaged: Vec<Damaged> = Vec::new();
    for damage in damages {
        let mut files = files_below(&cluster.stored(damage.dir));
        files.retain(|file| damaged.iter().all(|other| other.path != *file));
        if !files.is_empty() {
            damaged.push(Damaged::new(damage.file.get(&files).clone(), damage));
        }
    }
    left.retain(|file| file.symlink_metadata().is_ok());
    let what: Vec<_> = damaged.iter().map(|it| (name_of(&it.path), it.harm)).collect();

    // The survey reads all WAL, so only the content of a file of a backup can still surprise a restore.
    let is_hidden = |it: &&Damaged| it.path.starts_with(cluster.stored("objects")) && it.path.is_file();
    let index = Index::complete(&cluster.repository, &[(cluster.repository.clone(), Lsn::INVALID)]).await?;
    for span in survey(&index, Duration::MAX).await?.spans {
        match check(cluster, Target::Lsn(span.until.lsn)).await.map_err(|error| with_causes(&error)) {
            Ok(restored) => prop_assert_eq!(restored.cluster.end.lsn, span.until.lsn, "{:?}", what),
            Err(error) => {
                prop_assert!(damaged.iter().filter(is_hidden).any(|it| it.is_named_in(&error)), "{what:?}: {error}");
            }
        }
    }

    let traced = left.iter().filter_map(|file| traced_by(cluster, note, file)).max();
    match check(cluster, Target::End).await.map_err(|error| with_causes(&error)) {
        Ok(restored) => {
            let has_all = Some(restored.cluster.end.lsn) >= traced;
            prop_assert!(has_all || tells_of_loss(&restored, &damaged), "{what:?}: {:?}", restored.warnings);
        }
        Err(error) => {
            let has_no_backup = index.backups.is_empty() && index.unreadable.is_empty();
            prop_assert!(has_no_backup || damaged.iter().any(|it| it.is_named_in(&error)), "{what:?}: {error}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_restore_names_the_damage_of_each_backup_that_it_has_tried() {
    let cluster = cluster(false).await;
    let all_files = || cluster.backups.iter().flat_map(|backup| backup.contents());
    let mut names = Vec::new();
    for backup in &cluster.backups {
        let own = backup.contents().find(|file| all_files().filter(|other| other.digest == file.digest).count() == 1);
        let name = own.unwrap().digest.to_string();
        fs::write(cluster.stored(&format!("objects/{}/{name}.zst", &name[..2])), "rot").unwrap();
        names.push(name);
    }

    let error = with_causes(&check(&cluster, Target::End).await.unwrap_err());

    assert!(names.iter().all(|name| error.contains(name)), "{names:?}: {error}");
}

/// `PROPTEST_CASES` makes the run longer.
#[test]
fn what_the_index_promises_is_restored_and_no_loss_is_silent() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let clusters = [false, true].map(|receives| runtime.block_on(cluster(receives)));
    let config =
        ProptestConfig { cases: 16, max_shrink_iters: 10, failure_persistence: None, ..ProptestConfig::default() };
    proptest!(config, |(receives in any::<bool>(), note in Note::any(), damages in damages())| {
        runtime.block_on(damage_and_restore(&clusters[usize::from(receives)], note, &damages))?;
    });
}
