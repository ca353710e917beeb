use std::path::Path;
use std::time::Duration;

use understudy_rules::state::HistoryEntry;
use understudy_testkit::random::noise;
use understudy_types::{Incarnation, Lsn, NodeId, Position, TimelineSwitch};

use super::fakes::{Fault, FaultyStore};
use super::*;
use crate::seed::digest::{Algorithm, hash_file};
use crate::seed::manifest::{Digest, FileEntry};

mod azure;
mod cloud_variables;
mod encryption;
mod google;
mod s3;
mod s3_faults;
mod s3_variables;

const SYSTEM: SystemId = SystemId::new(0xabc);
const T1: TimelineId = TimelineId::FIRST;

/// A repository in a new directory.
fn in_directory() -> (tempfile::TempDir, Repository) {
    let dir = tempfile::tempdir().expect("a directory");
    let repository =
        Repository::open(&format!("file://{}", dir.path().display()), SYSTEM, Default::default()).expect("a valid URL");
    (dir, repository)
}

fn in_memory() -> (FaultyStore, Repository) {
    let inner = FaultyStore::default();
    (inner.clone(), Repository::in_store(Arc::new(inner), SYSTEM))
}

#[test]
fn a_directory_that_can_only_be_read_is_not_writable() {
    use std::os::unix::fs::PermissionsExt;

    let check = || {
        // Root may write everywhere. The threads of the runtime inherit the user of this one.
        if rustix::process::geteuid().is_root() {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534)).unwrap();
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        let repository =
            Repository::open(&format!("file://{}", dir.path().display()), SYSTEM, Default::default()).unwrap();
        runtime.block_on(repository.check_writable()).unwrap();

        let own = dir.path().join(SYSTEM.to_string());
        for read_only in [dir.path().to_owned(), own.clone(), own.join("wal")] {
            std::fs::create_dir_all(&read_only).unwrap();
            std::fs::set_permissions(&read_only, std::fs::Permissions::from_mode(0o555)).unwrap();
            let error = runtime.block_on(repository.check_writable()).unwrap_err().to_string();
            assert!(error.contains(&format!("{}: Permission denied", read_only.display())), "{error}");
            std::fs::set_permissions(&read_only, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
    };
    std::thread::spawn(check).join().unwrap();
}

fn promotion(timeline: u32) -> HistoryEntry {
    let switch_lsn = Lsn::new(u64::from(timeline) << 24);
    HistoryEntry {
        switch: TimelineSwitch {
            timeline: TimelineId::new(timeline),
            parent: TimelineId::new(timeline - 1),
            switch_lsn,
        },
        safe_lsn: switch_lsn,
        node: NodeId::new(7),
        incarnation: Incarnation::new(8),
        reason: "a test".to_owned(),
        time_ms: 1_700_000_000_000,
        rewind: None,
    }
}

fn manifest(id: &str) -> BackupManifest {
    BackupManifest {
        access_revision: None,
        format_version: BackupManifest::FORMAT_VERSION,
        generation: Default::default(),
        cluster_version: Default::default(),
        is_suspect: false,
        id: id.to_owned(),
        label: "a \"label\",\n  \"sha256\": \"".to_owned(),
        system_id: SYSTEM,
        segment_size: SegmentSize::DEFAULT,
        node: "a".parse().expect("a name"),
        started_us: 1,
        finished_us: 2,
        at: Position::new(T1, Lsn::new(1 << 24)),
        last_commit_us: 1,
        history: vec![promotion(1)],
        settings: Default::default(),
        files: vec![FileEntry { name: "CURRENT".to_owned(), size: 16, digest: Digest([3; 32]) }],
        wal_prefix: None,
    }
}

/// Everything that each kind of repository must do.
async fn behaves(repository: &Repository, dir: &Path) {
    segments_are_created_once(repository).await;
    histories_and_manifests_are_created_once(repository).await;
    files_are_stored_by_content(repository, dir).await;
}

async fn segments_are_created_once(repository: &Repository) {
    let names = ["000000010000000000000001", "000000010000000000000002", "00000001000000000000000A"];
    let content = Bytes::from(vec![5; 1 << 20]);
    for name in names.iter().rev() {
        assert!(!repository.has_segment(T1, name).await.expect("an answer"));
        assert_eq!(repository.put_segment(T1, name, content.clone()).await.expect("stored"), PutOutcome::Created);
        assert_eq!(repository.put_segment(T1, name, content.clone()).await.expect("there"), PutOutcome::Identical);
        assert!(repository.has_segment(T1, name).await.expect("an answer"));
    }
    for other in [vec![6; 1 << 20], vec![5; (1 << 20) - 1]] {
        let refused = repository.put_segment(T1, names[0], other.into()).await.expect_err("different");
        assert!(refused.to_string().contains(names[0]), "{refused}");
    }
    assert_eq!(repository.get_segment(T1, names[0]).await.expect("read"), Some(content));
    assert_eq!(repository.segments(T1, None).await.expect("listed"), names);
    assert_eq!(repository.segments(T1, Some(names[1])).await.expect("listed"), names[1..]);
    assert_eq!(repository.segments(TimelineId::new(9), None).await.expect("listed"), Vec::<String>::new());
    repository.remove_segment(T1, names[0]).await.expect("removed");
    repository.remove_segment(T1, names[0]).await.expect("has no effect");
    assert_eq!(repository.get_segment(T1, names[0]).await.expect("an answer"), None);
    assert_eq!(repository.segments(T1, None).await.expect("listed"), names[1..]);
}

async fn histories_and_manifests_are_created_once(repository: &Repository) {
    let (first, second) = (vec![promotion(1)], vec![promotion(1), promotion(2)]);
    assert!(repository.history(None).await.expect_err("none yet").to_string().contains("wal/*.history"));
    for history in [&first, &second] {
        assert_eq!(repository.put_history(history).await.expect("stored"), PutOutcome::Created);
        assert_eq!(repository.put_history(history).await.expect("there"), PutOutcome::Identical);
    }
    let other = [HistoryEntry { reason: "another reason".to_owned(), ..promotion(1) }];
    let refused = repository.put_history(&other).await.expect_err("different");
    assert!(refused.to_string().contains("00000001.history exists already with different content"), "{refused}");
    assert_eq!(repository.history(None).await.expect("the latest"), second);
    assert_eq!(repository.history(Some(T1)).await.expect("the first"), first);

    let (old, new) = (manifest("20261217T071500Z"), manifest("20261217T071501Z"));
    for manifest in [&new, &old] {
        assert_eq!(repository.put_manifest(manifest).await.expect("stored"), PutOutcome::Created);
        assert_eq!(repository.put_manifest(manifest).await.expect("there"), PutOutcome::Identical);
    }
    assert_eq!(repository.backups().await.expect("listed").readable, [old, new.clone()]);
    repository.remove_manifest("20261217T071500Z").await.expect("removed");
    assert_eq!(repository.backups().await.expect("listed").readable, [new]);
}

async fn files_are_stored_by_content(repository: &Repository, dir: &Path) {
    // The last file is large and hard to compress, so that it has several parts.
    let mut stored = Vec::new();
    for content in [Vec::new(), vec![1; 100], noise(1, 20 << 20)] {
        let (file, copy) = (dir.join("file"), dir.join("copy"));
        std::fs::write(&file, &content).expect("written");
        let digest = hash_file(&file, Algorithm::Sha256, &Default::default()).expect("hashed").finish();
        assert!(!repository.has_object(digest).await.expect("an answer"));
        assert_eq!(repository.put_object(digest, &file).await.expect("stored"), PutOutcome::Created);
        assert_eq!(repository.put_object(digest, &file).await.expect("there"), PutOutcome::Identical);
        repository.get_object(digest, &copy).await.expect("read");
        assert!(std::fs::read(&copy).expect("read") == content, "{} bytes changed", content.len());
        stored.push(digest);
        // The content of a file has to match the name of the object.
        let wrong = Digest([9; 32]);
        let refused = repository.put_object(wrong, &file).await.expect_err("another content");
        assert!(refused.to_string().contains("its content has changed"), "{refused}");
        assert!(!repository.has_object(wrong).await.expect("an answer"));
    }
    stored.sort();
    let listed = repository.objects().await.expect("listed");
    assert_eq!(listed.iter().map(|object| object.digest).collect::<Vec<_>>(), stored);
    assert!(listed.iter().all(|object| object.size > 0));
    repository.remove_object(stored[0]).await.expect("removed");
    let gone = repository.get_object(stored[0], &dir.join("gone")).await.expect_err("removed");
    assert!(gone.to_string().ends_with("does not exist") && !dir.join("gone").exists(), "{gone}");
}

#[tokio::test]
async fn a_directory_is_a_repository() {
    let (dir, repository) = in_directory();
    let files = tempfile::tempdir().expect("a directory");
    behaves(&repository, files.path()).await;
    let url = format!("file://{}/", dir.path().display());
    Repository::open(&url, SystemId::new(1), Default::default())
        .expect("valid")
        .put_history(&[promotion(1)])
        .await
        .expect("stored");
    assert_eq!(Repository::clusters(&url).await.expect("listed"), [SystemId::new(1), SYSTEM]);
}

#[tokio::test]
async fn the_archive_of_a_node_has_a_directory_of_its_own() {
    let (dir, repository) = in_directory();
    let files = tempfile::tempdir().expect("a directory");
    behaves(&repository.below("a"), files.path()).await;
    assert!(dir.path().join("a").join(SYSTEM.to_string()).is_dir());
}

#[tokio::test]
async fn a_backup_from_the_future_is_not_the_newest_one() {
    let (_dir, repository) = in_directory();
    for id in ["20261217T071500Z", "20261218T071500Z"] {
        repository.put_manifest(&manifest(id)).await.expect("stored");
    }
    let newest = async |now: &str| repository.newest_backup(now.parse().expect("a time")).await.expect("listed");
    assert_eq!(newest("2026-12-17T07:14:59Z").await, None);
    assert_eq!(newest("2026-12-18T07:14:59Z").await, "2026-12-17T07:15:00Z".parse().ok());
    assert_eq!(newest("2026-12-18T07:15:00Z").await, "2026-12-18T07:15:00Z".parse().ok());
}

#[tokio::test]
async fn a_directory_may_have_an_unusual_name() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("ä b#1%20?");
    std::fs::create_dir(&path).expect("created");
    let repository =
        Repository::open(&format!("file://{}", path.display()), SYSTEM, Default::default()).expect("a valid URL");
    repository.put_segment(T1, "000000010000000000000001", Bytes::from_static(b"x")).await.expect("stored");
    let expected = path.join("0000000000000abc/wal/00000001/000000010000000000000001.zst");
    assert!(expected.is_file());
    assert_eq!(repository.segments(T1, None).await.expect("listed"), ["000000010000000000000001"]);
}

#[tokio::test]
async fn a_directory_that_disappears_during_a_write_is_not_created_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let (path, aside) = (dir.path().join("mounted"), dir.path().join("aside"));
    let repository =
        Repository::open(&format!("file://{}", path.display()), SYSTEM, Default::default()).expect("a valid URL");
    for round in 0..300 {
        std::fs::create_dir(&path).expect("created");
        let stored = tokio::spawn({
            let repository = repository.clone();
            async move { repository.put_segment(T1, "000000010000000000000001", Bytes::from_static(b"x")).await }
        });
        let later = std::time::Duration::from_micros(round % 30 * 10);
        let (from, to) = (path.clone(), aside.clone());
        let moved = tokio::task::spawn_blocking(move || {
            std::thread::sleep(later);
            std::fs::rename(from, to)
        });
        moved.await.expect("no panic").expect("renamed");
        drop(stored.await.expect("no panic"));
        assert!(!path.exists(), "it was created again in round {round}");
        std::fs::remove_dir_all(&aside).expect("removed");
    }
}

#[tokio::test]
async fn a_directory_that_is_missing_or_read_only_is_named() {
    let dir = tempfile::tempdir().expect("a directory");
    let missing = dir.path().join("not-mounted");
    let repository =
        Repository::open(&format!("file://{}", missing.display()), SYSTEM, Default::default()).expect("a valid URL");
    let segment = |repository: Repository| async move {
        let stored = repository.put_segment(T1, "000000010000000000000001", Bytes::from_static(b"x")).await;
        stored.expect_err("not stored").to_string()
    };
    let refused = segment(repository.clone()).await;
    assert!(refused.contains("not-mounted does not exist: create or mount it"), "{refused}");
    let unread = repository.segments(T1, None).await.expect_err("not an empty list");
    assert!(unread.to_string().contains("create or mount it"), "{unread}");
    assert!(!missing.exists(), "nothing is created below a missing mount");
    std::fs::write(&missing, b"").expect("written");
    let refused = segment(repository).await;
    assert!(refused.contains("is not a directory"), "{refused}");
    let proc = Repository::open("file:///proc/self", SYSTEM, Default::default()).expect("a valid URL");
    let refused = segment(proc).await;
    assert!(refused.starts_with("cannot write file:///proc/self/") && refused.len() < 200, "{refused}");
}

#[tokio::test]
async fn damaged_objects_are_named() {
    let (dir, repository) = in_directory();
    let root = dir.path().join(SYSTEM.to_string());
    let name = "000000010000000000000001";
    let content = Bytes::from(vec![5; 1000]);
    repository.put_segment(T1, name, content.clone()).await.expect("stored");
    flip_a_byte(&root.join(format!("wal/00000001/{name}.zst")));
    let damaged = repository.get_segment(T1, name).await.expect_err("damaged").to_string();
    assert!(damaged.contains(name) && damaged.contains("is damaged"), "{damaged}");
    let damaged = repository.put_segment(T1, name, content).await.expect_err("damaged").to_string();
    assert!(damaged.contains(name) && damaged.contains("is damaged"), "{damaged}");

    for id in ["20261217T071500Z", "20261217T071501Z"] {
        repository.put_manifest(&manifest(id)).await.expect("stored");
    }
    flip_a_byte(&root.join("backups/20261217T071500Z.json"));
    let Listing { readable, unreadable } = repository.backups().await.expect("listed");
    assert_eq!((readable, unreadable.len()), (vec![manifest("20261217T071501Z")], 1));
    let damaged = unreadable[0].to_string();
    assert!(damaged.contains("20261217T071500Z.json is damaged: its SHA-256 does not match"), "{damaged}");

    let file = dir.path().join("file");
    std::fs::write(&file, b"some content").expect("written");
    let digest = hash_file(&file, Algorithm::Sha256, &Default::default()).expect("hashed").finish();
    repository.put_object(digest, &file).await.expect("stored");
    let stored = root.join(format!("objects/{}/{digest}.zst", &digest.to_string()[..2]));
    std::fs::write(&stored, compression::compress(b"other content")).expect("written");
    let damaged = repository.get_object(digest, &dir.path().join("copy")).await.expect_err("damaged").to_string();
    assert!(damaged.contains("is damaged: the SHA-256 of its content is"), "{damaged}");
    assert!(!dir.path().join("copy").exists());
}

fn flip_a_byte(path: &Path) {
    let mut bytes = std::fs::read(path).expect("readable");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).expect("writable");
}

#[tokio::test]
async fn a_put_whose_answer_was_lost_can_be_repeated() {
    let (store, repository) = in_memory();
    let (name, content) = ("000000010000000000000001", Bytes::from_static(b"content"));
    store.set(Fault::AnswerLost);
    repository.put_segment(T1, name, content.clone()).await.expect_err("no answer");
    store.set(Fault::None);
    assert_eq!(repository.put_segment(T1, name, content).await.expect("there"), PutOutcome::Identical);
}

#[tokio::test]
async fn a_store_that_is_away_or_does_not_answer_is_an_error() {
    let (store, mut repository) = in_memory();
    store.set(Fault::Refused);
    let away = repository.segments(T1, None).await.expect_err("an error").to_string();
    assert!(away.contains("cannot list memory:///") && away.contains("the store is away"), "{away}");
    store.set(Fault::Hangs);
    repository.store.timeout = Duration::from_millis(1);
    let silent = repository.put_history(&[promotion(1)]).await.expect_err("no answer").to_string();
    assert!(silent.contains("00000001.history: no answer within 1ms"), "{silent}");
    let silent = repository.objects().await.expect_err("no answer").to_string();
    assert!(silent.contains("no answer within 1ms"), "{silent}");
}

#[tokio::test]
async fn a_flipped_bit_never_makes_another_history() {
    let (dir, repository) = in_directory();
    let history = [promotion(1)];
    repository.put_history(&history).await.unwrap();
    let path = dir.path().join(format!("{SYSTEM}/wal/00000001.history"));
    let whole = std::fs::read(&path).unwrap();
    assert_eq!(serde_json::from_slice::<Vec<HistoryEntry>>(&whole).unwrap(), history, "as earlier releases read it");

    for at in 0..whole.len() {
        std::fs::write(&path, [&whole[..at], &[whole[at] ^ 1], &whole[at + 1..]].concat()).unwrap();
        repository.check_history(&history).await.unwrap();
    }
    repository.mend_history(&history).await.unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), whole);
}

#[tokio::test]
async fn the_directory_of_a_cluster_is_closed_to_others_until_an_operator_opens_it() {
    let open = |dir: &Path| std::fs::set_permissions(dir, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let (dir, shared) = in_directory();
    for (repository, root) in [(shared.clone().below("a"), dir.path().join("a")), (shared, dir.path().to_owned())] {
        repository.put_history(&[promotion(1)]).await.unwrap();
        open(&root);
        assert_eq!(repository.exposed_directory().await, None);

        let cluster = root.join(SYSTEM.to_string());
        open(&cluster);
        repository.put_history(&[promotion(1), promotion(2)]).await.unwrap();
        assert_eq!(repository.exposed_directory().await, Some(cluster.clone()));

        // An early release has left it open.
        std::fs::remove_file(cluster.join(".closed")).unwrap();
        repository.put_history(&[promotion(1), promotion(2), promotion(3)]).await.unwrap();
        assert_eq!(repository.exposed_directory().await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_bucket_is_checked_again_only_after_a_change_a_failure_or_the_interval() {
    let (inner, repository) = in_memory();
    let mut poll = poll::Poll::default();
    let mut is_due = async || poll.is_due(&repository, &[poll::WatchedObject::History(T1)], poll::HOURLY).await;
    assert_eq!([is_due().await, is_due().await], [true, false]);

    repository.put_history(&[promotion(1)]).await.unwrap();
    assert_eq!([is_due().await, is_due().await], [true, false]);

    inner.set(Fault::Refused);
    assert!(is_due().await);
    inner.set(Fault::None);
    assert_eq!([is_due().await, is_due().await], [true, false]);

    tokio::time::advance(poll::HOURLY).await;
    assert_eq!([is_due().await, is_due().await], [true, false]);
}
