//! The advice of a refusal restores all that the repository can give.

use std::fs;

use tokio::sync::watch;
use understudy_backup::restore::{Request, RestoreError, RestoreReport, Target, TargetAction, dry_run, restore};
use understudy_rules::replacement::RestoreMethod;
use understudy_rules::settings::ArchiveMode;
use understudy_types::{Lsn, TimelineId};

use crate::cluster::copy_of;
use crate::cluster::{Cluster, SYSTEM};
use crate::damaged::segment;

async fn run(request: &Request) -> Result<RestoreReport, RestoreError> {
    restore(request, TargetAction::Promote, tempfile::tempdir().unwrap().path(), &watch::Sender::default()).await
}

/// Node a has made the backup and archived one segment. Node b has archived three, the last one on timeline 2.
async fn cluster_with_lagging_archive() -> Cluster {
    let mut cluster = Cluster::start().await;
    cluster.settings.archive_mode = ArchiveMode::Always;
    cluster.back_up().await;
    segment(&mut cluster, "first").await;
    copy_archive(&cluster, "a").await;

    segment(&mut cluster, "second").await;
    cluster.make_safe().await;
    cluster.fail_over().await;
    segment(&mut cluster, "third").await;
    copy_archive(&cluster, "b").await;
    fs::remove_dir_all(cluster.stored("wal")).unwrap();
    cluster
}

async fn copy_archive(cluster: &Cluster, node: &str) {
    let archive = cluster.repository.clone().below(node);
    archive.put_histories(&cluster.history).await.unwrap();
    for timeline in [TimelineId::FIRST, TimelineId::FIRST.next()] {
        for name in cluster.repository.segments(timeline, None).await.unwrap() {
            let content = cluster.repository.get_segment(timeline, &name).await.unwrap().unwrap();
            archive.put_segment(timeline, &name, content).await.unwrap();
        }
    }
}

fn of_node(cluster: &Cluster, node: &str) -> Request {
    Request { system_id: Some(SYSTEM), archive_of: Some(node.parse().unwrap()), ..copy_of(cluster.url()) }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_that_reaches_furthest_is_advised_and_a_shorter_one_warns() {
    let cluster = cluster_with_lagging_archive().await;
    let error = run(&copy_of(cluster.url())).await.unwrap_err().to_string();
    assert!(error.contains("--archive-of b"), "{error}");

    let warnings = run(&of_node(&cluster, "a")).await.unwrap().warnings.concat();
    assert!(warnings.contains("with --archive-of b"), "{warnings}");

    let whole = run(&of_node(&cluster, "b")).await.unwrap();
    assert_eq!(whole.cluster.end.lsn, cluster.archived);
    assert!(!whole.warnings.concat().contains("--archive-of"), "{:?}", whole.warnings);
}

#[tokio::test(flavor = "multi_thread")]
async fn at_the_end_or_a_fault_of_one_archive_another_one_is_advised() {
    let cluster = cluster_with_lagging_archive().await;
    let late = Request { target: Target::Lsn(cluster.archived), ..of_node(&cluster, "a") };
    let error = dry_run(&late, None).await.unwrap_err().to_string();
    assert!(error.contains("restore with --archive-of b"), "{error}");

    let first = format!("{}/b/{SYSTEM}/wal/00000001/000000010000000000000001.zst", &cluster.url()["file://".len()..]);
    fs::write(first, "rot").unwrap();
    let error = run(&of_node(&cluster, "b")).await.unwrap_err().to_string();
    assert!(error.contains("restore with --archive-of a"), "{error}");
}

/// Returns the cluster, and the end of its first segment. Two more segments follow.
async fn cluster_with_three_segments() -> (Cluster, Lsn) {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    segment(&mut cluster, "first").await;
    let first = cluster.archived;
    segment(&mut cluster, "second").await;
    segment(&mut cluster, "third").await;
    (cluster, first)
}

const SECOND: &str = "wal/00000001/000000010000000000000002.zst";

/// Makes a backup of which the repository gets only the manifest.
async fn back_up_incompletely(cluster: &mut Cluster) {
    cluster.move_clock(1_000);
    cluster.commit("more", Some(cluster.backups.len().to_string()), None).await;
    cluster.back_up().await;
    let own = cluster.backups.last().unwrap().wal_prefix.as_ref().unwrap().digest.to_string();
    fs::remove_file(cluster.stored(&format!("objects/{}/{own}.zst", &own[..2]))).unwrap();
}

/// Follows the advice that `restore_from` gets, and returns the end of the restore.
async fn follow_advice_as_server(cluster: &Cluster) -> Lsn {
    let request = Request { method: RestoreMethod::RestoreFrom, ..copy_of(cluster.url()) };
    let error = run(&request).await.unwrap_err().to_string();
    assert!(!error.contains("--to-"), "{error}");

    let (_, time) = error.split_once("restore_to_time = ").expect(&error);
    let time_us = chrono::DateTime::parse_from_rfc3339(time.trim_matches('"')).unwrap().timestamp_micros();
    run(&Request { target: Target::Time(time_us), ..request }).await.unwrap().cluster.end.lsn
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_for_incomplete_backups_keeps_the_wal_before_them() {
    let (mut cluster, first) = cluster_with_three_segments().await;
    back_up_incompletely(&mut cluster).await;
    back_up_incompletely(&mut cluster).await;

    for end in [cluster.archived, first] {
        let request = copy_of(cluster.url());
        for error in [run(&request).await.unwrap_err(), dry_run(&request, None).await.unwrap_err()] {
            assert!(error.to_string().contains(&format!("--to-lsn {end}")), "{error}");
        }
        assert_eq!(run(&Request { target: Target::Lsn(end), ..request }).await.unwrap().cluster.end.lsn, end);
        assert_eq!(follow_advice_as_server(&cluster).await, end);

        if end != first {
            fs::remove_file(cluster.stored(SECOND)).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_accepts_the_time_that_it_names_at_damage_and_at_a_hole() {
    let (cluster, first) = cluster_with_three_segments().await;
    fs::write(cluster.stored(SECOND), "rot").unwrap();
    assert_eq!(follow_advice_as_server(&cluster).await, first);

    fs::remove_file(cluster.stored(SECOND)).unwrap();
    assert_eq!(follow_advice_as_server(&cluster).await, first);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_says_when_only_the_command_can_follow_the_advice() {
    let cluster = cluster_with_lagging_archive().await;
    let request = Request { method: RestoreMethod::RestoreFrom, ..copy_of(cluster.url()) };
    let error = run(&request).await.unwrap_err().to_string();
    assert!(error.contains("--archive-of b") && error.contains("run \"understudy restore\""), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_command_is_advised_and_asked_for_the_wal_before_an_incomplete_backup() {
    let (mut cluster, _) = cluster_with_three_segments().await;
    back_up_incompletely(&mut cluster).await;
    segment(&mut cluster, "fourth").await;
    let restore_command = Some(cluster.move_wal().await);

    let request = copy_of(cluster.url());
    let error = run(&request).await.unwrap_err().to_string();
    assert!(error.contains("--restore-command fetches that WAL"), "{error}");
    assert_eq!(run(&Request { restore_command, ..request }).await.unwrap().cluster.end.lsn, cluster.archived);
}
