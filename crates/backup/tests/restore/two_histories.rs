//! Repositories that a reverted or cloned server has reached.

use tokio::sync::watch;
use understudy_backup::follow::recovery::Recovery;
use understudy_backup::repository::{BackupManifest, Conflict};
use understudy_backup::restore::{FollowedTimeline, Request, RestoreProgress, Target, TargetAction, restore};
use understudy_types::{Incarnation, TimelineId};

use crate::cluster::Cluster;
use crate::cluster::copy_of;

/// A backup in the middle of an archived segment. All such clusters have the same system id and promotions.
async fn cluster(value: &str) -> Cluster {
    let mut cluster = Cluster::start().await;
    cluster.commit("before", Some(value.to_owned()), None).await;
    cluster.back_up().await;
    cluster.commit("after", Some(value.to_owned()), None).await;
    cluster.switch_segment().await;
    cluster.make_safe().await;
    cluster.archive().await;
    cluster
}

async fn run(request: Request) -> Result<(), String> {
    let dir = tempfile::tempdir().unwrap();
    let restored =
        restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::new(RestoreProgress::default())).await;
    restored.map(drop).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_that_may_be_abandoned_is_restored_only_on_request() {
    let cluster = cluster("a").await;
    let conflict = Conflict::OtherTimeline(TimelineId::FIRST);
    cluster.repository.note_conflict(&"b".parse().unwrap(), &conflict).await.unwrap();
    let refusal = run(copy_of(cluster.url())).await.unwrap_err();
    assert!(refusal.contains("server b ran with other commits") && refusal.ends_with("add --timeline 1"), "{refusal}");
    let timeline = FollowedTimeline::OfTarget(TimelineId::FIRST);
    assert_eq!(run(Request { timeline, ..copy_of(cluster.url()) }).await, Err(refusal));
    let timeline = FollowedTimeline::Numbered(TimelineId::FIRST);
    run(Request { timeline, ..copy_of(cluster.url()) }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_never_continued_with_the_wal_of_another_history() {
    let (cluster, other) = (cluster("a").await, cluster("b").await);
    let own = &cluster.backups[0];
    let other_bytes = BackupManifest { wal_prefix: other.backups[0].wal_prefix.clone(), ..own.clone() };
    let mut other_promotion = own.clone();
    other_promotion.history[0].incarnation = Incarnation::new(99);
    for backup in [other_bytes, other_promotion] {
        cluster.repository.remove_manifest(&own.id).await.unwrap();
        cluster.repository.put_manifest(&backup).await.unwrap();
        let timeline = FollowedTimeline::Numbered(TimelineId::FIRST);
        let refusal = run(Request { timeline, ..copy_of(cluster.url()) }).await.unwrap_err();
        assert!(refusal.contains("belong to different histories"), "{refusal}");
    }
    run(Request { target: Target::Backup(own.id.clone()), ..copy_of(cluster.url()) }).await.unwrap();

    let dir = tempfile::tempdir().unwrap();
    let mut standby = Recovery::begin_standby(&cluster.url(), None, None, dir.path()).await.unwrap();
    let error = standby.update_history(&cluster.engine).await.unwrap_err().to_string();
    assert!(error.contains("holds another history than the data"), "{error}");
}
