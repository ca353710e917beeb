//! The old cluster and its operator go on while a restore runs.

use std::path::Path;

use tokio::sync::watch;
use understudy_backup::follow::recovery::Recovery;
use understudy_backup::repository::lifecycle::{EndNote, EndReason};
use understudy_backup::restore::{
    Phase, Request, RestoreError, RestoreProgress, RestoreReport, TargetAction, dry_run, restore,
};
use understudy_rules::lifecycle::SuccessorKind;
use understudy_rules::replacement::{Intent, RestoreMethod};
use understudy_types::SystemId;

use crate::cluster::copy_of;
use crate::cluster::{Cluster, content_of};
use crate::recovery::{commit, open_data};

async fn archive_more(cluster: &mut Cluster) {
    commit(cluster, 2).await;
    cluster.switch_segment().await;
    cluster.archive().await;
}

async fn production() -> Cluster {
    let mut cluster = Cluster::start().await;
    cluster.settings.archive_url = cluster.url();
    cluster.back_up().await;
    archive_more(&mut cluster).await;
    cluster
}

fn replacement(cluster: &Cluster, method: RestoreMethod) -> Request {
    Request { intent: Some(Intent::Replace), method, ..copy_of(cluster.url()) }
}

/// Holds the restore still in the first phase that `is_due`, until `meanwhile` is done.
pub async fn restore_around(
    request: &Request,
    dir: &Path,
    is_due: impl Fn(Phase) -> bool,
    meanwhile: impl AsyncFnOnce(Phase),
) -> Result<RestoreReport, RestoreError> {
    let (progress, mut seen) = watch::channel(RestoreProgress::default());
    let mut restoring = Box::pin(restore(request, TargetAction::Promote, dir, &progress));
    let phase = tokio::select! {
        biased;
        seen = seen.wait_for(|progress| is_due(progress.phase)) => seen.unwrap().phase,
        outcome = &mut restoring => panic!("{outcome:?}"),
    };
    meanwhile(phase).await;
    restoring.await
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_and_timelines_that_are_archived_meanwhile_are_restored() {
    let mut cluster = production().await;
    for due in [Phase::Fetching, Phase::Replaying] {
        let dir = tempfile::tempdir().unwrap();
        let request = copy_of(cluster.url());
        let go_on = async |_| {
            archive_more(&mut cluster).await;
            cluster.fail_over().await;
            archive_more(&mut cluster).await;
        };
        let new = restore_around(&request, dir.path(), |phase| phase == due, go_on).await.unwrap().cluster;

        let expected = cluster.content(&cluster.timelines(), |_| true);
        assert!(content_of(dir.path().to_owned(), new.system_id, new.history).await == expected, "{due:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_command_is_asked_again_and_its_lost_archive_is_named() {
    let mut cluster = production().await;
    archive_more(&mut cluster).await;
    let request = Request { restore_command: Some(cluster.move_wal().await), ..copy_of(cluster.url()) };
    let archive = cluster.moved_wal();
    let aside = archive.with_extension("aside");
    let last = archive.join("000000010000000000000002");
    std::fs::rename(&last, &aside).unwrap();
    let is_replaying = |phase| phase == Phase::Replaying;

    let dir = tempfile::tempdir().unwrap();
    let archive_last = async |_| std::fs::rename(&aside, &last).unwrap();
    let new = restore_around(&request, dir.path(), is_replaying, archive_last).await.unwrap().cluster;
    let expected = cluster.content(&cluster.timelines(), |_| true);
    assert!(content_of(dir.path().to_owned(), new.system_id, new.history).await == expected);

    let dir = tempfile::tempdir().unwrap();
    let unmount = async |_| std::fs::rename(&archive, &aside).unwrap();
    let warnings = restore_around(&request, dir.path(), is_replaying, unmount).await.unwrap().warnings.concat();
    assert!(warnings.contains("the restore command failed for 00000001.history"), "{warnings}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_reaches_further_than_the_archive_is_named() {
    let mut cluster = production().await;
    let dir = tempfile::tempdir().unwrap();
    let request = copy_of(cluster.url());
    let back_up = async |_| {
        commit(&mut cluster, 1).await;
        cluster.back_up().await;
    };
    let restored = restore_around(&request, dir.path(), |phase| phase == Phase::Replaying, back_up).await.unwrap();
    assert!(restored.warnings.concat().contains(&cluster.backups[1].id), "{:?}", restored.warnings);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorded_end_beyond_the_archive_is_named() {
    let mut cluster = production().await;
    for ending in [EndReason::Demotion(3), EndReason::Claim(SystemId::new(2))] {
        commit(&mut cluster, 1).await;
        let end = cluster.made.last().unwrap().position;
        cluster
            .repository
            .note_end(ending, EndNote { end, settings: cluster.settings.clone(), is_partial: false })
            .await
            .unwrap();
        let request = copy_of(cluster.url());
        let is_named =
            async || dry_run(&request, None).await.unwrap().warnings.concat().contains(&format!("its end at {end}"));
        assert!(is_named().await, "{ending:?}");

        archive_more(&mut cluster).await;
        assert!(!is_named().await, "{ending:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn later_wal_that_cannot_be_used_is_named_and_stops_a_replacement() {
    for intent in [Intent::Copy, Intent::Replace] {
        let mut cluster = production().await;
        let dir = tempfile::tempdir().unwrap();
        let request = Request { intent: Some(intent), ..copy_of(cluster.url()) };
        let lose_history = async |_| {
            cluster.fail_over().await;
            archive_more(&mut cluster).await;
            std::fs::remove_file(cluster.stored("wal/00000002.history")).unwrap();
        };
        let outcome = restore_around(&request, dir.path(), |phase| phase == Phase::Replaying, lose_history).await;

        assert_eq!(outcome.is_ok(), intent == Intent::Copy);
        let said = outcome.map_or_else(|error| error.to_string(), |restored| restored.warnings.concat());
        assert!(said.contains("00000002.history is missing"), "{said}");
        assert_eq!(cluster.repository.lifecycle().await.unwrap().successors.replacement(), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_lifted_fence_only_a_new_command_fences_again() {
    let cluster = production().await;
    let dir = tempfile::tempdir().unwrap();
    let progress = watch::Sender::default();
    let is_fenced = async || cluster.repository.lifecycle().await.unwrap().successors.replacement().is_some();

    let automatic = replacement(&cluster, RestoreMethod::RestoreFrom);
    let unfence = async |phase| {
        let Phase::Claimed(claim) = phase else { unreachable!() };
        assert!(is_fenced().await);
        cluster.repository.note_successor(claim.new, SuccessorKind::Dismissed).await.unwrap();
    };
    for request in [&automatic, &replacement(&cluster, RestoreMethod::Restore)] {
        let outcome = restore_around(request, dir.path(), |phase| matches!(phase, Phase::Claimed(_)), &unfence).await;
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("lifted the fence"), "{error}");
    }
    let automatic = Request { accepts_loss: true, ..automatic.clone() };
    let retry = restore(&automatic, TargetAction::Promote, dir.path(), &progress).await;
    assert!(retry.unwrap_err().to_string().contains("dismissed the earlier attempt"));
    assert!(!is_fenced().await);

    let command = Request { accepts_loss: true, ..replacement(&cluster, RestoreMethod::Restore) };
    restore(&command, TargetAction::Promote, dir.path(), &progress).await.unwrap();
    assert!(is_fenced().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_refuses_a_second_replacement_before_the_download_and_the_dry_run_says_so() {
    let cluster = production().await;
    let first = SystemId::new(2);
    cluster.repository.note_successor(first, SuccessorKind::Replaces).await.unwrap();
    cluster.repository.of_other(first).put_history(&cluster.history).await.unwrap();
    let request = |method| Request { system_id: Some(cluster.repository.system_id()), ..replacement(&cluster, method) };

    let warnings = dry_run(&request(RestoreMethod::Restore), None).await.unwrap().warnings.concat();
    assert!(warnings.contains("restore_from would refuse"), "{warnings}");

    let dir = tempfile::tempdir().unwrap();
    let progress = watch::Sender::default();
    let standing = Request { accepts_loss: true, ..request(RestoreMethod::RestoreFrom) };
    let error = restore(&standing, TargetAction::Promote, dir.path(), &progress).await.unwrap_err();
    assert!(error.to_string().ends_with(&format!("set restore_fence={first}")), "{error}");
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);

    let named = Request { fence: [first].into(), ..standing };
    let new = restore(&named, TargetAction::Promote, dir.path(), &progress).await.unwrap().cluster.system_id;
    let notes = cluster.repository.of_other(first).lifecycle().await.unwrap();
    assert_eq!(notes.successors.replacement().unwrap().system_id, new);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_promotion_of_a_paused_restore_without_a_target_warns_of_later_wal() {
    let mut cluster = production().await;
    let dir = tempfile::tempdir().unwrap();
    restore(&copy_of(cluster.url()), TargetAction::Pause, dir.path(), &watch::Sender::default()).await.unwrap();
    archive_more(&mut cluster).await;

    let engine = open_data(dir.path()).await;
    let (_, findings) = Recovery::find(dir.path()).unwrap().describe(&engine, Default::default()).await.unwrap();
    assert!(findings.iter().any(|(_, text)| text.contains("archived after")), "{findings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_keeps_the_wal_of_its_restore_command_out_of_the_repository() {
    let mut cluster = production().await;
    let first = "wal/00000001/000000010000000000000001.zst";
    let kept = [first, "wal/00000001.history"].map(|path| (cluster.stored(path), std::fs::read(cluster.stored(path))));
    archive_more(&mut cluster).await;
    cluster.fail_over().await;
    archive_more(&mut cluster).await;
    let restore_command = Some(cluster.move_wal().await);
    let request = Request { restore_command, intent: Some(Intent::Copy), ..copy_of(cluster.url()) };

    // An earlier restore has stored the beginning, which the command no longer has.
    std::fs::create_dir_all(cluster.stored("wal/00000001")).unwrap();
    for (path, content) in kept {
        std::fs::write(path, content.unwrap()).unwrap();
    }
    std::fs::remove_file(cluster.moved_wal().join("000000010000000000000001")).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let new = restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::default()).await.unwrap().cluster;
    assert!(!dir.path().join(understudy_types::data_dir::FETCHED_WAL).exists());
    assert_eq!(cluster.stored("wal").read_dir().unwrap().count(), 2);
    assert_eq!(cluster.stored("wal/00000001").read_dir().unwrap().count(), 1);
    let expected = cluster.content(&cluster.timelines(), |_| true);
    assert!(content_of(dir.path().to_owned(), new.system_id, new.history).await == expected);
}
