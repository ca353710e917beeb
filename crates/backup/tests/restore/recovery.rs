//! Restored data that belongs to no cluster yet: paused restores, and standbys that follow the archive.

use std::path::Path;
use std::sync::Arc;

use tokio::sync::watch;
use understudy_backup::follow::recovery::{Promotion, Recovery};
use understudy_backup::follow::{FollowError, ReplayEnd};
use understudy_backup::new_cluster::{self, NewCluster};
use understudy_backup::restore::{Request, RestoreError, RestoreProgress, Target, TargetAction, restore};
use understudy_engine::{Engine, SystemClock};
use understudy_rules::replacement::Intent;
use understudy_types::{SystemId, TimelineId};

use crate::cluster::copy_of;
use crate::cluster::{Cluster, SYSTEM, content_of, open, read, url_of};

async fn run(cluster: &Cluster, target: Target, then: TargetAction, dir: &Path) -> Result<NewCluster, RestoreError> {
    let request = Request { target, ..copy_of(cluster.url()) };
    restore(&request, then, dir, &watch::Sender::new(RestoreProgress::default())).await.map(|restored| restored.cluster)
}

/// Large values, so that the commits fill several segments.
pub async fn commit(cluster: &mut Cluster, count: usize) {
    for _ in 0..count {
        let number = cluster.made.len();
        cluster.move_clock(1_000);
        cluster.commit(&format!("key-{}", number % 7), Some(format!("{number} {}", "x".repeat(300_000))), None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_restore_continues_only_to_a_later_target() {
    let mut cluster = Cluster::start().await;
    commit(&mut cluster, 2).await;
    cluster.back_up().await;
    commit(&mut cluster, 10).await;
    cluster.make_safe().await;
    cluster.fail_over().await;
    commit(&mut cluster, 10).await;
    // A new restore of the last target would begin here.
    cluster.back_up().await;
    commit(&mut cluster, 6).await;
    cluster.make_safe().await;
    cluster.archive().await;

    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let target = |number: usize| Target::Lsn(cluster.made[number].position.lsn);
    for number in [5, 15] {
        let paused = run(&cluster, target(number), TargetAction::Pause, dir).await.unwrap();
        assert_eq!(paused.end, cluster.made[number].position);
        let recovery = Recovery::find(dir).unwrap();
        assert_eq!((recovery.is_paused(), recovery.data()), (true, &paused));
        assert_eq!(new_cluster::find(dir).unwrap(), None);
    }
    let error = run(&cluster, target(9), TargetAction::Pause, dir).await.unwrap_err().to_string();
    assert!(error.contains("already contains everything up to") && error.contains("empty directory"), "{error}");
    assert_eq!(Recovery::find(dir).unwrap().data().end, cluster.made[15].position, "nothing has changed");

    let restored = run(&cluster, target(24), TargetAction::Promote, dir).await.unwrap();
    assert_eq!(restored.end, cluster.made[24].position);
    assert!(Recovery::find(dir).is_none());
    let expected = cluster.content(&cluster.timelines(), |made| made.position <= restored.end);
    assert!(content_of(dir.to_owned(), restored.system_id, restored.history).await == expected);
}

pub async fn open_data(dir: &Path) -> Engine {
    let dir = dir.to_owned();
    tokio::task::spawn_blocking(move || open(&dir, SYSTEM, Arc::new(SystemClock))).await.unwrap()
}

pub async fn catch_up(recovery: &mut Recovery, engine: &Engine) -> Result<(), FollowError> {
    recovery.update_history(engine).await?;
    while recovery.replay(engine).await? == ReplayEnd::Part {}
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_the_archive_through_failovers_until_it_is_promoted() {
    let mut cluster = Cluster::start().await;
    let (directory, progress) = (tempfile::tempdir().unwrap(), watch::Sender::new(RestoreProgress::default()));
    let dir = directory.path();
    let error = Recovery::begin_standby(&cluster.url(), None, None, dir).await.unwrap_err().to_string();
    assert!(error.contains("create one with: understudy backup create"), "{error}");
    commit(&mut cluster, 3).await;
    cluster.back_up().await;
    let mut recovery = Recovery::begin_standby(&cluster.url(), None, None, dir).await.unwrap();
    recovery.fetch(&progress).await.unwrap();

    let mut engine = open_data(dir).await;
    for _ in 0..3 {
        commit(&mut cluster, 8).await;
        cluster.make_safe().await;
        cluster.archive().await;
        catch_up(&mut recovery, &engine).await.unwrap();
        let archived = cluster.archived;
        let expected = cluster.content(&cluster.timelines(), |made| made.position.lsn <= archived);
        assert!(read(&engine) == expected);
        cluster.fail_over().await;
        // After a restart it continues where it was, also if the archive is at another place now.
        drop(engine);
        recovery = Recovery::find(dir).unwrap();
        engine = open_data(dir).await;
    }
    let foreign = tempfile::tempdir().unwrap();
    std::fs::create_dir(foreign.path().join(SystemId::new(9).to_string())).unwrap();
    let error = recovery.follow(&url_of(foreign.path()), None).await.unwrap_err().to_string();
    assert!(error.contains("data of cluster 0000000000000abc, not of 0000000000000009"), "{error}");
    recovery.follow(&cluster.url(), Some(SYSTEM)).await.unwrap();

    let drill = Promotion { intent: Some(Intent::Copy), ..Promotion::default() };
    let new = recovery.describe(&engine, drill).await.unwrap().0;
    assert_eq!(new.old_system_id, SYSTEM);
    let expected = read(&engine);
    tokio::task::spawn_blocking(move || engine.stop().unwrap()).await.unwrap();
    // What failovers took back stays, for example for `understudy recover`.
    let taken_back = dir.join("wal/diverged/taken-back.wal");
    std::fs::create_dir_all(taken_back.parent().unwrap()).unwrap();
    std::fs::write(&taken_back, "commits").unwrap();
    recovery.promote(&new).await.unwrap();
    assert!(Recovery::find(dir).is_none() && taken_back.exists());
    assert_eq!(new_cluster::find(dir).unwrap(), Some(new.clone()));
    assert!(content_of(dir.to_owned(), new.system_id, new.history).await == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_says_why_it_cannot_follow() {
    let mut cluster = Cluster::start().await;
    commit(&mut cluster, 3).await;
    cluster.back_up().await;
    let dir = tempfile::tempdir().unwrap();
    let mut recovery = Recovery::begin_standby(&cluster.url(), None, None, dir.path()).await.unwrap();
    recovery.fetch(&watch::Sender::new(RestoreProgress::default())).await.unwrap();
    let engine = open_data(dir.path()).await;
    commit(&mut cluster, 12).await;
    cluster.make_safe().await;
    cluster.archive().await;
    let names = cluster.repository.segments(TimelineId::FIRST, None).await.unwrap();
    let missing = &names[names.len() - 2];
    let content = cluster.repository.get_segment(TimelineId::FIRST, missing).await.unwrap().unwrap();
    cluster.repository.remove_segment(TimelineId::FIRST, missing).await.unwrap();
    let error = catch_up(&mut recovery, &engine).await.unwrap_err().to_string();
    assert!(error.contains(&format!("segment {missing} is missing")), "{error}");
    cluster.repository.put_segment(TimelineId::FIRST, missing, content).await.unwrap();
    catch_up(&mut recovery, &engine).await.unwrap();

    // The segments of a timeline are there, but not its history.
    cluster.fail_over().await;
    commit(&mut cluster, 4).await;
    cluster.make_safe().await;
    cluster.archive().await;
    std::fs::remove_file(cluster.stored("wal/00000002.history")).unwrap();
    let error = catch_up(&mut recovery, &engine).await.unwrap_err().to_string();
    assert!(error.ends_with("it has WAL of timeline 2, but 00000002.history is missing"), "{error}");
    cluster.repository.put_history(&cluster.history).await.unwrap();
    catch_up(&mut recovery, &engine).await.unwrap();

    // In mode `async`, the archive may have commits that the next primary lacks.
    commit(&mut cluster, 8).await;
    cluster.archive().await;
    catch_up(&mut recovery, &engine).await.unwrap();
    let before = engine.wal().end();
    cluster.fail_over().await;
    let error = catch_up(&mut recovery, &engine).await.unwrap_err().to_string();
    assert!(error.contains("a failover to timeline 3") && error.contains("empty directory"), "{error}");
    assert_eq!(engine.wal().end(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_says_what_to_do_if_its_backup_expires_before_it_is_fetched() {
    let mut cluster = Cluster::start().await;
    commit(&mut cluster, 1).await;
    let first = cluster.back_up().await;
    let dir = tempfile::tempdir().unwrap();
    let mut recovery = Recovery::begin_standby(&cluster.url(), None, None, dir.path()).await.unwrap();
    cluster.back_up().await;
    cluster.repository.remove_manifest(&first).await.unwrap();
    let error = recovery.fetch(&watch::Sender::new(RestoreProgress::default())).await.unwrap_err().to_string();
    assert!(error.contains(&first) && error.contains("keep the old directory"), "{error}");
}
