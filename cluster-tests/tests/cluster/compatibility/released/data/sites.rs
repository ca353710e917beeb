//! Opens what cluster versions 10 and 11 add: an encrypted repository, the notes of a move and a replacement, and the record of `apply`.

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::view::View;
use cluster_tests::wait::eventually;

use super::{entries, scan};
use crate::backup::recovery::understudy;
use crate::compatibility::released::fixture::{ENCRYPTED_REPOSITORY, Fixture};
use crate::membership::members::{at, refused_at};

/// Each cluster was made from the one before it. Its node, its backup and its last restore point have its name.
const CLUSTERS: [&str; 3] = ["demoted", "replaced", "successor"];

for_releases!(the_encrypted_repository_restores_whole: check_encrypted_repository, "b7716fb"..);

async fn check_encrypted_repository(commit: &str) -> Result<()> {
    let fixture = Fixture::unpack(commit)?;
    let key = fixture.path("key.txt");

    for name in CLUSTERS {
        let system_id = fixture.read(&format!("{name}.id"))?;
        let source = ["--from", ENCRYPTED_REPOSITORY, "--system-id", &system_id, "--archive-key-file", &key];
        understudy(&[&["backup", "verify"], &source[..]].concat()).await?;

        let copy = format!("copy-of-{name}");
        let target = ["--data-dir", &fixture.path(&copy), "--to-name", name, "--no-archive"];
        understudy(&[&["restore"], &source[..], &target].concat()).await?;

        let cluster = fixture.start(&[&copy])?;
        check_data(&fixture, &cluster, name).await?;
        cluster.finish().await?;
    }
    Ok(())
}

for_releases!(the_clusters_keep_their_fences: check_fences, "b7716fb"..);

async fn check_fences(commit: &str) -> Result<()> {
    let fixture = Fixture::unpack(commit)?;
    let key = fixture.path("key.txt");
    let with_key = ["--archive-key-file", key.as_str()];

    for pair in CLUSTERS.windows(2) {
        let successor = fixture.read(&format!("{}.id", pair[1]))?;
        // The second start knows of its successor only from the notes in the repository.
        for _ in 0..2 {
            let cluster = fixture.start_with(&pair[..1], &with_key)?;
            let names_it = |view: &View| view.primary()?.not_writable_reason.contains(&successor).then_some(());
            cluster.wait_for("the fence", WAIT_MAX, names_it).await?;

            refused_at(&cluster, &["put", "late", "1", "--timeout", "1s"], &successor).await?;
            check_data(&fixture, &cluster, pair[0]).await?;
            cluster.finish().await?;
            std::fs::remove_file(fixture.path(&format!("{}/successors", pair[0])))?;
        }
    }

    let cluster = fixture.start_with(&["successor"], &with_key)?;
    check_data(&fixture, &cluster, "successor").await?;
    at(&cluster, &["put", "updated", "1"]).await?;
    at(&cluster, &["backup", "create"]).await?;
    at(&cluster, &["backup", "verify"]).await?;
    cluster.finish().await
}

for_releases!(a_standby_and_a_restore_become_clusters: check_standby_and_restore, "b7716fb"..);

async fn check_standby_and_restore(commit: &str) -> Result<()> {
    let fixture = Fixture::unpack(commit)?;
    let key = fixture.path("key.txt");

    let restored = fixture.start(&["unstarted"])?;
    check_data(&fixture, &restored, "successor").await?;
    at(&restored, &["put", "updated", "1"]).await?;
    restored.finish().await?;

    let standby =
        fixture.start_with(&["standby"], &["--standby-of", ENCRYPTED_REPOSITORY, "--archive-key-file", &key])?;
    eventually("the standby to replay its WAL", async || check_data(&fixture, &standby, "successor").await).await?;
    at(&standby, &["promote", "--no-archive"]).await?;
    at(&standby, &["put", "updated", "1"]).await?;
    standby.finish().await
}

for_releases!(a_file_takes_back_what_was_applied: check_applied, "b7716fb"..);

async fn check_applied(commit: &str) -> Result<()> {
    let fixture = Fixture::unpack(commit)?;
    let password = fixture.path("password");
    let cluster = fixture.start(&["secure"])?;
    let login = |user| ["--user", user, "--password-file", password.as_str(), "--timeout", "60s"];
    let as_admin = async |arguments: &[&str]| at(&cluster, &[arguments, &login("admin")].concat()).await;
    let get = [&["get", "greeting"][..], &login("app")].concat();

    as_admin(&["apply", &fixture.path("applied.toml"), "--dry-run"]).await?;
    ensure!(at(&cluster, &get).await? == "hello");

    let smaller = fixture.path("smaller.toml");
    let text = "cluster = {}\nroles.shop.grants = [{ prefix = 'shop/', read = true }]\nusers.app.roles = ['shop']\n";
    std::fs::write(&smaller, text)?;
    let changes = as_admin(&["apply", &smaller]).await?;
    ensure!(changes.contains("from 3 to 7"), "{changes}");
    ensure!(changes.contains("monitor"), "{changes}");
    refused_at(&cluster, &get, "may not").await?;
    cluster.finish().await
}

for_releases!(what_was_applied_keeps_its_owner: check_owner, "1adf563"..);

async fn check_owner(commit: &str) -> Result<()> {
    let fixture = Fixture::unpack(commit)?;
    let cluster = fixture.start(&["secure"])?;
    let file = fixture.path("empty.toml");
    std::fs::write(&file, "owner = 'team'\ncluster = {}\n")?;

    let password = fixture.path("password");
    let apply = ["apply", &file, "--user", "admin", "--password-file", &password, "--timeout", "60s"];
    let changes = at(&cluster, &apply).await?;
    ensure!(changes.contains("max_wal_senders"), "{changes}");
    ensure!(!changes.contains("backup_keep"), "{changes}");
    cluster.finish().await
}

for_releases!(a_cluster_remembers_the_key_of_its_repository: check_remembered_key, "1adf563"..);

async fn check_remembered_key(commit: &str) -> Result<()> {
    let fixture = Fixture::unpack(commit)?;
    for entry in std::fs::read_dir(fixture.path("encrypted"))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("repository-key.") {
            std::fs::remove_file(entry.path())?;
        }
    }

    let key = fixture.path("key.txt");
    let id = fixture.read("successor.id")?;
    let verify = ["backup", "verify", "--from", ENCRYPTED_REPOSITORY, "--system-id", &id, "--archive-key-file", &key];
    ensure!(understudy(&verify).await.is_err(), "the repository opens without its wrapped key");

    let cluster = fixture.start_with(&["successor"], &["--archive-key-file", &key])?;
    eventually("the key to be stored again", async || understudy(&verify).await.map(drop)).await?;
    cluster.finish().await
}

/// Checks that the server has the last data of the stored cluster `name`.
async fn check_data(fixture: &Fixture, cluster: &Cluster, name: &str) -> Result<()> {
    let expected = entries(fixture, &format!("at-{name}.jsonl"))?;
    let found = scan(cluster, &["--eventual", "--timeout", "60s"]).await?;
    ensure!(found == expected, "the data of {name} differs: {found:?}");
    Ok(())
}
