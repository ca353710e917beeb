//! Backups, expiries and verifications of small repositories.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use understudy_rules::access::Access;
use understudy_types::{
    Incarnation, Lsn, NodeId, Position, SegmentSize, SystemId, TimelineId, TimelineSwitch, WatchExt,
};

use super::create::{RECENT_FILES_MAX, TransferProgress, store_backup};
use super::expire::{ExpiryReport, ExpiryRule, expire};
use super::prepare::PreparedBackup;
use super::scrub::check_before_backup;
use super::transfer::{receive_backup, send_backup};
use super::verify::{VerifyReport, verify};
use super::{BackupError, Throttle};
use crate::repository::fakes::FaultyStore;
use crate::repository::{BackupManifest, Repository};
use crate::seed::digest::{Algorithm, Hasher};
use crate::seed::manifest::{Digest, FileEntry};

mod checks;
mod foreign;

const SYSTEM: SystemId = SystemId::new(0xabc);
const KEEP_ONE: ExpiryRule = ExpiryRule { keep: Some(1), older_than: None };

fn digest(content: &str) -> Digest {
    let mut hasher = Hasher::new(Algorithm::Sha256);
    hasher.update(content.as_bytes());
    hasher.finish()
}

/// A backup of a store whose files have these contents, at the beginning of a segment.
fn prepared(dir: &Path, number: u32, contents: &[&str]) -> PreparedBackup {
    let dir = dir.join(format!("{number}-{}", contents.concat()));
    std::fs::create_dir_all(&dir).unwrap();
    let file = |content: &&str| {
        let name = format!("{content}.sst");
        std::fs::write(dir.join(&name), content).unwrap();
        FileEntry { name, size: content.len() as u64, digest: digest(content) }
    };
    let switch =
        TimelineSwitch { timeline: TimelineId::FIRST, parent: TimelineId::NONE, switch_lsn: Lsn::new(1 << 20) };
    let promotion = understudy_rules::state::HistoryEntry {
        switch,
        safe_lsn: switch.switch_lsn,
        node: NodeId::new(1),
        incarnation: Incarnation::new(1),
        reason: "a test".to_owned(),
        time_ms: 0,
        rewind: None,
    };
    let started_us = i64::from(number) * 1_000_000;
    let manifest = BackupManifest {
        access_revision: None,
        format_version: BackupManifest::FORMAT_VERSION,
        generation: Default::default(),
        cluster_version: Default::default(),
        is_suspect: false,
        id: super::prepare::backup_id(started_us),
        label: String::new(),
        system_id: SYSTEM,
        segment_size: SegmentSize::MIN,
        node: "a".parse().unwrap(),
        started_us,
        finished_us: started_us,
        at: Position::new(TimelineId::FIRST, Lsn::new(u64::from(number) << 20)),
        last_commit_us: started_us,
        history: vec![promotion],
        settings: Default::default(),
        files: contents.iter().map(file).collect(),
        wal_prefix: None,
    };
    PreparedBackup {
        access: Default::default(),
        manifest,
        unhashed: Vec::new(),
        digests: Default::default(),
        dir,
        checkpoint: None,
    }
}

/// As after a restart, when no digest is known.
fn unhashed(mut prepared: PreparedBackup) -> PreparedBackup {
    prepared.unhashed = prepared.manifest.files.drain(..).map(|file| (file.name, file.size)).collect();
    prepared
}

async fn store(repository: &Repository, prepared: PreparedBackup) -> Result<BackupManifest, BackupError> {
    store_backup(repository, prepared, &Throttle::new(0), &watch::Sender::new(TransferProgress::default())).await
}

#[tokio::test]
async fn a_fetched_backup_names_its_users_and_has_them_unless_they_are_withheld() {
    let access = Access { revision: 3, enabled: true, ..Access::default() };
    for is_withheld in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let repository =
            Repository::open(&format!("file://{}", dir.path().display()), SYSTEM, Default::default()).unwrap();
        let mut prepared = prepared(dir.path(), 1, &["a"]);
        (prepared.access, prepared.manifest.access_revision) = (access.clone(), Some(3));
        if is_withheld {
            prepared.withhold_users();
        }
        let (messages, received) = mpsc::channel(16);
        let (present, progress) = (BTreeSet::new(), watch::Sender::default());
        send_backup(prepared, &present, &Throttle::new(0), &progress, &messages, |piece| piece).await.unwrap();
        let pieces = ReceiverStream::new(received).map(|piece| Ok(piece.unwrap()));
        let manifest = receive_backup(&repository, dir.path(), 1, pieces, || Ok(())).await.unwrap();
        assert_eq!(manifest.access_revision, Some(3));
        assert_eq!(repository.access(0).await.unwrap(), (!is_withheld).then(|| access.clone()));
    }
}

struct Fixture {
    dir: tempfile::TempDir,
    repository: Repository,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("repository")).unwrap();
        let url = format!("file://{}", dir.path().join("repository").display());
        let repository = Repository::open(&url, SYSTEM, Default::default()).unwrap();
        Self { dir, repository }
    }

    async fn back_up(&self, number: u32, contents: &[&str]) -> BackupManifest {
        store(&self.repository, prepared(self.dir.path(), number, contents)).await.unwrap()
    }

    async fn objects(&self) -> BTreeSet<Digest> {
        self.repository.objects().await.unwrap().into_iter().map(|object| object.digest).collect()
    }

    fn path(&self, path: &str) -> std::path::PathBuf {
        self.dir.path().join("repository").join(SYSTEM.to_string()).join(path)
    }

    /// Makes all holds look older than a day.
    fn age_holds(&self) {
        for hold in std::fs::read_dir(self.path("holds")).unwrap() {
            let file = std::fs::File::options().write(true).open(hold.unwrap().path()).unwrap();
            file.set_modified(SystemTime::now() - Duration::from_secs(25 * 3_600)).unwrap();
        }
    }

    async fn archive(&self, numbers: std::ops::Range<u64>) {
        self.archive_to(&self.repository, numbers).await;
    }

    async fn archive_to(&self, archive: &Repository, numbers: std::ops::Range<u64>) {
        let history = prepared(self.dir.path(), 1, &[]).manifest.history.clone();
        archive.put_history(&history).await.unwrap();
        for number in numbers {
            let content = segment(number);
            archive.put_segment(TimelineId::FIRST, &segment_name(number), content).await.unwrap();
        }
    }

    async fn segments(&self) -> usize {
        self.repository.segments(TimelineId::FIRST, None).await.unwrap().len()
    }

    async fn verify(&self, id: Option<&str>) -> (VerifyReport, Vec<String>) {
        self.verify_archives(&[(self.repository.clone(), Lsn::INVALID)], id).await
    }

    async fn verify_archives(&self, archives: &[(Repository, Lsn)], id: Option<&str>) -> (VerifyReport, Vec<String>) {
        let (problems, mut found) = mpsc::channel(100);
        let progress = watch::Sender::new(TransferProgress::default());
        let (verified, _) =
            verify(&self.repository, archives, id, &progress, &problems, |problem| problem).await.unwrap();
        drop(problems);
        let mut texts = Vec::new();
        while let Some(problem) = found.recv().await {
            texts.push(problem.unwrap());
        }
        (verified, texts)
    }
}

fn segment_name(number: u64) -> String {
    let number = understudy_types::SegmentNo::new(number);
    understudy_wal::segment::segment_file_name(TimelineId::FIRST, number, SegmentSize::MIN)
}

/// A whole segment without commits.
fn segment(number: u64) -> bytes::Bytes {
    let number = understudy_types::SegmentNo::new(number);
    let begin = SegmentSize::MIN.start_of(number);
    let mut appender = understudy_wal::Appender::new(SYSTEM, SegmentSize::MIN, TimelineId::FIRST, begin);
    let mut content = bytes::BytesMut::new();
    appender.append(&mut content, &understudy_wal::Record::Noop, 0).unwrap();
    while appender.next() < SegmentSize::MIN.start_of(number.next()) {
        appender.fill(&mut content, 0);
    }
    content.freeze()
}

#[tokio::test]
async fn a_second_backup_stores_only_what_changed() {
    let fixture = Fixture::new();
    fixture.back_up(1, &["same", "old"]).await;
    check_before_backup(&fixture.repository, &[], 0).await.unwrap();
    let prepared = prepared(fixture.dir.path(), 2, &["same", "new"]);
    // A known file that is stored already is not read.
    std::fs::remove_file(prepared.dir.join("same.sst")).unwrap();
    let progress = watch::Sender::new(TransferProgress::default());
    let manifest = store_backup(&fixture.repository, prepared, &Throttle::new(0), &progress).await.unwrap();
    let TransferProgress { bytes_total, bytes_done, bytes_reused, .. } = progress.get();
    assert_eq!((bytes_total, bytes_done, bytes_reused), (7, 7, 4));
    assert_eq!(fixture.repository.backups().await.unwrap().readable[1], manifest);
}

#[tokio::test]
async fn a_backup_in_many_batches_holds_all_files_and_rewrites_only_the_recent_ones() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::in_store(std::sync::Arc::new(FaultyStore::default()), SYSTEM);
    let names: Vec<String> = (0..RECENT_FILES_MAX + 4).map(|number| format!("file{number:04}")).collect();
    let mut prepared = prepared(dir.path(), 1, &[]);
    for name in &names {
        std::fs::write(prepared.dir.join(name), name).unwrap();
        prepared.unhashed.push((name.clone(), 1 << 30));
    }
    let manifest = store(&repository, prepared).await.unwrap();
    assert!(manifest.files.iter().map(|file| file.digest).eq(names.iter().map(|name| digest(name))));

    let announcement = repository.announce_expiry().await.unwrap();
    let holds = repository.holds(announcement.now_us, Default::default()).await.unwrap().active.readable;
    let mut sizes: Vec<usize> = holds.iter().map(|(_, hold)| hold.files.len()).collect();
    sizes.sort_unstable();
    assert_eq!(sizes, [3, RECENT_FILES_MAX + 1]);

    // As if the backup had been killed before its end.
    repository.remove_manifest(&manifest.id).await.unwrap();
    expire(&repository, &[], KEEP_ONE).await.unwrap();
    assert_eq!(repository.objects().await.unwrap().len(), names.len());
}

#[tokio::test]
async fn a_file_that_is_damaged_or_has_changed_since_its_digest_is_not_stored() {
    let fixture = Fixture::new();
    let damaged = unhashed(prepared(fixture.dir.path(), 1, &["000009"]));
    let error = store(&fixture.repository, damaged).await.unwrap_err();
    assert!(error.to_string().contains("Corruption"), "{error}");

    let changed = prepared(fixture.dir.path(), 2, &["new"]);
    changed.digests.insert(&changed.dir.join("new.sst"), Algorithm::Sha256, (digest("old"), crc32c::crc32c(b"old")));
    let error = store(&fixture.repository, changed).await.unwrap_err();
    assert!(format!("{error:?}").contains("has changed"), "{error:?}");
    assert!(fixture.objects().await.is_empty());
}

#[tokio::test]
async fn two_backups_of_the_same_second_have_different_ids() {
    let fixture = Fixture::new();
    let (first, second) = (fixture.back_up(1, &["a"]).await, fixture.back_up(1, &["b"]).await);
    assert_eq!((first.id.as_str(), second.id.as_str()), ("19700101T000001Z", "19700101T000002Z"));
}

#[tokio::test]
async fn an_expiry_removes_exactly_what_nothing_needs_after_a_day() {
    let fixture = Fixture::new();
    fixture.archive(1..8).await;
    let first = fixture.back_up(3, &["both", "first"]).await;
    fixture.back_up(5, &["both", "second"]).await;
    fixture.age_holds();
    let expired = expire(&fixture.repository, std::slice::from_ref(&fixture.repository), KEEP_ONE).await.unwrap();
    assert_eq!(
        (expired.backups, expired.files, expired.segments),
        (vec![first.id], 0, 2),
        "WAL before the first backup"
    );
    assert!(expired.pending_bytes > 0, "a restore may be using the files");
    assert_eq!(fixture.objects().await.len(), 3);
    fixture.age_holds();
    let expired = expire(&fixture.repository, std::slice::from_ref(&fixture.repository), KEEP_ONE).await.unwrap();
    assert_eq!((expired.backups.len(), expired.files, expired.segments, expired.pending_bytes), (0, 1, 2, 0));
    assert_eq!(fixture.objects().await, BTreeSet::from([digest("both"), digest("second")]));
    assert_eq!(fixture.segments().await, 3, "from segment 5 on");
    assert_eq!(
        expire(&fixture.repository, std::slice::from_ref(&fixture.repository), KEEP_ONE).await.unwrap(),
        ExpiryReport::default()
    );
}

#[tokio::test]
async fn the_newest_backup_and_the_newest_segment_always_stay() {
    let fixture = Fixture::new();
    fixture.archive(1..3).await;
    fixture.back_up(7, &["a"]).await;
    let rule = ExpiryRule { keep: None, older_than: Some(Duration::from_secs(1)) };
    let expired = expire(&fixture.repository, std::slice::from_ref(&fixture.repository), rule).await.unwrap();
    assert_eq!((expired.backups.len(), expired.segments, fixture.segments().await), (0, 1, 1));
}

#[tokio::test]
async fn nothing_is_removed_while_a_manifest_or_a_hold_cannot_be_read() {
    let fixture = Fixture::new();
    let (first, second) = (fixture.back_up(1, &["first"]).await, fixture.back_up(2, &["second"]).await);
    fixture.age_holds();
    let hold = std::fs::read_dir(fixture.path("holds")).unwrap().next().unwrap().unwrap().path();
    for unreadable in [fixture.path(&format!("backups/{}.json", first.id)), hold] {
        let aside = fixture.dir.path().join("aside");
        std::fs::rename(&unreadable, &aside).unwrap();
        std::os::unix::fs::symlink("nowhere", &unreadable).unwrap();
        let expired = expire(&fixture.repository, &[], KEEP_ONE).await.unwrap().unreadable.concat();
        assert!(expired.contains("cannot read") && expired.contains(".json"), "{expired}");
        assert_eq!(fixture.objects().await, BTreeSet::from([digest("first"), digest("second")]));
        std::fs::rename(&aside, &unreadable).unwrap();
    }
    assert_eq!(fixture.repository.backups().await.unwrap().readable, [first, second]);
}

#[tokio::test]
async fn nothing_is_removed_while_the_manifests_are_behind_a_broken_link() {
    let fixture = Fixture::new();
    fixture.back_up(1, &["first"]).await;
    fixture.age_holds();
    std::fs::rename(fixture.path("backups"), fixture.dir.path().join("aside")).unwrap();
    std::os::unix::fs::symlink("nowhere", fixture.path("backups")).unwrap();

    expire(&fixture.repository, &[], ExpiryRule::default()).await.unwrap_err();
    assert_eq!(fixture.objects().await, BTreeSet::from([digest("first")]));
}

#[tokio::test]
async fn a_damaged_manifest_keeps_all_files_and_wal_until_it_is_deleted() {
    let fixture = Fixture::new();
    fixture.archive(1..8).await;
    let (first, second) = (fixture.back_up(2, &["first"]).await, fixture.back_up(3, &["second"]).await);
    let damaged = fixture.path(&format!("backups/{}.json", first.id));
    std::fs::write(&damaged, "").unwrap();
    fixture.back_up(5, &["third"]).await;
    let archives = [fixture.repository.clone()];
    let expired = expire(&fixture.repository, &archives, KEEP_ONE).await.unwrap();
    assert_eq!(expired.backups, [""; 0]);
    fixture.age_holds();
    let expired = expire(&fixture.repository, &archives, KEEP_ONE).await.unwrap();
    assert!(matches!(&expired.unreadable[..], [why] if why.ends_with(".json is damaged: it is empty")), "{expired:?}");
    assert_eq!((fixture.objects().await.len(), fixture.segments().await), (3, 7));

    // Neither a damaged hold that is over nor a damaged timeline history prevents the removal.
    std::fs::remove_file(damaged).unwrap();
    fixture.repository.remove_manifest(&second.id).await.unwrap();
    std::fs::write(fixture.path("holds/19700101T000001Z-1.json"), "").unwrap();
    std::fs::write(fixture.path("wal/00000001.history"), "").unwrap();
    fixture.age_holds();
    let expired = expire(&fixture.repository, &archives, KEEP_ONE).await.unwrap();
    assert_eq!((expired.files, expired.segments, expired.unreadable.len()), (2, 4, 0));
    assert!(!fixture.path("holds/19700101T000001Z-1.json").exists());
}

#[tokio::test]
async fn a_backup_does_not_take_the_id_of_a_damaged_one() {
    let fixture = Fixture::new();
    let first = fixture.back_up(1, &["a"]).await;
    std::fs::write(fixture.path(&format!("backups/{}.json", first.id)), "").unwrap();
    assert_eq!(fixture.back_up(1, &["b"]).await.id, "19700101T000002Z");
}

#[tokio::test]
async fn an_expiry_removes_what_interrupted_uploads_have_left() {
    let fixture = Fixture::new();
    fixture.archive(1..2).await;
    let left = |name: &str, age_s| {
        let path = fixture.path(name);
        let file = std::fs::File::create(&path).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(age_s)).unwrap();
        path
    };
    let old = left("wal/00000001/000000010000000000000002.zst#1", 25 * 3_600);
    let recent = left("wal/00000001/000000010000000000000002.zst#12", 23 * 3_600);
    let other = left("wal/00000001/other", 25 * 3_600);
    expire(&fixture.repository, &[], KEEP_ONE).await.unwrap();
    assert!(!old.exists() && recent.exists() && other.exists());
}

#[tokio::test]
async fn a_rule_selects_by_number_and_by_age() {
    let dir = tempfile::tempdir().unwrap();
    let backups: Vec<_> = (1..6).map(|number| prepared(dir.path(), number, &[]).manifest.clone()).collect();
    let expired = |keep, seconds: Option<u64>| {
        let rule = ExpiryRule { keep, older_than: seconds.map(Duration::from_secs) };
        let expired = rule.expired(&backups, &backups[0].history, 6_000_000);
        expired.iter().map(|backup| backup.started_us / 1_000_000).collect::<Vec<_>>()
    };
    assert_eq!(expired(Some(3), None), [2, 1]);
    assert!(expired(Some(9), None).is_empty());
    assert_eq!(expired(None, Some(3)), [2, 1]);
    assert_eq!(expired(None, Some(0)), [4, 3, 2, 1]);
    assert!(expired(None, None).is_empty());
    // The clock was wrong when the first one was made.
    let mut backups = backups;
    backups[0].started_us = 9_000_000;
    backups.rotate_left(1);
    let rule = ExpiryRule { keep: Some(3), older_than: None };
    assert_eq!(rule.expired(&backups, &backups[0].history, 6_000_000), [&backups[0], &backups[4]]);
}

#[tokio::test]
async fn a_verification_names_everything_that_is_damaged_or_missing() {
    let fixture = Fixture::new();
    fixture.archive(1..8).await;
    let first = fixture.back_up(3, &["flipped", "gone"]).await;
    let second = fixture.back_up(5, &["flipped"]).await;
    let (verified, problems) = fixture.verify(None).await;
    assert_eq!(verified, VerifyReport { backups: 2, files: 2, segments: 5, problems: 0 }, "{problems:?}");

    let path = |content| {
        let name = digest(content).to_string();
        fixture.path(&format!("objects/{}/{name}.zst", &name[..2]))
    };
    std::fs::remove_file(path("gone")).unwrap();
    let mut stored = std::fs::read(path("flipped")).unwrap();
    let middle = stored.len() / 2;
    stored[middle] ^= 1;
    std::fs::write(path("flipped"), stored).unwrap();
    fixture.repository.remove_segment(TimelineId::FIRST, &segment_name(4)).await.unwrap();
    let (verified, problems) = fixture.verify(None).await;
    assert_eq!(verified.problems, 3, "{problems:?}");
    let names = |parts: &[&str]| problems.iter().any(|problem| parts.iter().all(|part| problem.contains(part)));
    assert!(names(&[&digest("gone").to_string(), "does not exist", &first.id]), "{problems:?}");
    assert!(names(&[&digest("flipped").to_string(), "is damaged", &first.id, &second.id]), "{problems:?}");
    assert!(names(&[&segment_name(4), "is missing"]), "{problems:?}");
    // The repository alone does not show that its newest segment is missing.
    let end = SegmentSize::MIN.start_of(understudy_types::SegmentNo::new(9)).advance(1);
    let (_, problems) = fixture.verify_archives(&[(fixture.repository.clone(), end)], Some(&second.id)).await;
    assert!(problems.len() == 2 && problems[1].contains(&segment_name(8)), "{problems:?}");
    let (verified, problems) = fixture.verify(Some(&second.id)).await;
    assert_eq!((verified.backups, verified.files, verified.problems), (1, 1, 1), "{problems:?}");
    let (progress, problems) = (watch::Sender::default(), mpsc::channel(1).0);
    let unknown = verify(&fixture.repository, &[], Some("x"), &progress, &problems, |problem| problem).await;
    assert!(unknown.err().unwrap().to_string().contains("there is no backup x"));
}

#[tokio::test]
async fn the_archives_of_all_nodes_are_verified() {
    let fixture = Fixture::new();
    fixture.back_up(3, &["file"]).await;
    let archives = ["a", "b", "joined-later"].map(|node| (fixture.repository.clone().below(node), Lsn::INVALID));
    for ((archive, _), begin) in archives.iter().zip([1, 1, 5]) {
        fixture.archive_to(archive, begin..8).await;
    }
    let (verified, problems) = fixture.verify_archives(&archives, None).await;
    assert_eq!((verified.segments, verified.problems), (5 + 5 + 3, 0), "{problems:?}");
    let joined_now = fixture.repository.clone().below("joined-now");
    fixture.archive_to(&joined_now, 8..8).await;
    let end = SegmentSize::MIN.start_of(understudy_types::SegmentNo::new(8));
    let (_, problems) = fixture.verify_archives(&[archives[0].clone(), (joined_now, end)], None).await;
    assert_eq!(problems, [""; 0]);
    archives[1].0.remove_segment(TimelineId::FIRST, &segment_name(6)).await.unwrap();
    let (_, problems) = fixture.verify_archives(&archives, None).await;
    assert!(
        problems.len() == 1 && problems[0].contains(&segment_name(6)) && problems[0].contains("/b;"),
        "{problems:?}"
    );
}

#[tokio::test]
async fn a_damaged_timeline_history_is_a_problem() {
    let fixture = Fixture::new();
    fixture.archive(1..4).await;
    let history = fixture.back_up(2, &["file"]).await.history;
    let path = fixture.path("wal/00000001.history");
    let inconsistent = crate::repository::history_text(&[history.clone(), history].concat());
    for content in [&inconsistent[..], b"["] {
        std::fs::write(&path, content).unwrap();
        let (verified, problems) = fixture.verify(None).await;
        assert!(verified.problems == 1 && problems[0].contains("is damaged"), "{problems:?}");
        assert_eq!(verified.segments, 2, "the segments are still read");
    }
}

#[tokio::test]
async fn a_backup_is_verified_before_the_archive_has_any_wal() {
    let fixture = Fixture::new();
    fixture.back_up(3, &["file"]).await;
    let end = SegmentSize::MIN.start_of(understudy_types::SegmentNo::new(3));
    let (verified, _) = fixture.verify_archives(&[(fixture.repository.clone(), end)], None).await;
    assert_eq!(verified, VerifyReport { backups: 1, files: 1, segments: 0, problems: 0 });
}

/// The requests of two backups and two expiries reach the store in a random order. The backups rely on files that no backup
/// names at the beginning.
#[tokio::test]
async fn no_order_of_requests_loses_a_file_that_a_backup_needs() {
    let dir = tempfile::tempdir().unwrap();
    futures::future::join_all((1..300).map(|seed| run_concurrently(dir.path().join(seed.to_string()), seed))).await;
}

async fn run_concurrently(dir: std::path::PathBuf, seed: u64) {
    let inner = FaultyStore::default();
    let repository = Repository::in_store(std::sync::Arc::new(inner.clone()), SYSTEM);
    let orphans = prepared(&dir, 1, &["a", "b", "c"]);
    for file in &orphans.manifest.files {
        repository.put_object(file.digest, &orphans.dir.join(&file.name)).await.unwrap();
    }
    store(&repository, prepared(&dir, 2, &["c", "d"])).await.unwrap();
    check_before_backup(&repository, &[], 0).await.unwrap();
    inner.shuffle(seed);
    let (third, fourth, one, other) = tokio::join!(
        store(&repository, unhashed(prepared(&dir, 3, &["a", "b", "d"]))),
        store(&repository, prepared(&dir, 4, &["b", "c", "e"])),
        expire(&repository, std::slice::from_ref(&repository), KEEP_ONE),
        expire(&repository, std::slice::from_ref(&repository), KEEP_ONE),
    );
    assert!(third.is_ok() && fourth.is_ok(), "seed {seed}: {third:?} {fourth:?}");
    assert!(one.is_ok() && other.is_ok(), "seed {seed}: {one:?} {other:?}");
    let stored: BTreeSet<_> = repository.objects().await.unwrap().into_iter().map(|object| object.digest).collect();
    for backup in repository.backups().await.unwrap().readable {
        assert!(backup.contents().all(|file| stored.contains(&file.digest)), "seed {seed}: {}", backup.id);
    }
}
