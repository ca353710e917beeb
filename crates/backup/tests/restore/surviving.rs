//! A restore that ends with the `wal/` of a node.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use tokio::sync::watch;
use understudy_backup::repository::Encryption;
use understudy_backup::restore::{
    Phase, Request, RestoreError, RestoreReport, Target, TargetAction, WalEnd, dry_run, restore,
};
use understudy_testkit::key_file;
use understudy_types::Lsn;
use understudy_wal::segment::segment_file_name_at;

use crate::cluster::copy_of;
use crate::cluster::{Cluster, SIZE, content_of};
use crate::meanwhile::restore_around;

/// Three commits fill a segment.
async fn commit(cluster: &mut Cluster, count: usize, fill: &str) -> Lsn {
    for _ in 0..count {
        cluster.move_clock(1_000_000);
        cluster.commit(&format!("key-{}", cluster.made.len()), Some(fill.repeat(300_000)), None).await;
    }
    cluster.made.last().unwrap().position.lsn
}

/// It has a backup, an archived segment, and a commit after that.
async fn archiving_cluster(fill: &str) -> Cluster {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    commit(&mut cluster, 4, fill).await;
    cluster.make_safe().await;
    cluster.archive().await;
    cluster
}

fn request(cluster: &Cluster, wal: &Path, target: Target) -> Request {
    Request { target, unfinished_dir: Some(wal.to_owned()), ..copy_of(cluster.url()) }
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// Restores, compares the content, and checks that `wal` is unchanged.
async fn restored(cluster: &Cluster, wal: &Path, target: Target) -> RestoreReport {
    let (dir, before, request) = (tempfile::tempdir().unwrap(), files(wal), request(cluster, wal, target));
    let report = restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::default()).await.unwrap();
    assert!(files(wal) == before);
    assert_eq!(dry_run(&request, None).await.unwrap().surviving_wal, report.surviving_wal);

    let new = report.cluster.clone();
    let expected = cluster.content(&cluster.timelines(), |made| made.position.lsn <= new.end.lsn);
    assert!(content_of(dir.path().to_owned(), new.system_id, new.history).await == expected);
    report
}

async fn refusal(cluster: &Cluster, wal: &Path) -> RestoreError {
    let (dir, request) = (tempfile::tempdir().unwrap(), request(cluster, wal, Target::End));
    restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::default()).await.unwrap_err()
}

fn warns(report: &RestoreReport, part: &str) -> bool {
    report.warnings.iter().any(|warning| warning.contains(part))
}

fn segment_at(cluster: &Cluster, wal: &Path, lsn: Lsn) -> PathBuf {
    wal.join(segment_file_name_at(&cluster.timelines(), lsn, SIZE))
}

/// The object in the repository with the segment at `lsn`.
fn archived_at(cluster: &Cluster, lsn: Lsn) -> PathBuf {
    let name = segment_file_name_at(&cluster.timelines(), lsn, SIZE);
    let mut objects = files(&cluster.stored("wal/00000001")).into_keys();
    objects.find(|path| path.to_string_lossy().contains(&name)).unwrap()
}

/// Changes a byte of the record that ends at `end`.
fn damage(cluster: &Cluster, wal: &Path, end: Lsn) {
    let path = segment_at(cluster, wal, end);
    let mut content = fs::read(&path).unwrap();
    content[usize::try_from(SIZE.offset_of(end)).unwrap() - 100] ^= 1;
    fs::write(path, content).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wal_continues_the_archive_also_on_timelines_that_the_archive_lacks() {
    let mut cluster = archiving_cluster("x").await;
    let archived = cluster.archived;
    for timeline in 2..=3 {
        commit(&mut cluster, 2, "x").await;
        cluster.make_safe().await;
        cluster.fail_over().await;
        fs::remove_file(cluster.stored(&format!("wal/0000000{timeline}.history"))).unwrap();
    }
    let previous = commit(&mut cluster, 1, "x").await;
    let previous_us = cluster.made.last().unwrap().time_us;
    let last = commit(&mut cluster, 1, "x").await;
    let wal = cluster.copy_wal().await;

    let report = restored(&cluster, wal.path(), Target::End).await;
    assert_eq!(report.surviving_wal, Some((wal.path().to_owned(), archived..last)));
    assert_eq!(report.wal_end, WalEnd::Surviving);
    assert_eq!(restored(&cluster, wal.path(), Target::Time(previous_us)).await.cluster.end.lsn, previous);

    let early = restored(&cluster, wal.path(), Target::Lsn(cluster.made[0].position.lsn)).await;
    assert!(warns(&early, "nothing was taken"), "{:?}", early.warnings);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wal_continues_a_backup_without_an_archive() {
    let mut cluster = Cluster::start().await;
    let backed_up = commit(&mut cluster, 4, "x").await;
    cluster.back_up().await;
    let last = commit(&mut cluster, 3, "x").await;
    let wal = cluster.copy_wal().await;
    fs::remove_dir_all(cluster.stored("wal")).unwrap();
    assert_eq!(restored(&cluster, wal.path(), Target::End).await.surviving_wal.unwrap().1, backed_up..last);

    fs::remove_file(wal.path().join("watermark")).unwrap();
    let report = restored(&cluster, wal.path(), Target::End).await;
    assert_eq!(report.cluster.end.lsn, last);
    assert!(warns(&report, "has no watermark"), "{:?}", report.warnings);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_wal_hides_nothing_that_the_repository_has() {
    let mut cluster = archiving_cluster("x").await;
    let wal = cluster.copy_wal().await;
    for count in [1, 3] {
        let last = commit(&mut cluster, count, "x").await;
        cluster.receive_wal().await;
        let report = restored(&cluster, wal.path(), Target::End).await;
        assert_eq!((report.cluster.end.lsn, &report.wal_end), (last, &WalEnd::Received));
        assert!(warns(&report, "nothing was taken"), "{:?}", report.warnings);
    }

    let last = commit(&mut cluster, 1, "x").await;
    assert_eq!(restored(&cluster, cluster.copy_wal().await.path(), Target::End).await.cluster.end.lsn, last);
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_that_a_failover_has_taken_back_are_left_out() {
    let mut cluster = archiving_cluster("x").await;
    let switch = cluster.make_safe().await;
    commit(&mut cluster, 4, "x").await;
    let wal = cluster.copy_wal().await;
    cluster.fail_over().await;

    let report = restored(&cluster, wal.path(), Target::End).await;
    assert_eq!(report.cluster.end.lsn, switch);
    assert!(warns(&report, "a failover has taken it back"), "{:?}", report.warnings);

    commit(&mut cluster, 1, "y").await;
    cluster.switch_segment().await;
    cluster.archive().await;
    let report = restored(&cluster, wal.path(), Target::End).await;
    assert_eq!((report.cluster.end.lsn, report.surviving_wal), (cluster.archived, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_matters_only_after_the_archive_and_the_refusal_names_all_that_is_left() {
    let mut cluster = archiving_cluster("x").await;
    let intact = commit(&mut cluster, 4, "x").await;
    let last = commit(&mut cluster, 1, "x").await;
    let wal = cluster.copy_wal().await;

    damage(&cluster, wal.path(), cluster.made[0].position.lsn);
    assert_eq!(restored(&cluster, wal.path(), Target::End).await.cluster.end.lsn, last);

    damage(&cluster, wal.path(), last);
    let error = refusal(&cluster, wal.path()).await.to_string();
    assert!(error.contains("is damaged") && error.contains(&format!("--to-lsn {intact}")), "{error}");
    assert_eq!(restored(&cluster, wal.path(), Target::Lsn(intact)).await.cluster.end.lsn, intact);

    fs::remove_file(segment_at(&cluster, wal.path(), cluster.archived)).unwrap();
    let error = refusal(&cluster, wal.path()).await.to_string();
    assert!(error.contains("is incomplete") && error.contains(&format!("--to-lsn {}", cluster.archived)), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wal_of_another_history_is_refused() {
    let mut cluster = archiving_cluster("x").await;
    let refuses = async |cluster: &Cluster, other: &Cluster, why: &str| {
        let error = refusal(cluster, other.copy_wal().await.path()).await.to_string();
        assert!(error.contains(why), "{error}");
    };
    refuses(&cluster, &archiving_cluster("y").await, "other commits in segment").await;

    let mut reverted = Cluster::start().await;
    reverted.make_safe().await;
    reverted.fail_over().await;
    refuses(&cluster, &reverted, "but the repository reaches up to").await;

    cluster.back_up().await;
    refuses(&cluster, &archiving_cluster("y").await, "other commits than backup").await;

    cluster.fail_over().await;
    refuses(&cluster, &reverted, "its timeline 2 begins elsewhere").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wal_of_another_cluster_and_a_directory_without_wal_are_refused() {
    let cluster = archiving_cluster("x").await;
    let dir = tempfile::tempdir().unwrap();
    let request = copy_of(cluster.url());
    let new = restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::default()).await.unwrap().cluster;
    content_of(dir.path().to_owned(), new.system_id, new.history).await;

    let error = refusal(&cluster, &dir.path().join("wal")).await.to_string();
    assert!(error.contains(&format!("it belongs to cluster {}", new.system_id)), "{error}");
    let error = refusal(&cluster, dir.path()).await.to_string();
    assert!(error.contains("cannot find the WAL segments of a node"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_goes_away_meanwhile_fails_the_restore() {
    let cluster = archiving_cluster("x").await;
    let (dir, wal) = (tempfile::tempdir().unwrap(), cluster.copy_wal().await);
    let request = request(&cluster, wal.path(), Target::End);
    let unmount = async |_| wal.close().unwrap();
    restore_around(&request, dir.path(), |phase| phase == Phase::Fetching, unmount).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_repository_still_warns_of_the_unfinished_part_of_a_copy() {
    let key = tempfile::NamedTempFile::new().unwrap();
    key_file::create(key.path()).unwrap();
    let mut cluster = Cluster::start_with(Encryption::with_key_file(Some(key.path()))).await;
    cluster.back_up().await;
    commit(&mut cluster, 1, "x").await;
    let wal = cluster.copy_wal().await;

    let request = Request { key_file: Some(key.path().to_owned()), ..request(&cluster, wal.path(), Target::End) };
    let report = dry_run(&request, None).await.unwrap();
    assert!(warns(&report, "its last commits need --unfinished-dir"), "{:?}", report.warnings);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_with_other_commits_than_the_copy_of_wal_receive_is_refused() {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    commit(&mut cluster, 1, "x").await;
    cluster.receive_wal().await;

    let mut reverted = Cluster::start().await;
    commit(&mut reverted, 2, "y").await;
    let error = refusal(&cluster, reverted.copy_wal().await.path()).await.to_string();
    assert!(error.contains("other commits than the copy"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_without_its_history_or_with_a_damaged_watermark_is_refused_with_the_way_to_its_commits() {
    let cluster = archiving_cluster("x").await;
    let wal = cluster.copy_wal().await;
    fs::write(wal.path().join("watermark"), "").unwrap();
    let error = refusal(&cluster, wal.path()).await.to_string();
    assert!(error.contains("watermark is damaged") && error.contains("without that file"), "{error}");

    fs::remove_file(wal.path().join("watermark")).unwrap();
    assert_eq!(restored(&cluster, wal.path(), Target::End).await.cluster.end, cluster.made.last().unwrap().position);

    fs::remove_file(wal.path().join("00000001.history")).unwrap();
    let error = refusal(&cluster, wal.path()).await.to_string();
    assert!(error.contains("add the node's *.history files"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_watermark_a_later_segment_shows_that_commits_are_missing() {
    let mut cluster = archiving_cluster("x").await;
    let last = commit(&mut cluster, 4, "x").await;
    let refuses_without = async |cluster: &Cluster, file: &str, advised: Lsn| {
        let wal = cluster.copy_wal().await;
        for name in ["watermark", file] {
            fs::remove_file(wal.path().join(name)).unwrap();
        }
        let error = refusal(cluster, wal.path()).await.to_string();
        assert!(error.contains("has later commits") && error.contains(&format!("--to-lsn {advised}")), "{error}");
    };
    let first = segment_file_name_at(&cluster.timelines(), cluster.archived, SIZE);
    refuses_without(&cluster, &first, cluster.archived).await;

    cluster.make_safe().await;
    cluster.fail_over().await;
    commit(&mut cluster, 1, "x").await;
    fs::remove_file(cluster.stored("wal/00000002.history")).unwrap();
    refuses_without(&cluster, "00000002.history", last).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_and_the_wal_fill_each_others_holes_and_the_last_file_may_be_short() {
    let mut cluster = archiving_cluster("x").await;
    let second = cluster.archived;
    let last = commit(&mut cluster, 4, "x").await;
    cluster.archive().await;
    let wal = cluster.copy_wal().await;

    fs::remove_file(archived_at(&cluster, SIZE.log_start())).unwrap();
    fs::remove_file(segment_at(&cluster, wal.path(), second)).unwrap();
    let file = fs::File::options().write(true).open(segment_at(&cluster, wal.path(), last)).unwrap();
    file.set_len(SIZE.offset_of(last)).unwrap();
    assert_eq!(restored(&cluster, wal.path(), Target::End).await.cluster.end.lsn, last);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_that_fills_a_hole_does_not_hide_the_later_commits_of_wal_receive() {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    let reached = commit(&mut cluster, 7, "x").await;
    let wal = cluster.copy_wal().await;
    commit(&mut cluster, 1, "x").await;
    cluster.receive_wal().await;

    fs::remove_file(archived_at(&cluster, SIZE.log_start())).unwrap();
    let error = refusal(&cluster, wal.path()).await.to_string();
    assert!(error.contains("has later commits") && error.contains(&format!("--to-lsn {reached}")), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_for_a_damaged_archive_keeps_the_commits_that_the_wal_has_intact() {
    let cluster = archiving_cluster("x").await;
    let (wal, object) = (cluster.copy_wal().await, archived_at(&cluster, SIZE.log_start()));
    fs::write(&object, "damaged").unwrap();
    let error = refusal(&cluster, wal.path()).await.to_string();
    assert!(error.contains("move this segment out of the repository") && !error.contains("--to-lsn"), "{error}");

    let damaged = cluster.copy_wal().await;
    damage(&cluster, damaged.path(), cluster.made[0].position.lsn);
    let error = refusal(&cluster, damaged.path()).await.to_string();
    assert!(error.contains("--to-lsn"), "{error}");

    fs::remove_file(object).unwrap();
    assert_eq!(restored(&cluster, wal.path(), Target::End).await.cluster.end, cluster.made.last().unwrap().position);
}
