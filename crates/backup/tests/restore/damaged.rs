//! One damaged item in a repository does not hide the others, and is never passed over in silence.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use tokio::sync::watch;
use understudy_backup::reading::Index;
use understudy_backup::reading::survey::{Survey, survey};
use understudy_backup::restore::{Request, RestoreError, RestoreReport, Target, TargetAction, dry_run, restore};
use understudy_backup::seed::digest::{Algorithm, hash_file};
use understudy_types::TimelineId;

use crate::cluster::copy_of;
use crate::cluster::{Cluster, content_of};

/// Fills and archives a segment that has a restore point.
pub async fn segment(cluster: &mut Cluster, name: &str) {
    cluster.move_clock(1_000);
    cluster.commit(name, Some("value".to_owned()), None).await;
    cluster.restore_point(name).await;
    cluster.move_clock(1_000);
    cluster.switch_segment().await;
    cluster.archive().await;
}

/// Two backups, each with two segments after it.
async fn cluster() -> Cluster {
    let mut cluster = Cluster::start().await;
    for names in [["a", "b"], ["c", "d"]] {
        cluster.back_up().await;
        for name in names {
            segment(&mut cluster, name).await;
        }
    }
    cluster
}

/// Restores, and compares the content.
pub async fn check(cluster: &Cluster, target: Target) -> Result<RestoreReport, RestoreError> {
    let (dir, request) = (tempfile::tempdir().unwrap(), Request { target, ..copy_of(cluster.url()) });
    let restored = restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::default()).await?;
    let new = restored.cluster.clone();
    let expected = cluster.content(&cluster.timelines(), |made| made.position.lsn <= new.end.lsn);
    assert!(content_of(dir.path().to_owned(), new.system_id, new.history).await == expected);
    Ok(restored)
}

fn warns(restored: &RestoreReport, text: &str) -> bool {
    restored.warnings.iter().any(|warning| warning.contains(text))
}

async fn surveyed(cluster: &Cluster, search_time: Duration) -> (Survey, Vec<String>) {
    let index = Index::complete(&cluster.repository, &[]).await.unwrap();
    let found = survey(&index, search_time).await.unwrap();
    let names = found.restore_points.iter().map(|point| point.name.to_string()).collect();
    (found, names)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_earlier_backup_takes_the_place_of_a_damaged_one() {
    let cluster = cluster().await;
    let [old, new] = &cluster.backups[..] else { panic!("two backups") };
    let own = new.contents().find(|file| old.contents().all(|other| other.digest != file.digest)).unwrap();
    let name = own.digest.to_string();
    let object = cluster.stored(&format!("objects/{}/{name}.zst", &name[..2]));
    fs::write(&object, "").unwrap();
    let restored = check(&cluster, Target::End).await.unwrap();
    assert_eq!((restored.cluster.end.lsn, &restored.backup.as_ref().unwrap().0), (cluster.archived, &old.id));
    assert!(warns(&restored, &format!("backup {} cannot be used", new.id)), "{restored:?}");
    fs::remove_file(object).unwrap();
    let foreseen = dry_run(&copy_of(cluster.url()), None).await.unwrap();
    assert_eq!(foreseen.backup, restored.backup);

    // If the WAL between the two is bad as well, both faults are named.
    let first = cluster.stored("wal/00000001/000000010000000000000001.zst");
    let whole = fs::read(&first).unwrap();
    let harms: [fn(&Path) -> io::Result<()>; 2] = [|path| fs::write(path, "rot"), |path| symlink("nowhere", path)];
    for harm in harms {
        fs::remove_file(&first).unwrap();
        harm(&first).unwrap();
        let error = check(&cluster, Target::End).await.unwrap_err().to_string();
        assert!(error.contains(&name), "{error}");
        assert!(error.contains("000000010000000000000001"), "{error}");
    }
    fs::remove_file(&first).unwrap();
    fs::write(first, whole).unwrap();

    // Not if the WAL between the two is missing.
    let wal = cluster.stored("wal/00000001");
    fs::rename(&wal, cluster.stored("aside")).unwrap();
    let error = check(&cluster, Target::End).await.unwrap_err();
    assert!(error.to_string().contains(&format!("--to-lsn {}", old.at.lsn)), "{error}");
    fs::rename(cluster.stored("aside"), wal).unwrap();

    fs::write(cluster.stored(&format!("backups/{}.json", new.id)), "").unwrap();
    let restored = check(&cluster, Target::End).await.unwrap();
    assert!(restored.cluster.end.lsn == cluster.archived && warns(&restored, "it is empty"), "{restored:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_was_damaged_before_its_backup_is_found() {
    let cluster = cluster().await;
    let [old, mut new] = cluster.backups.clone().try_into().unwrap();
    let table =
        new.files.iter_mut().filter(|file| file.name.ends_with(".sst")).max_by_key(|file| file.name.clone()).unwrap();

    let path = cluster.stored("table");
    cluster.repository.get_object(table.digest, &path).await.unwrap();
    let mut bytes = fs::read(&path).unwrap();
    bytes[5] ^= 1;
    fs::write(&path, bytes).unwrap();
    table.digest = hash_file(&path, Algorithm::Sha256, &Default::default()).unwrap().finish();
    cluster.repository.put_object(table.digest, &path).await.unwrap();
    cluster.repository.remove_manifest(&new.id).await.unwrap();
    cluster.repository.put_manifest(&new).await.unwrap();

    let restored = check(&cluster, Target::End).await.unwrap();
    assert_eq!(restored.backup.as_ref().unwrap().0, old.id);
    assert!(warns(&restored, &format!("the store in backup {} is damaged", new.id)), "{restored:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_in_doubt_is_used_only_if_no_other_leads_there() {
    let cluster = cluster().await;
    let [old, new] = &cluster.backups[..] else { panic!("two backups") };
    fs::create_dir(cluster.stored("checks")).unwrap();
    fs::write(cluster.stored(&format!("checks/{}.doubted", new.id)), "").unwrap();
    let used = async |target| {
        let restored = check(&cluster, target).await.unwrap();
        assert!(warns(&restored, &format!("backup {} may have wrong data", new.id)), "{restored:?}");
        restored.backup.unwrap().0
    };

    assert_eq!(used(Target::End).await, old.id);
    assert_eq!(used(Target::Backup(new.id.clone())).await, new.id);
    let first = &cluster.repository.segments(TimelineId::FIRST, None).await.unwrap()[0];
    cluster.repository.remove_segment(TimelineId::FIRST, first).await.unwrap();
    assert_eq!(used(Target::End).await, new.id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_command_fetches_the_wal_that_avoids_a_backup_in_doubt() {
    let cluster = cluster().await;
    let [old, new] = &cluster.backups[..] else { panic!("two backups") };
    fs::create_dir(cluster.stored("checks")).unwrap();
    fs::write(cluster.stored(&format!("checks/{}.doubted", new.id)), "").unwrap();

    let request = Request { restore_command: Some(cluster.move_wal().await), ..copy_of(cluster.url()) };
    let dir = tempfile::tempdir().unwrap();
    let restored = restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::default()).await.unwrap();
    assert_eq!(restored.backup.unwrap().0, old.id);
    assert_eq!(restored.cluster.end.lsn, cluster.archived);
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_without_its_timeline_history_is_not_left_out_in_silence() {
    let mut cluster = cluster().await;
    let end = cluster.archived;
    // A backup has this history, too.
    fs::write(cluster.stored("wal/00000001.history"), "").unwrap();
    assert_eq!(check(&cluster, Target::End).await.unwrap().cluster.end.lsn, end);
    cluster.make_safe().await;
    cluster.fail_over().await;
    segment(&mut cluster, "e").await;
    let history = cluster.stored("wal/00000002.history");
    fs::write(&history, "").unwrap();
    let damaged = check(&cluster, Target::End).await.unwrap_err().to_string();
    fs::remove_file(&history).unwrap();
    let missing = check(&cluster, Target::End).await.unwrap_err().to_string();
    for error in [damaged, missing] {
        assert!(error.contains("WAL of timeline 2") && error.contains(&format!("--to-lsn {end}")), "{error}");
    }
    assert!(warns(&check(&cluster, Target::Lsn(end)).await.unwrap(), "WAL of timeline 2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_segment_affects_only_the_moments_up_to_the_next_backup() {
    let cluster = cluster().await;
    let (whole, names) = surveyed(&cluster, Duration::MAX).await;
    assert_eq!((names.concat(), whole.spans.len(), whole.is_partial), ("abcd".to_owned(), 1, false));
    assert_eq!((whole.spans[0].from.lsn, whole.spans[0].until.lsn), (cluster.backups[0].at.lsn, cluster.archived));
    let (hurried, names) = surveyed(&cluster, Duration::ZERO).await;
    assert_eq!((names.concat(), hurried.spans, hurried.is_partial), ("d".to_owned(), whole.spans, true));

    let second = &cluster.repository.segments(TimelineId::FIRST, None).await.unwrap()[1];
    fs::write(cluster.stored(&format!("wal/00000001/{second}.zst")), "").unwrap();
    let (found, names) = surveyed(&cluster, Duration::MAX).await;
    assert_eq!((names.concat(), found.spans.len()), ("acd".to_owned(), 2));
    assert!(found.spans[0].problem.as_ref().unwrap().contains(second) && found.spans[1].problem.is_none());
    let request = |target| Request { target, ..copy_of(cluster.url()) };
    for point in cluster.made.iter().filter(|made| made.name.is_some()) {
        let name = point.name.as_ref().unwrap();
        for target in [Target::Name(name.parse().unwrap()), Target::Time(point.time_us)] {
            match dry_run(&request(target), None).await {
                Ok(found) => assert!(name != "b" && found.cluster.end == point.position, "{name}: {found:?}"),
                Err(error) => assert!(name == "b" && error.to_string().contains(second), "{name}: {error}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_entry_stops_only_the_restores_that_need_it() {
    let mut cluster = cluster().await;
    let early = Target::Lsn(cluster.archived);
    cluster.fail_over().await;
    segment(&mut cluster, "e").await;
    let [old, new] = &cluster.backups[..] else { panic!("two backups") };
    let own = new.contents().find(|file| old.contents().all(|other| other.digest != file.digest)).unwrap();
    let digest = own.digest.to_string();
    let object = format!("objects/{}/{digest}.zst", &digest[..2]);
    fs::create_dir(cluster.stored("checks")).unwrap();
    fs::create_dir(cluster.stored("received")).unwrap();

    for (name, is_needed) in [
        (object.as_str(), false),
        ("checks", false),
        ("wal/00000001/000000010000000000000002.zst", false),
        ("wal/00000002/000000020000000000000005.zst", true),
        ("wal/00000002.history", true),
        ("wal/00000002", true),
        ("received", true),
    ] {
        fs::rename(cluster.stored(name), cluster.stored("aside")).unwrap();
        std::os::unix::fs::symlink("nowhere", cluster.stored(name)).unwrap();
        match check(&cluster, Target::End).await {
            Ok(restored) => assert!(!is_needed && restored.cluster.end.lsn == cluster.archived, "{name}"),
            Err(error) => {
                assert!(is_needed && error.to_string().contains(name), "{name}: {error}");
                check(&cluster, early.clone()).await.expect(name);
            }
        }
        fs::remove_file(cluster.stored(name)).unwrap();
        fs::rename(cluster.stored("aside"), cluster.stored(name)).unwrap();
    }
}
