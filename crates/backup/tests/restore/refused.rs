//! What cannot be restored is refused with the reason, and before anything is written if the reason is known by then.

use std::fs;
use std::path::Path;

use tokio::sync::watch;
use understudy_backup::new_cluster::NewCluster;
use understudy_backup::reading::ArchiveError;
use understudy_backup::repository::Repository;
use understudy_backup::restore::{
    FollowedTimeline, Request, RestoreError, RestoreProgress, Target, TargetAction, WalEnd, restore, time_text,
};
use understudy_types::{Lsn, RequestId, SystemId, TimelineId};

use crate::cluster::copy_of;
use crate::cluster::{Cluster, SIZE, SYSTEM, content_of, url_of};
use crate::recovery::commit;

fn everything(cluster: &Cluster) -> Request {
    copy_of(cluster.url())
}

async fn run(request: &Request, dir: &Path) -> Result<NewCluster, RestoreError> {
    restore(request, TargetAction::Promote, dir, &watch::Sender::new(RestoreProgress::default()))
        .await
        .map(|restored| restored.cluster)
}

/// Returns the message.
async fn refused(request: &Request) -> String {
    let dir = tempfile::tempdir().unwrap();
    let error = run(request, dir.path()).await.unwrap_err();
    assert_eq!(dir.path().read_dir().unwrap().count(), 0, "nothing is written");
    error.to_string()
}

/// A backup after the third of 20 commits, which fill several segments.
async fn cluster() -> Cluster {
    let mut cluster = Cluster::start().await;
    for number in 0..20 {
        if number == 3 {
            cluster.back_up().await;
        }
        cluster.move_clock(1_000_000);
        cluster.commit("key", Some(format!("{number} {}", "x".repeat(400_000))), None).await;
    }
    cluster.make_safe().await;
    cluster.archive().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_the_repository_does_not_have_is_refused_with_the_reason() {
    let cluster = cluster().await;
    let refused_target = |target: Target| {
        let request = Request { target, ..everything(&cluster) };
        async move { refused(&request).await }
    };
    let (first, last) = (&cluster.made[0], &cluster.made[19]);
    let early = refused_target(Target::Time(first.time_us)).await;
    assert!(early.starts_with("cannot restore 1970-01-01T00:00:02.000000Z: the oldest usable backup, 2026"), "{early}");
    let early = refused_target(Target::Lsn(first.position.lsn)).await;
    assert!(early.contains("already contains everything up to 0/"), "{early}");
    let late = refused_target(Target::Time(last.time_us + 1)).await;
    assert!(
        late.contains("the archive ends at 0/") && late.contains("without a target, everything up to there"),
        "{late}"
    );
    assert!(refused_target(Target::Lsn(Lsn::new(1 << 40))).await.contains("the archive ends at 0/"));
    let name = refused_target(Target::Name("before".parse().unwrap())).await;
    assert!(name.starts_with("cannot restore restore point \"before\": it is not in the WAL"), "{name}");
    assert!(refused_target(Target::RequestId(RequestId::new([9; 16]))).await.contains("it is not in the WAL"));
    let backup = refused_target(Target::Backup("yesterday".to_owned())).await;
    assert_eq!(backup, "there is no backup yesterday; the last ones are 20260101T000000Z");
    let timeline = FollowedTimeline::Numbered(TimelineId::new(3));
    let text = refused(&Request { timeline, ..everything(&cluster) }).await;
    assert_eq!(text, "the archive has no timeline 3; the latest one is 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_cluster_or_an_empty_repository_is_refused() {
    let mut cluster = Cluster::start().await;
    cluster.commit("key", Some("value".to_owned()), None).await;
    let none = refused(&everything(&cluster)).await;
    assert!(
        none.contains("contains no backup of cluster 0000000000000abc; create one with: understudy backup create"),
        "{none}"
    );
    cluster.back_up().await;
    let foreign = refused(&Request { system_id: Some(SystemId::new(9)), ..everything(&cluster) }).await;
    let hint =
        "contains no backup of cluster 0000000000000009; choose another cluster with --system-id: 0000000000000abc";
    assert!(foreign.ends_with(hint), "{foreign}");

    let other = Repository::open(&cluster.url(), SystemId::new(9), Default::default()).unwrap();
    other.put_history(&cluster.history).await.unwrap();
    let two = refused(&everything(&cluster)).await;
    let hint = "choose one with --system-id: 0000000000000009 (no backup), 0000000000000abc (newest backup 2026-01-01T00:00:00Z)";
    assert!(two.ends_with(hint), "{two}");
    let dir = tempfile::tempdir().unwrap();
    run(&Request { system_id: Some(SYSTEM), ..everything(&cluster) }, dir.path()).await.unwrap();

    let empty = tempfile::tempdir().unwrap();
    let text = refused(&Request { url: url_of(empty.path()), ..everything(&cluster) }).await;
    assert!(text.ends_with("contains no backups of any cluster; check the URL"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_segment_is_reported_with_what_can_be_restored() {
    let cluster = cluster().await;
    let names = cluster.repository.segments(TimelineId::FIRST, None).await.unwrap();
    let (missing, begin) = (&names[4], Lsn::new(5 * SIZE.get()));
    cluster.repository.remove_segment(TimelineId::FIRST, missing).await.unwrap();
    let late = Target::Time(cluster.made[17].time_us);
    for target in [Target::End, late, Target::Lsn(cluster.made[17].position.lsn)] {
        let text = refused(&Request { target, ..everything(&cluster) }).await;
        let hint = format!("segment {missing} is missing in the archive; a restore is possible with --to-lsn {begin}");
        assert!(text.contains(&hint), "{text}");
    }
    let request = Request { target: Target::Lsn(begin), ..everything(&cluster) };
    let dir = tempfile::tempdir().unwrap();
    let restored = run(&request, dir.path()).await.unwrap();
    assert_eq!(restored.end.lsn, begin);
    let expected = cluster.content(&cluster.timelines(), |made| made.position.lsn <= begin);
    assert!(content_of(dir.path().to_owned(), restored.system_id, restored.history).await == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_segment_ends_a_restore_with_what_can_be_restored() {
    let cluster = cluster().await;
    let names = cluster.repository.segments(TimelineId::FIRST, None).await.unwrap();
    let content = cluster.repository.get_segment(TimelineId::FIRST, &names[4]).await.unwrap().unwrap();
    let mut damaged = content.to_vec();
    damaged[600_000] ^= 1;
    cluster.repository.remove_segment(TimelineId::FIRST, &names[4]).await.unwrap();
    cluster.repository.put_segment(TimelineId::FIRST, &names[4], damaged.into()).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let error = run(&everything(&cluster), dir.path()).await.unwrap_err();
    let RestoreError::Archive(ArchiveError::DamagedSegment { segment, lsn, .. }) = &error else { panic!("{error}") };
    assert_eq!(segment, &names[4]);
    assert!(error.to_string().ends_with(&format!("a restore is possible with --to-lsn {lsn}")), "{error}");
    let second = tempfile::tempdir().unwrap();
    let restored = run(&Request { target: Target::Lsn(*lsn), ..everything(&cluster) }, second.path()).await.unwrap();
    let expected = cluster.content(&cluster.timelines(), |made| made.position.lsn <= *lsn);
    assert!(content_of(second.path().to_owned(), restored.system_id, restored.history).await == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_can_be_restored_if_all_wal_after_it_is_damaged() {
    let cluster = cluster().await;
    for name in cluster.repository.segments(TimelineId::FIRST, None).await.unwrap() {
        let content = cluster.repository.get_segment(TimelineId::FIRST, &name).await.unwrap().unwrap();
        cluster.repository.remove_segment(TimelineId::FIRST, &name).await.unwrap();
        let damaged = vec![7; content.len()];
        cluster.repository.put_segment(TimelineId::FIRST, &name, damaged.into()).await.unwrap();
    }
    let id = cluster.repository.backups().await.unwrap().readable[0].id.clone();
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let request = Request { target: Target::Backup(id), ..everything(&cluster) };
    let restored = run(&request, dirs[0].path()).await.unwrap();
    let end = restored.end.lsn;
    let error = run(&everything(&cluster), dirs[1].path()).await.unwrap_err().to_string();
    assert!(error.ends_with(&format!("a restore is possible with --to-lsn {end}")), "{error}");
    let again = run(&Request { target: Target::Lsn(end), ..everything(&cluster) }, dirs[2].path()).await.unwrap();
    assert_eq!(again.end.lsn, end);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_restore_point_is_refused_with_those_that_exist() {
    let mut cluster = Cluster::start().await;
    cluster.commit("key", Some("value".to_owned()), None).await;
    cluster.back_up().await;
    cluster.restore_point("before").await;
    cluster.restore_point("after").await;
    cluster.switch_segment().await;
    cluster.make_safe().await;
    cluster.archive().await;
    let text = refused(&Request { target: Target::Name("befor".parse().unwrap()), ..everything(&cluster) }).await;
    assert!(text.ends_with("; the last restore points are \"after\", \"before\""), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_empty_directory_or_the_same_restore_is_accepted() {
    let cluster = cluster().await;
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("thesis.tex"), "precious").unwrap();
    let error = run(&everything(&cluster), dir.path()).await.unwrap_err().to_string();
    assert!(error.ends_with("is not empty; choose an empty directory"), "{error}");
    fs::remove_file(dir.path().join("thesis.tex")).unwrap();

    // A restore that fails halfway.
    let names = cluster.repository.segments(TimelineId::FIRST, None).await.unwrap();
    let damaged = vec![0; usize::try_from(SIZE.get()).unwrap()];
    cluster.repository.remove_segment(TimelineId::FIRST, &names[4]).await.unwrap();
    cluster.repository.put_segment(TimelineId::FIRST, &names[4], damaged.into()).await.unwrap();
    run(&everything(&cluster), dir.path()).await.unwrap_err();
    let other = Request { target: Target::Time(5_000_000), ..everything(&cluster) };
    let error = run(&other, dir.path()).await.unwrap_err().to_string();
    assert!(
        error.contains("contains an unfinished restore of another target (the end of the archive from file://"),
        "{error}"
    );

    let done = tempfile::tempdir().unwrap();
    let target = Target::Time(cluster.made[5].time_us);
    let request = Request { target, ..everything(&cluster) };
    let restored = run(&request, done.path()).await.unwrap();
    assert_eq!((restored.end, restored.last_time_us), (cluster.made[5].position, cluster.made[5].time_us));
    assert!(restored.reason.contains(&time_text(cluster.made[5].time_us)), "{}", restored.reason);
    let error = run(&request, done.path()).await.unwrap_err().to_string();
    assert!(error.ends_with("is not empty; choose an empty directory"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_command_that_does_not_work_is_reported() {
    let cluster = cluster().await;
    let works = cluster.move_wal().await;
    let with = |command: &str| Request { restore_command: Some(command.to_owned()), ..everything(&cluster) };
    let dir = tempfile::tempdir().unwrap();
    let failure = async |command: &str| run(&with(command), dir.path()).await.unwrap_err().to_string();
    let prefix = "the restore command failed for 00000001.history: ";
    let text = failure("echo no such mount >&2; exit 1").await;
    assert!(text.starts_with(&format!("{prefix}exit status: 1: no such mount; without --restore-command")), "{text}");
    assert!(failure("true").await.starts_with(&format!("{prefix}it returned 0, but did not create ")));
    let text = failure("echo text > %p").await;
    assert!(text.starts_with("the restore command failed for 00000002.history: the file is damaged"), "{text}");
    let segment = "case %f in *.history|*.marker) ";
    // A segment that is missing ends the archive, so that a command that fails otherwise would hide commits.
    for (command, reason) in [
        ("echo timed out >&2; exit 2", "exit status: 2: timed out; run the restore again"),
        ("echo cp: %f: Permission denied >&2; exit 1", "Permission denied; run the restore again"),
        ("nonsense-%f", "exit status: 127"),
        ("kill -9 $$", "signal: 9 (SIGKILL)"),
    ] {
        let text = failure(&format!("{segment}{works};; *) {command};; esac")).await;
        assert!(
            text.starts_with("the restore command failed for 000000010000000000000002: ") && text.contains(reason),
            "{text}"
        );
    }
    // The same holds for the history of a later timeline.
    let text = failure(&format!("{works} || exit 2")).await;
    assert!(text.starts_with("the restore command failed for 00000002.history: exit status: 2"), "{text}");
    assert!(text.ends_with("add --absent-exit-codes 2"), "{text}");
    // A segment that is absent is a hole if later ones exist.
    let text = failure(&format!("case %f in *04|*05) exit 1;; esac; {works}")).await;
    assert!(text.contains("segment 000000010000000000000004 is missing in the archive"), "{text}");
    let request = Request { absent_codes: vec![1], ..with(&format!("{works} || ! echo denied >&2")) };
    let other_dir = tempfile::tempdir().unwrap();
    restore(&request, TargetAction::Pause, other_dir.path(), &watch::Sender::default()).await.unwrap();
    let request = Request { absent_codes: vec![2], ..with(&format!("{works} || exit 2")) };
    let restored = restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::default()).await.unwrap();
    assert!(
        matches!(&restored.wal_end, WalEnd::Command { answer, .. } if answer.contains("status: 2")),
        "{restored:?}"
    );
    let restored = restored.cluster;
    assert_eq!(restored.end.lsn, cluster.archived);
    let expected = cluster.content(&cluster.timelines(), |made| made.position.lsn <= restored.end.lsn);
    assert!(content_of(dir.path().to_owned(), restored.system_id, restored.history).await == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_hole_in_the_archive_of_a_command_is_not_its_end() {
    let mut cluster = cluster().await;
    commit(&mut cluster, 40).await;
    cluster.make_safe().await;
    cluster.archive().await;
    let command = format!("case %f in *0[3-9A-D]) exit 1;; esac; {}", cluster.move_wal().await);
    let request = Request { restore_command: Some(command), ..everything(&cluster) };
    let text = run(&request, tempfile::tempdir().unwrap().path()).await.unwrap_err().to_string();
    assert!(text.contains("segment 000000010000000000000003 is missing in the archive"), "{text}");
}
