//! Servers that were reverted or cloned, and share a repository with what they were before.

use understudy_wal::segment::segment_file_name_at;

use super::*;
use crate::base_backup::expire::{ExpiryRule, expire};
use crate::own_history::{admit, contradicts};
use crate::repository::{BackupManifest, Conflict, RepositoryError};
use crate::seed::digest::{Algorithm, Hasher};
use crate::seed::manifest::FileEntry;

fn in_memory() -> (FaultyStore, Repository) {
    let store = FaultyStore::default();
    (store.clone(), Repository::in_store(Arc::new(store), SYSTEM))
}

/// The first timeline, and one more for each node, incarnation and segment.
fn history(later: &[(u64, u64, u64)]) -> Vec<HistoryEntry> {
    let mut history = promotions();
    for &(node, incarnation, segment) in later {
        let parent = history[history.len() - 1].switch.timeline;
        let switch = TimelineSwitch { timeline: parent.next(), parent, switch_lsn: start(segment) };
        let (node, incarnation) = (NodeId::new(node), Incarnation::new(incarnation));
        history.push(HistoryEntry { switch, node, incarnation, ..history[0].clone() });
    }
    history
}

const LAST: &str = "20261217T071500Z";

fn backup(id: &str, history: &[HistoryEntry], lsn: Lsn) -> BackupManifest {
    BackupManifest {
        access_revision: None,
        format_version: BackupManifest::FORMAT_VERSION,
        generation: Default::default(),
        cluster_version: Default::default(),
        is_suspect: false,
        id: id.to_owned(),
        label: String::new(),
        system_id: SYSTEM,
        segment_size: SIZE,
        node: "a".parse().expect("a name"),
        started_us: 0,
        finished_us: 0,
        at: Position::new(history[history.len() - 1].switch.timeline, lsn),
        last_commit_us: 0,
        history: history.to_vec(),
        settings: Settings::default(),
        files: Vec::new(),
        wal_prefix: None,
    }
}

async fn conflict(repository: &Repository, history: &[HistoryEntry]) -> Option<Conflict> {
    let own_history = OwnHistory { history, wal: None, segment_size: SIZE, is_primary: true };
    own_history.check(repository, &mut CheckedHistory::default()).await.err().map(|error| {
        let RepositoryError::OtherHistory { conflict, .. } = error else { panic!("{error}") };
        conflict
    })
}

impl Node {
    /// A backup at the end of the WAL.
    fn backup(&self) -> BackupManifest {
        let at = self.engine.wal().flushed().get();
        let name = segment_file_name_at(&self.engine.wal().history(), at, SIZE);
        let (size, mut hasher) = (SIZE.offset_of(at), Hasher::new(Algorithm::Sha256));
        hasher.update(&self.wal_file(&name)[..size as usize]);
        let wal_prefix = Some(FileEntry { name, size, digest: hasher.finish() });
        BackupManifest { wal_prefix, ..backup(LAST, &promotions(), at) }
    }

    async fn wait_refused(&mut self, because_of: &str) {
        self.set_duty(ArchiveDuty::Until(Lsn::MAX));
        let is_refusal =
            |error: &Problem| error.text.contains("holds another history") && error.text.contains(because_of);
        let failed = self.status.get().failed;
        self.wait("a refusal", |status| status.failed > failed && status.error.as_ref().is_some_and(is_refusal)).await;
    }
}

#[tokio::test]
async fn a_history_is_continued_only_by_its_own_promotions() {
    let (_, repository) = in_memory();
    let stored = history(&[(1, 2, 3), (1, 3, 5)]);
    repository.put_histories(&stored).await.expect("stored");
    let other = Some(Conflict::OtherTimeline(TimelineId::new(2)));
    // The same switches by other processes: behind, level with, and past the repository.
    for length in 1..=3 {
        let reverted = history(&[(1, 12, 3), (1, 13, 5), (1, 14, 7)][..length]);
        assert_eq!(conflict(&repository, &reverted).await, other);
        repository.put_histories(&reverted).await.expect_err("refused");
    }
    assert_eq!(repository.history(None).await.expect("read"), stored);
    assert_eq!(conflict(&repository, &stored[..2]).await, Some(Conflict::LaterTimeline(TimelineId::new(3))));
    assert_eq!(conflict(&repository, &history(&[(1, 2, 3), (1, 3, 5), (1, 4, 7)])).await, None);
}

#[tokio::test]
async fn only_a_failover_to_another_node_may_cut_off_what_is_stored() {
    for is_backup in [false, true] {
        let (_, repository) = in_memory();
        repository.put_histories(&promotions()).await.expect("stored");
        match is_backup {
            true => repository.put_manifest(&backup(LAST, &promotions(), start(3))).await,
            false => repository.put_segment(TimelineId::FIRST, SECOND, Bytes::new()).await,
        }
        .expect("stored");
        assert!(matches!(conflict(&repository, &history(&[(1, 2, 2)])).await, Some(Conflict::OtherCommits(_))));
        assert_eq!(conflict(&repository, &history(&[(1, 2, 3)])).await, None);
        assert_eq!(conflict(&repository, &history(&[(2, 2, 2)])).await, None);
    }
}

/// The two nodes have the same timeline and incarnation, like a process that was reverted with its memory.
#[tokio::test(flavor = "multi_thread")]
async fn other_wal_on_the_same_timeline_is_refused_behind_level_with_and_past_the_archive() {
    let (store, repository) = in_memory();
    let [mut original, mut reverted] = [(); 2].map(|()| Node::start(&with_url("s3://backups"), Some(store.clone())));
    reverted.wait_reached(1).await;
    original.wait_reached(1).await;
    original.set_duty(ArchiveDuty::Until(Lsn::MAX));
    original.write_until(3).await;
    original.wait_reached(3).await;
    // It has expired, so its name is free again.
    repository.remove_segment(TimelineId::FIRST, FIRST).await.expect("removed");
    for segment in 2..=4 {
        reverted.write_until(segment).await;
        reverted.wait_refused(SECOND).await;
    }
    assert_eq!(repository.segments(TimelineId::FIRST, None).await.expect("listed"), [SECOND]);
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_is_not_archived_behind_a_backup_with_other_commits() {
    let (store, repository) = in_memory();
    let [mut original, mut reverted] = [(); 2].map(|()| Node::start(&with_url("s3://backups"), Some(store.clone())));
    for node in [&mut original, &mut reverted] {
        node.wait_reached(1).await;
        node.write_until(2).await;
    }
    let (backup, timelines) = (original.backup(), original.engine.wal().history());
    repository.put_manifest(&backup).await.expect("stored");
    reverted.write_until(3).await;
    reverted.wait_refused(&format!("backup {LAST}")).await;
    assert!(repository.segments(TimelineId::FIRST, None).await.expect("listed").is_empty());
    original.set_duty(ArchiveDuty::Until(Lsn::MAX));
    original.wait_reached(2).await;

    let mut damaged = original.wal_file(SECOND);
    damaged[100] ^= 1;
    assert!(!contradicts(&backup, damaged.into(), &timelines).await, "damage is not another history");
}

#[tokio::test]
async fn an_expiry_keeps_the_newest_backup_of_the_history_and_never_chooses_between_two() {
    let (_, repository) = in_memory();
    let keep_one = async || {
        expire(&repository, std::slice::from_ref(&repository), ExpiryRule { keep: Some(1), older_than: None }).await
    };
    let after_failover = history(&[(2, 2, 3)]);
    repository.put_histories(&after_failover).await.expect("stored");
    for (id, segment) in [("common", 2), (LAST, 5)] {
        repository.put_manifest(&backup(id, &promotions(), start(segment))).await.expect("stored");
    }
    assert_eq!(keep_one().await.expect("expired").backups, [LAST]);

    admit(&repository, &backup("own", &after_failover, start(4))).await.expect("admitted");
    let other = backup("other", &history(&[(2, 12, 3)]), start(4));
    // An earlier version has stored it.
    repository.put_manifest(&other).await.expect("stored");
    assert!(keep_one().await.expect_err("refused").to_string().contains("backup other does not belong"));
    repository.remove_manifest("other").await.expect("removed");
    admit(&repository, &other).await.expect_err("refused");
    assert!(keep_one().await.expect_err("refused").to_string().contains("conflict.json"));
}

#[tokio::test]
async fn a_command_gets_a_history_that_it_has_refused_before_any_later_one() {
    let (data, stored) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let archive = Archive::Command(format!("test ! -e {0}/%f && cp %p {0}/%f", stored.path().display()));
    archive.put_history(&history(&[(1, 2, 3)]), data.path()).await.expect("stored");
    let reverted = history(&[(1, 12, 3), (1, 13, 5)]);
    for history in [&reverted[..2], &reverted] {
        let refused = archive.put_history(history, data.path()).await.expect_err("refused");
        assert!(refused.text.contains("00000002.history"), "{refused}");
    }
    std::fs::remove_file(stored.path().join("00000002.history")).expect("removed");
    archive.put_history(&reverted, data.path()).await.expect("stored");
    assert_eq!(std::fs::read_dir(&stored).expect("a directory").count(), 2);
}
