//! Restores to a time, when a clock of the cluster was wrong.

use understudy_backup::restore::{Request, RestoreError, Target, dry_run};
use understudy_types::Lsn;

use crate::cluster::Cluster;
use crate::cluster::copy_of;

const HOUR_US: i64 = 3_600_000_000;
/// The clock of the cluster begins in 1970, so this is in the future.
const CENTURIES_US: i64 = 300 * 365 * 24 * HOUR_US;

/// Moves the clock and commits. Returns the position and the time.
async fn commit(cluster: &mut Cluster, after_us: i64) -> (Lsn, i64) {
    cluster.move_clock(after_us);
    cluster.commit("key", Some("value".to_owned()), None).await;
    let made = cluster.made.last().unwrap();
    (made.position.lsn, made.time_us)
}

async fn archive(cluster: &mut Cluster) {
    cluster.move_clock(1);
    cluster.switch_segment().await;
    cluster.archive().await;
}

async fn end_at(cluster: &Cluster, target: Target) -> Result<Lsn, RestoreError> {
    dry_run(&Request { target, ..copy_of(cluster.url()) }, None).await.map(|found| found.cluster.end.lsn)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_and_a_backup_in_the_future_spoil_no_other_moment() {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    let before = commit(&mut cluster, HOUR_US).await;
    let last_right = commit(&mut cluster, HOUR_US).await;
    let wrong = commit(&mut cluster, CENTURIES_US).await;
    cluster.back_up().await;
    let after = commit(&mut cluster, HOUR_US - CENTURIES_US).await;
    commit(&mut cluster, HOUR_US).await;
    archive(&mut cluster).await;
    for (lsn, time_us) in [before, after] {
        assert_eq!(end_at(&cluster, Target::Time(time_us + 1)).await.unwrap(), lsn);
    }
    let error = end_at(&cluster, Target::Time(last_right.1 + 1)).await.unwrap_err().to_string();
    assert!(error.contains(&format!("--to-lsn {} or --to-lsn {}", last_right.0, wrong.0)), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moment_that_two_primaries_have_passed_is_refused() {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    let first = commit(&mut cluster, 2 * HOUR_US).await;
    commit(&mut cluster, HOUR_US).await;
    cluster.make_safe().await;
    cluster.move_clock(-2 * HOUR_US);
    cluster.fail_over().await;
    // This backup has the time of an earlier moment than its content.
    cluster.back_up().await;
    let second = commit(&mut cluster, HOUR_US).await;
    let later = commit(&mut cluster, 2 * HOUR_US).await;
    archive(&mut cluster).await;
    let error = end_at(&cluster, Target::Time(first.1)).await.unwrap_err();
    let RestoreError::WrongClock { first: low, last: high, .. } = error else { panic!("{error}") };
    assert_eq!((low.lsn, high.lsn), (first.0, second.0));
    for choice in [low.lsn, high.lsn] {
        assert_eq!(end_at(&cluster, Target::Lsn(choice)).await.unwrap(), choice);
    }
    assert_eq!(end_at(&cluster, Target::Time(later.1)).await.unwrap(), later.0);
}
