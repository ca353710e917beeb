//! WAL and backups of a newer version are refused with the advice to update, and never count as damaged.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use understudy_backup::follow::recovery::Recovery;
use understudy_backup::repository::{BackupManifest, Repository};
use understudy_backup::restore::{TargetAction, restore};
use understudy_backup::wal_copy::{WalReceiver, begin};
use understudy_engine::SystemClock;
use understudy_types::{Lsn, TimelineId, WatchExt};

use crate::cluster::copy_of;
use crate::cluster::{Cluster, SIZE, SYSTEM, open, url_of};

/// Archives a segment whose last commit has kind 200 and a correct checksum. Returns the segment and the start of that commit.
async fn archive_newer_record(cluster: &mut Cluster) -> (Bytes, Lsn) {
    cluster.back_up().await;
    for key in ["known", "newer"] {
        cluster.commit(key, Some("value".to_owned()), None).await;
    }
    cluster.switch_segment().await;
    cluster.archive().await;
    let (repository, timeline) = (&cluster.repository, TimelineId::FIRST);
    let name = repository.segments(timeline, None).await.unwrap().remove(0);
    let mut content = repository.get_segment(timeline, &name).await.unwrap().unwrap().to_vec();
    let [start, end] = [0, 1].map(|index| cluster.made[index].position.lsn);
    let offset = |lsn| usize::try_from(SIZE.offset_of(lsn)).unwrap();
    let record = &mut content[offset(start)..offset(end)];
    record[8] = 200;
    let covered = [&record[..4], &record[8..], &start.get().to_le_bytes(), &timeline.get().to_le_bytes()].concat();
    record[4..8].copy_from_slice(&crc32c::crc32c(&covered).to_le_bytes());
    let content = Bytes::from(content);
    repository.remove_segment(timeline, &name).await.unwrap();
    repository.put_segment(timeline, &name, content.clone()).await.unwrap();
    (content, start)
}

#[tokio::test(flavor = "multi_thread")]
async fn all_readers_of_newer_wal_say_that_they_are_too_old() {
    let mut cluster = Cluster::start().await;
    let (segment, start) = archive_newer_record(&mut cluster).await;
    let expected = format!("this binary is too old for the WAL record of kind 200 at {start}; update it");
    let [restored, standby, copy] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let progress = watch::Sender::default();

    let refused = restore(&copy_of(cluster.url()), TargetAction::Promote, restored.path(), &progress).await;
    assert_eq!(refused.unwrap_err().to_string(), expected);

    let mut recovery = Recovery::begin_standby(&cluster.url(), None, None, standby.path()).await.unwrap();
    recovery.fetch(&progress).await.unwrap();
    let dir = standby.path().to_owned();
    let engine = tokio::task::spawn_blocking(move || open(&dir, SYSTEM, Arc::new(SystemClock))).await.unwrap();
    assert_eq!(recovery.replay(&engine).await.unwrap_err().to_string(), expected);
    assert!(engine.visible().get().lsn <= start);

    let mut receiver =
        WalReceiver::open(Repository::open(&url_of(copy.path()), SYSTEM, Default::default()).unwrap()).await.unwrap();
    receiver.begin(begin(cluster.engine.wal(), None, Lsn::INVALID, &cluster.history).await.unwrap()).await.unwrap();
    assert_eq!(receiver.receive(SIZE.log_start(), segment).await.unwrap_err().to_string(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_a_newer_format_is_unreadable() {
    let mut cluster = Cluster::start().await;
    cluster.back_up().await;
    let newer = BackupManifest { format_version: 3, id: "newer".to_owned(), ..cluster.backups[0].clone() };
    cluster.repository.put_manifest(&newer).await.unwrap();
    let listed = cluster.repository.backups().await.unwrap();
    assert_eq!(listed.readable, cluster.backups);
    assert!(listed.unreadable[0].to_string().contains("format 3 needs a newer version"), "{:?}", listed.unreadable);
}
