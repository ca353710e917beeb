//! Which users restored data gets.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tokio::sync::{mpsc, watch};
use understudy_backup::base_backup::expire::{ExpiryRule, expire};
use understudy_backup::base_backup::verify::verify;
use understudy_backup::follow::CommandArchive;
use understudy_backup::follow::recovery::Recovery;
use understudy_backup::new_cluster::{self, NewCluster};
use understudy_backup::repository::{Repository, access_text, placeholder, without_key};
use understudy_backup::restore::users::is_locked;
use understudy_backup::restore::{Request, RestoreError, RestoreReport, Target, TargetAction, dry_run, restore};
use understudy_rules::access::{Access, Change, Secret};
use understudy_rules::replacement::Intent;
use understudy_types::{ClusterVersion, DurabilityLevel, Lsn};

use crate::cluster::copy_of;
use crate::cluster::{Cluster, SYSTEM};

fn admin(name: &str) -> Change {
    let rule = "host all ::1 password".parse().unwrap();
    Change::Regain { name: name.parse().unwrap(), password: Secret::new("a hash".to_owned()), rule }
}

fn access(revision: u64, names: &[&str]) -> Access {
    let users = names.iter().fold(Access::default(), |access, name| access.changed(&admin(name)).unwrap());
    Access { revision, enabled: true, token_key: Some(Secret::new("the key".to_owned())), ..users }
}

fn names(access: &Access) -> Vec<&str> {
    access.users.keys().map(|name| name.as_str()).collect()
}

/// It has one backup, made at revision `access_revision`.
async fn cluster(access_revision: Option<u64>) -> Cluster {
    let mut cluster = Cluster::start().await;
    (cluster.settings.archive_url, cluster.access_revision) = (cluster.url(), access_revision);
    cluster.commit("key", Some("value".to_owned()), None).await;
    cluster.back_up().await;
    cluster.make_safe().await;
    cluster.archive().await;
    cluster
}

fn stored(cluster: &Cluster) -> Vec<PathBuf> {
    let dir = Path::new(cluster.url().strip_prefix("file://").unwrap()).join(format!("{SYSTEM}/access"));
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

async fn run(cluster: &Cluster, then: TargetAction, dir: &Path) -> Result<RestoreReport, RestoreError> {
    let target = Target::Backup(cluster.backups[0].id.clone());
    let request = Request { target, system_id: Some(SYSTEM), ..copy_of(cluster.url()) };
    restore(&request, then, dir, &watch::Sender::default()).await
}

async fn problems(cluster: &Cluster) -> u64 {
    let (messages, archives) = (mpsc::channel(1).0, [(cluster.repository.clone(), Lsn::INVALID)]);
    verify(&cluster.repository, &archives, None, &watch::Sender::default(), &messages, drop).await.unwrap().0.problems
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o777
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_an_earlier_moment_gets_the_newest_users_and_no_key() {
    let (cluster, mut newest) = (cluster(Some(9)).await, access(10, &["ann"]));
    newest.users.values_mut().for_each(|user| user.default_durability = Some(DurabilityLevel::Local));
    // The last one comes from a node that is behind.
    for access in [access(9, &["ann", "bob"]), newest.clone(), access(9, &["ann", "bob"])] {
        cluster.repository.put_access(&access).await.unwrap();
    }
    let rule = ExpiryRule { keep: Some(1), older_than: None };
    expire(&cluster.repository, std::slice::from_ref(&cluster.repository), rule).await.unwrap();
    let [file] = &stored(&cluster)[..] else { panic!("only the newest copy is kept") };
    assert_eq!((mode(file), mode(file.parent().unwrap()), problems(&cluster).await), (0o600, 0o700, 0));
    assert!(!fs::read_to_string(file).unwrap().contains("the key"));
    assert!(cluster.repository.put_access(&access(10, &["eve"])).await.is_err(), "a stored revision does not change");

    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("data");
    let restored = run(&cluster, TargetAction::Promote, &dir).await.unwrap();
    assert_eq!(restored.warnings, [""; 0]);
    assert_eq!(mode(&dir), 0o700);
    assert_eq!(new_cluster::find(&dir).unwrap().unwrap().access, without_key(&newest));

    // The new cluster removes ann, and the old one is restored again.
    let NewCluster { system_id, mut history, reason, .. } = restored.cluster;
    history[0].reason = reason;
    let child = Repository::open(&cluster.url(), system_id, Default::default()).unwrap();
    child.put_history(&history).await.unwrap();
    child.put_access(&access(11, &["eve"])).await.unwrap();
    let again = run(&cluster, TargetAction::Promote, &parent.path().join("again")).await.unwrap();
    assert_eq!(names(&again.cluster.access), ["ann"]);
    assert!(again.warnings.concat().contains(&format!("cluster {system_id} descends")), "{:?}", again.warnings);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_or_missing_users_never_open_the_data() {
    let (cluster, dir) = (cluster(Some(5)).await, tempfile::tempdir().unwrap());
    let restore_into = async |name: &str| run(&cluster, TargetAction::Promote, &dir.path().join(name)).await;
    assert!(is_locked(&restore_into("none").await.unwrap().cluster.access));
    assert_eq!(problems(&cluster).await, 1);
    cluster.repository.put_access(&access(4, &["bob"])).await.unwrap();
    assert!(is_locked(&restore_into("outdated").await.unwrap().cluster.access));

    cluster.repository.put_access(&access(5, &["bob"])).await.unwrap();
    let older = stored(&cluster).remove(0);
    let text = fs::read_to_string(&older).unwrap();
    cluster.repository.put_access(&access(6, &["ann"])).await.unwrap();
    let newest = stored(&cluster).remove(0);
    fs::write(&newest, fs::read_to_string(&newest).unwrap().replace("true", "false")).unwrap();
    fs::write(older, text).unwrap();
    let error = restore_into("damaged").await.unwrap_err().to_string();
    assert!(error.contains("has the newest users and is damaged"), "{error}");
    assert_eq!(problems(&cluster).await, 1);

    cluster.repository.put_access(&access(6, &["ann"])).await.unwrap();
    assert_eq!(names(&restore_into("repaired").await.unwrap().cluster.access), ["ann"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_placeholder_locks_the_data_until_the_users_of_its_revision_arrive() {
    let (cluster, dir) = (cluster(None).await, tempfile::tempdir().unwrap());
    cluster.repository.put_access(&access(1, &["bob"])).await.unwrap();
    let newest = access(2, &["ann"]);
    let withheld = placeholder(&newest);
    for (step, (stored, expected)) in
        [(&withheld, &withheld), (&newest, &newest), (&withheld, &newest)].iter().enumerate()
    {
        cluster.repository.put_access(stored).await.unwrap();
        let restored = run(&cluster, TargetAction::Promote, &dir.path().join(step.to_string())).await.unwrap();
        assert_eq!(restored.cluster.access, without_key(expected));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_command_delivers_the_newest_users_or_the_data_is_locked() {
    let mut cluster = Cluster::start().await;
    cluster.version = ClusterVersion::NEWEST;
    cluster.commit("key", Some("value".to_owned()), None).await;
    cluster.back_up().await;
    cluster.make_safe().await;
    cluster.archive().await;
    let command = cluster.move_wal().await;
    let archive =
        |name: &str, text: &str| fs::write(cluster.moved_wal().join(format!("00000001.{name}")), text).unwrap();
    let restored_by = async |request: Request| {
        let dir = tempfile::tempdir().unwrap();
        restore(&request, TargetAction::Pause, dir.path(), &watch::Sender::default()).await.unwrap().cluster.access
    };
    let copy = Request { restore_command: Some(command.clone()), intent: Some(Intent::Copy), ..copy_of(cluster.url()) };

    let dir = tempfile::tempdir().unwrap();
    let mut standby = Recovery::begin_standby(&cluster.url(), None, None, dir.path()).await.unwrap();
    standby.take_wal_from(CommandArchive::new(&command, &[], dir.path()));
    assert!(is_locked(&restored_by(copy.clone()).await));
    assert!(standby.update_access().await.is_err());

    archive("00000000000000000000.marker", "");
    assert!(restored_by(copy.clone()).await.is_unused());

    archive("00000000000000000001.users", &access_text(&access(1, &["ann"])));
    archive("00000000000000000001.marker", "");
    assert_eq!(names(&restored_by(copy.clone()).await), ["ann"]);
    assert!(!cluster.stored("access").exists(), "a copy leaves the repository as it is");
    standby.update_access().await.unwrap();
    assert_eq!(names(&standby.access()), ["ann"]);

    // The repository keeps the fetched WAL for restores without the command.
    let replacement = Request { intent: Some(Intent::Replace), ..copy };
    restored_by(replacement.clone()).await;
    assert_eq!(names(&restored_by(copy_of(cluster.url())).await), ["ann"]);

    archive("00000000000000000002.users", "damaged");
    archive("00000000000000000002.marker", "");
    assert!(is_locked(&restored_by(replacement.clone()).await));
    assert!(is_locked(&restored_by(copy_of(cluster.url())).await));
    archive("00000000000000000002.users", &access_text(&access(2, &["eve"])));
    restored_by(replacement).await;
    assert_eq!(names(&restored_by(copy_of(cluster.url())).await), ["eve"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_that_was_fetched_without_its_users_locks_restores_until_a_command_has_them() {
    let mut cluster = Cluster::start().await;
    cluster.version = ClusterVersion::NEWEST;
    cluster.commit("key", Some("value".to_owned()), None).await;
    cluster.back_up().await;
    cluster.make_safe().await;
    cluster.archive().await;
    let command = cluster.move_wal().await;
    let parent = tempfile::tempdir().unwrap();
    let restore_into = async |name: &str, request: &Request| {
        let dir = parent.path().join(name);
        restore(request, TargetAction::Pause, &dir, &watch::Sender::default()).await.map(|it| it.cluster.access)
    };
    let plain = copy_of(cluster.url());
    let fetching = Request { restore_command: Some(command), intent: Some(Intent::Replace), ..plain.clone() };

    let mistyped = Request { restore_command: Some("exit 1 # %f %p".to_owned()), ..fetching.clone() };
    restore_into("mistyped", &mistyped).await.unwrap_err();
    assert!(!cluster.stored("access/unknown.json").exists());

    assert!(is_locked(&restore_into("first", &fetching).await.unwrap()));
    assert!(is_locked(&restore_into("second", &plain).await.unwrap()));
    assert!(is_locked(&dry_run(&plain, None).await.unwrap().cluster.access));
    let dir = tempfile::tempdir().unwrap();
    let mut standby = Recovery::begin_standby(&cluster.url(), None, None, dir.path()).await.unwrap();
    standby.update_access().await.unwrap();
    assert!(is_locked(&standby.access()));

    // The users have not changed since the backup, so no later revision ends the lock.
    fs::write(cluster.moved_wal().join("00000001.00000000000000000000.marker"), "").unwrap();
    assert!(restore_into("third", &fetching).await.unwrap().is_unused());
    assert!(restore_into("fourth", &plain).await.unwrap().is_unused());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_restore_follows_the_users_and_keeps_who_has_regained_access() {
    let (cluster, dir) = (cluster(None).await, tempfile::tempdir().unwrap());
    assert!(run(&cluster, TargetAction::Pause, dir.path()).await.unwrap().cluster.access.is_unused());
    let mut recovery = Recovery::find(dir.path()).unwrap();
    cluster.repository.put_access(&access(2, &["bob"])).await.unwrap();
    fs::write(&stored(&cluster)[0], "").unwrap();
    assert!(recovery.update_access().await.is_err() && is_locked(&recovery.access()));

    recovery.regain(admin("root")).unwrap();
    for (revision, name) in [(2, "bob"), (3, "ann")] {
        cluster.repository.put_access(&access(revision, &[name])).await.unwrap();
        recovery.update_access().await.unwrap();
        assert_eq!(names(&recovery.access()), [name, "root"]);
    }
    fs::remove_file(&stored(&cluster)[0]).unwrap();
    recovery.update_access().await.unwrap();
    assert_eq!(names(&Recovery::find(dir.path()).unwrap().access()), ["ann", "root"]);

    // The regained admin does not hide the next revision, and outlasts further restores.
    assert_eq!(names(&run(&cluster, TargetAction::Pause, dir.path()).await.unwrap().cluster.access), ["ann", "root"]);
    cluster.repository.put_access(&access(4, &["eve"])).await.unwrap();
    run(&cluster, TargetAction::Promote, dir.path()).await.unwrap();
    assert_eq!(names(&new_cluster::find(dir.path()).unwrap().unwrap().access), ["eve", "root"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_locked_when_a_later_backup_had_users_that_the_repository_lacks() {
    let (mut cluster, dir) = (cluster(None).await, tempfile::tempdir().unwrap());
    let mut recovery = Recovery::begin_standby(&cluster.url(), Some(SYSTEM), None, dir.path()).await.unwrap();
    recovery.update_access().await.unwrap();
    assert!(recovery.access().is_unused());
    for (revision, name) in [(2, "bob"), (3, "ann")] {
        cluster.access_revision = Some(revision);
        cluster.commit("key", Some(name.to_owned()), None).await;
        cluster.back_up().await;
        recovery.forget_checks();
        recovery.update_access().await.unwrap();
        assert!(is_locked(&recovery.access()));
        cluster.repository.put_access(&access(revision, &[name])).await.unwrap();
        recovery.update_access().await.unwrap();
        assert_eq!(names(&recovery.access()), [name]);
    }
}
