//! Users through a standby of an archive, restores, `recover` and `access regain`.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::process::server_binary;
use cluster_tests::wait::eventually;
use tokio::process::Command;

use crate::backup::archive::Archive;
use crate::backup::recovery::{elsewhere, understudy};

/// Runs the command line against `endpoint`, as a user whose password is `NAME-password`. An empty user is nobody.
async fn run(endpoint: &str, user: &str, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(server_binary()?);
    if !user.is_empty() {
        command.args(["--user", user]).env("UNDERSTUDY_PASSWORD", format!("{user}-password"));
    }
    let output = command.args(["--endpoints", endpoint]).args(arguments).stdin(Stdio::null()).output().await?;
    ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

async fn read(endpoint: &str, user: &str) -> Result<()> {
    let value = run(endpoint, user, &["get", "key", "--eventual"]).await?;
    ensure!(value.contains("value"), "{value}");
    Ok(())
}

async fn ensure_refused(endpoint: &str, user: &str) -> Result<()> {
    let error = read(endpoint, user).await.err().with_context(|| format!("\"{user}\" may read"))?.to_string();
    ensure!(error.contains("refused"), "{error}");
    Ok(())
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

async fn regain(dir: &Path, user: &str) -> Result<String> {
    let file = dir.with_extension("password");
    std::fs::write(&file, format!("{user}-password"))?;
    understudy(&["access", "regain", "--data-dir", &text(dir), "--user", user, "--new-password-file", &text(&file)])
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_a_cluster_have_its_newest_users() -> Result<()> {
    let mut cluster = Cluster::start(&Options { names: vec!["a".to_owned()], ..Options::default() }).await?;
    let (a, data_dir) = (cluster.address("a").to_owned(), cluster.data_dir("a").to_owned());
    run(&a, "", &["put", "key", "value"]).await?;
    ensure!(regain(&data_dir, "root").await?.contains("is an admin now"));
    eventually("the request to be logged and removed", async || {
        ensure!(cluster.log("a").contains("access regained"));
        ensure!(!data_dir.join("regain").exists());
        Ok(())
    })
    .await?;
    for (user, role) in [("ann", "readonly"), ("bob", "readonly"), ("copier", "replication")] {
        let file = cluster.dir().join(user);
        std::fs::write(&file, format!("{user}-password"))?;
        run(&a, "root", &["user", "add", user, "--role", role, "--new-password-file", &text(&file)]).await?;
    }
    // The archive begins after the users.
    let archive = Archive::begin(&cluster).await?;
    archive.wait_complete(&cluster).await?;
    run(&a, "root", &["access", "enable"]).await?;
    run(&a, "root", &["backup", "create"]).await?;

    let mut standby = elsewhere(&["--standby-of", &archive.url()])?;
    let s = standby.address("s").to_owned();
    standby.start_node("s")?;
    eventually("the standby to admit bob", async || read(&s, "bob").await).await?;
    ensure_refused(&s, "").await?;
    run(&a, "root", &["user", "remove", "bob"]).await?;
    eventually("the standby to refuse bob", async || ensure_refused(&s, "bob").await).await?;
    regain(standby.data_dir("s"), "local").await?;
    run(&s, "local", &["promote", "--copy"]).await?;
    read(&s, "ann").await?;
    ensure_refused(&s, "bob").await?;
    ensure_refused(&s, "").await?;
    standby.kill9("s")?;

    // Only an admin fetches the users with a backup. Without them, the data admits nobody.
    let mut copy = elsewhere(&[])?;
    for (user, expected) in [("root", "access control is on"), ("copier", "admits nobody")] {
        let fetched = text(&cluster.dir().join(format!("fetched-by-{user}")));
        run(&a, user, &["backup", "create", "--to", &fetched]).await?;
        let said = understudy(&["restore", "--from", &format!("file://{fetched}"), "--dry-run"]).await?;
        ensure!(said.contains(expected), "{said}");
    }
    let (from, dir) = (format!("file://{}/fetched-by-copier", text(cluster.dir())), copy.data_dir("s").to_owned());
    understudy(&["restore", "--from", &from, "--data-dir", &text(&dir), "--no-archive"]).await?;
    ensure!(regain(&dir, "new").await?.contains("next start"));
    copy.start_node("s")?;
    eventually("the copy to admit its new admin", async || read(copy.address("s"), "new").await).await?;
    ensure_refused(copy.address("s"), "ann").await?;
    ensure_refused(copy.address("s"), "").await?;

    archive.take_away()?;
    run(&a, "root", &["user", "remove", "ann"]).await?;
    let is_reported = async || {
        let status = run(&a, "root", &["status", "-o", "json"]).await?;
        status.contains("the users cannot be stored").then_some(()).context(status)
    };
    eventually("the problem to be reported", is_reported).await?;
    cluster.kill9("a")?;
    archive.bring_back()?;
    let said = understudy(&["recover", "--data-dir", &text(&data_dir), "--yes", "--copy"]).await?;
    ensure!(said.contains("access control is on"), "{said}");
    cluster.start_node("a")?;
    eventually("the recovered cluster to admit root", async || read(&a, "root").await).await?;
    ensure_refused(&a, "ann").await?;
    ensure_refused(&a, "").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_without_the_newest_users_keeps_the_archived_commits() -> Result<()> {
    let cluster = Cluster::start(&Options { names: vec!["a".to_owned()], ..Options::default() }).await?;
    let (a, archive) = (cluster.address("a"), Archive::begin(&cluster).await?);
    run(a, "", &["backup", "create"]).await?;
    let mut entries = std::fs::read_dir(archive.url().trim_start_matches("file://"))?.flatten();
    let of_cluster = entries.find(|entry| entry.path().join("backups").exists()).context("a repository")?.path();
    let mut standby = elsewhere(&["--standby-of", &archive.url()])?;
    let s = standby.address("s").to_owned();
    standby.start_node("s")?;
    eventually("the standby to open its data", async || run(&s, "", &["scan", "--eventual"]).await.map(drop)).await?;

    std::fs::create_dir_all(of_cluster.join("access"))?;
    std::fs::write(of_cluster.join(format!("access/{:020}.json", 9)), "damaged")?;
    eventually("the standby to lock its data", async || ensure_refused(&s, "").await).await?;
    run(a, "", &["put", "key", "value"]).await?;
    archive.wait_complete(&cluster).await?;
    regain(standby.data_dir("s"), "local").await?;
    let refusal =
        run(&s, "local", &["promote", "--replace"]).await.err().context("a promotion without the users")?.to_string();
    ensure!(refusal.contains("with older users"), "{refusal}");
    let said = run(&s, "local", &["promote", "--replace", "--allow-data-loss"]).await?;
    ensure!(said.contains("the users may be outdated"), "{said}");
    read(&s, "local").await
}
