//! What a restore asks of its repository. A bucket charges for each request, and may be far away.

use std::collections::BTreeMap;
use std::mem::MaybeUninit;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use tokio::sync::watch;
use understudy_backup::restore::{Request, TargetAction, restore};
use understudy_rules::replacement::Intent;

use crate::cluster::Cluster;
use crate::cluster::copy_of;
use crate::damaged::segment;

/// Three plans, the search for a further backup, and the newest users.
const LISTS_OF_BACKUPS_MAX: usize = 5;

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_reads_each_manifest_once() {
    let mut cluster = Cluster::start().await;
    for name in ["a", "b", "c"] {
        cluster.back_up().await;
        segment(&mut cluster, name).await;
    }
    let watcher = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
    // Linux merges equal events that follow each other.
    inotify::add_watch(&watcher, cluster.stored("backups"), WatchFlags::OPEN | WatchFlags::CLOSE_NOWRITE).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let request = Request { intent: Some(Intent::Copy), ..copy_of(cluster.url()) };
    restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::default()).await.unwrap();

    let mut buffer = [MaybeUninit::uninit(); 4_096];
    let mut events = inotify::Reader::new(&watcher, &mut buffer);
    let mut opened = BTreeMap::<_, usize>::new();
    while let Ok(event) = events.next() {
        if event.events().contains(ReadFlags::OPEN) {
            *opened.entry(event.file_name().map(ToOwned::to_owned)).or_default() += 1;
        }
    }

    let lists = opened.remove(&None).unwrap();
    assert!(lists <= LISTS_OF_BACKUPS_MAX, "{lists} lists");
    assert_eq!(Vec::from_iter(opened.into_values()), [1; 3]);
}
