//! A repository with a copy of the WAL, which has a segment that is not complete yet.

use std::sync::Arc;

use tokio::sync::watch;
use understudy_backup::follow::recovery::Recovery;
use understudy_backup::reading::archived_after;
use understudy_backup::restore::{Request, RestoreProgress, Target, TargetAction, restore};
use understudy_backup::wal_copy::{ReceivedWal, WalCopyError, WalReceiver, begin};
use understudy_types::{Lsn, Position};

use crate::cluster::copy_of;
use crate::cluster::{Cluster, SIZE, content_of, read};
use crate::recovery::{catch_up, open_data};

async fn commit(cluster: &mut Cluster, count: usize) {
    for number in 0..count {
        cluster.move_clock(1_000_000);
        cluster.commit(&format!("key-{number}"), Some(format!("{number} {}", "x".repeat(300_000))), None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_contains_what_was_received_last() {
    let mut cluster = Cluster::start().await;
    commit(&mut cluster, 4).await;
    cluster.receive_wal().await;
    cluster.back_up().await;
    for _ in 0..2 {
        commit(&mut cluster, 4).await;
        cluster.make_safe().await;
        cluster.fail_over().await;
        commit(&mut cluster, 5).await;
        // The second call continues the copy, within a segment.
        cluster.receive_wal().await;
    }
    let last = cluster.made.last().unwrap().clone();
    let previous = cluster.made[cluster.made.len() - 2].clone();
    for (target, end) in [(Target::End, last), (Target::Time(previous.time_us), previous)] {
        assert_eq!(check(&cluster, target).await, end.position.lsn);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_and_a_recovery_get_what_was_received_last_or_say_why_not() {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    commit(&mut cluster, 5).await;
    cluster.receive_wal().await;
    let last = cluster.made.last().unwrap().position.lsn;

    let dir = tempfile::tempdir().unwrap();
    let mut standby = Recovery::begin_standby(&cluster.url(), None, None, dir.path()).await.unwrap();
    standby.fetch(&watch::Sender::default()).await.unwrap();
    let engine = open_data(dir.path()).await;
    catch_up(&mut standby, &engine).await.unwrap();
    let followed = engine.wal().end().lsn;
    assert!(followed < last, "a standby follows only complete segments");

    let history = Arc::new(cluster.timelines());
    let (until, _) = archived_after(cluster.repository.clone(), Arc::clone(&history), SIZE, followed).await;
    assert_eq!(until.unwrap().lsn, last);
    standby.replay_all(&engine).await.unwrap();
    assert!(read(&engine) == cluster.content(&history, |_| true));

    // The promotion may be refused, so the standby must be able to go on within the segment.
    commit(&mut cluster, 4).await;
    cluster.receive_wal().await;
    catch_up(&mut standby, &engine).await.unwrap();
    assert!(engine.wal().end().lsn > last);

    std::fs::remove_dir_all(cluster.stored("received")).unwrap();
    std::os::unix::fs::symlink("nowhere", cluster.stored("received")).unwrap();
    let error = standby.replay_all(&engine).await.unwrap_err().to_string();
    assert!(error.contains("received/ cannot be read"), "{error}");
    let (_, problem) = archived_after(cluster.repository.clone(), history, SIZE, followed).await;
    assert_eq!(problem.unwrap().to_string(), error);
}

/// Restores, compares the content, and returns the end.
async fn check(cluster: &Cluster, target: Target) -> Lsn {
    let dir = tempfile::tempdir().unwrap();
    let request = Request { target, ..copy_of(cluster.url()) };
    let progress = watch::Sender::new(RestoreProgress::default());
    let restored = restore(&request, TargetAction::Promote, dir.path(), &progress).await.unwrap().cluster;
    let end = restored.end.lsn;
    let expected = cluster.content(&cluster.timelines(), |made| made.position.lsn <= end);
    assert!(content_of(dir.path().to_owned(), restored.system_id, restored.history).await == expected);
    end
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_lacks_the_latest_timeline_or_ends_before_a_backup_is_restored() {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    commit(&mut cluster, 2).await;
    let end = cluster.make_safe().await;
    cluster.receive_wal_until(end).await;
    cluster.fail_over().await;
    cluster.receive_wal_until(end).await;
    assert_eq!(check(&cluster, Target::End).await, end);

    commit(&mut cluster, 1).await;
    cluster.back_up().await;
    assert_eq!(check(&cluster, Target::End).await, cluster.backups[1].at.lsn);
    // A copy that ends where a segment ends.
    cluster.switch_segment().await;
    let end = cluster.make_safe().await;
    cluster.receive_wal_until(end).await;
    assert_eq!(check(&cluster, Target::End).await, end);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_cannot_continue_within_a_record() {
    let mut cluster = Cluster::start().await;
    commit(&mut cluster, 2).await;
    let lsn = cluster.make_safe().await;
    let begin = async |lsn| {
        let at = Position { lsn, ..cluster.made.last().unwrap().position };
        begin(cluster.engine.wal(), Some(at), Lsn::INVALID, &cluster.history).await
    };
    assert!(begin(lsn).await.is_ok());
    let within = Lsn::new(lsn.get() - 100_000);
    assert_eq!(begin(within).await.unwrap_err().to_string(), format!("no WAL record ends at {within}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_with_a_damaged_header_is_not_taken_for_an_empty_one() {
    let mut cluster = Cluster::start().await;
    commit(&mut cluster, 1).await;
    cluster.receive_wal().await;
    let segment = cluster.repository.received_dir().unwrap().join("000000010000000000000001");
    let mut content = std::fs::read(&segment).unwrap();
    content[0] ^= 1;
    std::fs::write(&segment, &content).unwrap();

    let error = WalReceiver::open(cluster.repository.clone()).await.err();
    assert!(matches!(error, Some(WalCopyError::BadHeader { .. })), "{error:?}");
    assert!(std::fs::read(&segment).unwrap() == content);

    let found = ReceivedWal::find(&cluster.repository);
    assert!(matches!(found, Err(WalCopyError::BadHeader { .. })), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_leaves_the_files_of_other_software_alone() {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    let dir = cluster.repository.received_dir().unwrap();
    let strays = [".DS_Store", "._00000001.history", ".syncthing.watermark.tmp", "old/watermark"];
    std::fs::create_dir_all(dir.join("old")).unwrap();
    for name in strays {
        std::fs::write(dir.join(name), "stray").unwrap();
    }

    // The first call leaves a copy without records, which the second one replaces.
    let mut receiver = WalReceiver::open(cluster.repository.clone()).await.unwrap();
    receiver.begin(begin(cluster.engine.wal(), None, Lsn::INVALID, &cluster.history).await.unwrap()).await.unwrap();
    receiver.close().await.unwrap();
    for _ in 0..2 {
        commit(&mut cluster, 1).await;
        cluster.receive_wal().await;
    }

    assert_eq!(check(&cluster, Target::End).await, cluster.made.last().unwrap().position.lsn);
    for name in strays {
        assert!(dir.join(name).exists(), "{name}");
    }
}
