//! A standby whose WAL comes from a restore command.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use understudy_backup::follow::recovery::Recovery;
use understudy_backup::follow::{CommandArchive, oldest_needed};
use understudy_backup::restore::{Request, TargetAction, restore};
use understudy_engine::Engine;
use understudy_wal::segment::segment_file_name_at;

use crate::cluster::copy_of;
use crate::cluster::{Cluster, SIZE, read};
use crate::recovery::{catch_up, commit, open_data};

/// A standby in `dir` with only the backup, and the directory with all WAL after that, over three timelines.
async fn standby(dir: &Path) -> (Cluster, Recovery, Engine, PathBuf) {
    let mut cluster = Cluster::start().await;
    commit(&mut cluster, 2).await;
    cluster.back_up().await;
    for _ in 0..2 {
        commit(&mut cluster, 4).await;
        cluster.make_safe().await;
        cluster.fail_over().await;
    }
    commit(&mut cluster, 12).await;
    cluster.make_safe().await;
    cluster.archive().await;
    cluster.move_wal().await;
    let mut recovery = Recovery::begin_standby(&cluster.url(), None, None, dir).await.unwrap();
    recovery.fetch(&watch::Sender::default()).await.unwrap();
    let archive = cluster.moved_wal();
    (cluster, recovery, open_data(dir).await, archive)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_a_command_past_a_missing_history_but_not_past_a_hole() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, mut recovery, engine, archive) = standby(dir.path()).await;
    let error = catch_up(&mut recovery, &engine).await.unwrap_err().to_string();
    assert!(error.ends_with("start this server with --restore-command"), "{error}");

    let hole = SIZE.start_of(SIZE.segment_of(cluster.made[14].position.lsn));
    let name = segment_file_name_at(&cluster.timelines(), hole, SIZE);
    fs::remove_file(archive.join("00000002.history")).unwrap();
    fs::rename(archive.join(&name), archive.join("aside")).unwrap();
    let command = format!("cp {}/%f %p || exit 23", archive.display());
    recovery.take_wal_from(CommandArchive::new(&command, &[23], dir.path()));
    for _ in 0..2 {
        let error = catch_up(&mut recovery, &engine).await.unwrap_err().to_string();
        assert!(error.contains(&format!("segment {name} is missing")), "{error}");
    }
    assert_eq!(engine.wal().end().lsn, hole);
    engine.wal().flush().unwrap();
    assert_eq!(oldest_needed(&engine), name);

    fs::rename(archive.join("aside"), archive.join(&name)).unwrap();
    catch_up(&mut recovery, &engine).await.unwrap();
    assert!(read(&engine) == cluster.content(&cluster.timelines(), |made| made.position.lsn <= cluster.archived));
    assert!(!cluster.stored("wal").exists(), "the repository stays as it is");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_damaged_history_that_nothing_replaces_stops_a_standby_or_a_restore() {
    let [dir, restored] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (cluster, mut recovery, engine, archive) = standby(dir.path()).await;
    let latest = fs::read(archive.join("00000003.history")).unwrap();
    (1..=3).for_each(|timeline| fs::write(archive.join(format!("0000000{timeline}.history")), "").unwrap());
    let command = format!("cp {}/%f %p", archive.display());
    recovery.take_wal_from(CommandArchive::new(&command, &[], dir.path()));
    let request = Request { restore_command: Some(command), ..copy_of(cluster.url()) };
    let run = async || restore(&request, TargetAction::Promote, restored.path(), &watch::Sender::default()).await;
    for error in [catch_up(&mut recovery, &engine).await.unwrap_err().to_string(), run().await.unwrap_err().to_string()]
    {
        assert!(error.contains("00000002.history: the file is damaged"), "{error}");
    }

    fs::write(archive.join("00000003.history"), latest).unwrap();
    catch_up(&mut recovery, &engine).await.unwrap();
    assert!(read(&engine) == cluster.content(&cluster.timelines(), |made| made.position.lsn <= cluster.archived));
    assert_eq!(run().await.unwrap().cluster.end.lsn, cluster.archived);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_hole_is_found_by_a_later_timeline_or_a_distant_segment() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, mut recovery, engine, archive) = standby(dir.path()).await;
    let end = engine.wal().end().lsn;
    let name_at = |lsn| segment_file_name_at(&cluster.timelines(), lsn, SIZE);
    for entry in fs::read_dir(&archive).unwrap() {
        let path = entry.unwrap().path();
        if path.is_file() && path.extension().is_none() {
            fs::remove_file(path).unwrap();
        }
    }
    recovery.take_wal_from(CommandArchive::new(&format!("cp {}/%f %p", archive.display()), &[], dir.path()));
    catch_up(&mut recovery, &engine).await.unwrap();
    recovery.forget_checks();
    let error = catch_up(&mut recovery, &engine).await.unwrap_err().to_string();
    assert!(error.contains(&name_at(end)) && error.contains("timeline 3 begins later"), "{error}");

    fs::write(archive.join(name_at(end.advance(32 * SIZE.get()))), "a later segment").unwrap();
    let error = catch_up(&mut recovery, &engine).await.unwrap_err().to_string();
    assert!(error.contains(&format!("segment {} is missing", name_at(end))), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_fails_hangs_or_finds_nothing_is_not_the_end_of_the_archive() {
    let dir = tempfile::tempdir().unwrap();
    let (_cluster, mut recovery, engine, archive) = standby(dir.path()).await;
    let (end, archive) = (engine.wal().end(), archive.display());
    let truncated = format!("test -f {archive}/%f && head -c 100000 {archive}/%f > %p");
    let (long, none) = (Duration::from_secs(60), Duration::ZERO);
    for (command, time_limit, expected) in [
        ("echo not found >&2; exit 1", long, "00000001.history: exit status: 1: not found; check the command"),
        ("echo Permission denied >&2; exit 1", long, "add --absent-exit-codes 1"),
        ("exit 23", long, "add --absent-exit-codes 23"),
        ("true", long, "it returned 0, but did not create"),
        ("sleep 600", none, "it was ended after hanging"),
        (&truncated, long, "it has 100000 bytes instead of"),
    ] {
        recovery.take_wal_from(CommandArchive::new(command, &[], dir.path()).with_timeout(time_limit));
        let error = catch_up(&mut recovery, &engine).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{command}: {error}");
        assert_eq!(engine.wal().end(), end);
    }
}
