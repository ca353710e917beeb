//! What a restore says about its result, and what the new cluster takes over.

use tokio::sync::watch;
use understudy_backup::restore::{
    FollowedTimeline, Request, RestoreError, ShortArchive, Target, TargetAction, WalEnd, dry_run, restore,
};
use understudy_rules::replacement::Intent;
use understudy_types::TimelineId;

use crate::cluster::Cluster;
use crate::cluster::copy_of;

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_says_why_its_wal_ends() {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    for _ in 0..2 {
        cluster.commit("key", Some("value".to_owned()), None).await;
        cluster.switch_segment().await;
        cluster.archive().await;
        cluster.make_safe().await;
        cluster.fail_over().await;
    }
    // The last failover follows a commit that is never archived.
    cluster.commit("key", None, None).await;
    cluster.make_safe().await;
    cluster.fail_over().await;
    let all = copy_of(cluster.url());
    let found = dry_run(&all, None).await.unwrap();
    assert_eq!(found.wal_end, WalEnd::Archive { segment: "000000040000000000000003".to_owned() });
    let warnings = found.warnings.join("\n");
    assert!(warnings.contains("timeline 4 began at") && warnings.contains("with archive_command"), "{warnings}");

    let first = Request { timeline: FollowedTimeline::Numbered(TimelineId::FIRST), ..all.clone() };
    assert_eq!(dry_run(&first, None).await.unwrap().wal_end, WalEnd::Timeline(TimelineId::FIRST));
    let commit = Request { target: Target::Lsn(cluster.made[0].position.lsn), ..all.clone() };
    assert_eq!(dry_run(&commit, None).await.unwrap().wal_end, WalEnd::Target);
    // No switch of the segment would help in these cases.
    for (request, time_us, expected) in
        [(first, 1 << 40, ShortArchive::Timeline(TimelineId::FIRST)), (all, 1 << 54, ShortArchive::Future)]
    {
        let error = dry_run(&Request { target: Target::Time(time_us), ..request }, None).await.unwrap_err();
        assert!(matches!(&error, RestoreError::TooLate { why, .. } if *why == expected), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_without_an_archive_stays_so_when_it_is_continued() {
    let mut cluster = Cluster::start().await;
    (cluster.settings.archive_url, cluster.settings.backup_schedule) = (cluster.url(), "0 2 * * *".to_owned());
    cluster.back_up().await;
    let (dir, progress) = (tempfile::tempdir().unwrap(), watch::Sender::default());
    let all = copy_of(cluster.url());
    let replacing = Request { intent: Some(Intent::Replace), ..all.clone() };
    assert_eq!(dry_run(&replacing, Some(dir.path())).await.unwrap().cluster.settings.archive_url, cluster.url());
    assert_eq!(dir.path().read_dir().unwrap().count(), 0, "a dry run writes nothing");
    for then in [TargetAction::Pause, TargetAction::Promote] {
        let settings = restore(&all, then, dir.path(), &progress).await.unwrap().cluster.settings;
        assert_eq!((settings.archive_url.as_str(), settings.backup_schedule.as_str()), ("", ""));
    }
}
