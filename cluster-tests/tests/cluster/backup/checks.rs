//! The cluster notices what is damaged or missing in its repository, and mends it.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::damage::Harm;
use cluster_tests::process::server_binary;
use cluster_tests::view::View;
use cluster_tests::wait::eventually;
use understudy_api::v1::RepositoryHealth;

use super::archive::Archive;
use super::backups::files;
use super::encryption::{Keys, restored_keys};
use crate::membership::members::{at, refused_at};

/// A part of the path of each kind of object, and whether `backup verify` must fail without it. A manifest that is deleted gives up
/// its backup, and users are needed only with access control.
const KINDS: [(&str, [bool; 2]); 9] = [
    ("/objects/", [true, true]),
    ("/wal/00000001/", [true, true]),
    (".history", [true, true]),
    ("/backups/", [true, false]),
    ("/access/", [true, false]),
    ("/repository-key.1.age", [true, true]),
    ("/repository-key.1.copy.age", [true, true]),
    ("/checks/0", [false, false]),
    ("/holds/", [false, false]),
];

fn single_node() -> Options {
    Options { names: vec!["n1".to_owned()], ..Options::default() }
}

/// The file that was written last of those with `part` in their path.
fn newest(dir: &Path, part: &str) -> Result<PathBuf> {
    let paths = files(dir)?.into_iter().map(|(path, _)| path);
    let matching = paths.filter(|path| path.to_string_lossy().contains(part) && !path.to_string_lossy().contains('#'));
    matching.max_by_key(|path| path.metadata().and_then(|file| file.modified()).ok()).context("no such object")
}

async fn wait_for_health(
    cluster: &Cluster,
    what: &str,
    holds: impl Fn(&RepositoryHealth) -> bool,
) -> Result<RepositoryHealth> {
    let found = |view: &View| view.primary()?.repository_health().filter(|health| holds(health)).cloned();
    cluster.wait_for(what, WAIT_MAX, found).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_backup_restores_whole_whatever_object_is_damaged_or_deleted() -> Result<()> {
    let keys = Keys::new()?;
    let cluster = Cluster::start(&single_node().node("n1", &keys.flags())).await?;
    let archive = Archive::begin_encrypted(&cluster).await?;
    at(&cluster, &["user", "add", "ada", "--no-password"]).await?;
    at(&cluster, &["backup", "create"]).await?;

    let cases = KINDS
        .iter()
        .flat_map(|(kind, [flipped, deleted])| [(kind, Harm::FlippedBit, flipped), (kind, Harm::Deleted, deleted)]);
    for (number, (kind, harm, is_needed)) in cases.enumerate() {
        println!("{harm:?} in {kind}");
        at(&cluster, &["put", &format!("key-{number}"), "value"]).await?;
        archive.wait_complete(&cluster).await?;
        let path = newest(archive.dir(), kind)?;
        harm.inflict(&path, 50)?;
        let harmed = std::fs::read(&path).ok();

        let is_reported = at(&cluster, &["backup", "verify"]).await.is_err();
        let is_mended = std::fs::read(&path).ok() != harmed;
        ensure!(is_reported || is_mended || !is_needed, "it is not noticed");

        at(&cluster, &["backup", "create"]).await?;
        ensure!(restored_keys(&archive.url(), &keys.flags()).await?.len() == number + 1, "keys are missing");

        // An expiry waits for these two. A file that no member has any more costs the backups that need it.
        if ["/backups/", "/holds/"].contains(kind) && path.exists() {
            std::fs::remove_file(&path)?;
        }
        at(&cluster, &["backup", "expire", "--keep", "1"]).await?;
        eventually("the repository to be whole", async || at(&cluster, &["backup", "verify"]).await.map(drop)).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scheduled_check_mends_the_repository_without_an_operator() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let archive = Archive::begin(&cluster).await?;
    // A standby makes the backup, and learns of the repository from the primary.
    let all_know = |view: &View| {
        let knows = |name: &String| (!view.answer(name)?.repository_health()?.failing).then_some(());
        cluster.names().iter().try_for_each(knows)
    };
    cluster.wait_for("all nodes to know of the repository", WAIT_MAX, all_know).await?;
    at(&cluster, &["backup", "create"]).await?;
    let status = at(&cluster, &["status"]).await?;
    ensure!(!status.contains("not possible"), "{status}");
    let first = wait_for_health(&cluster, "a first span", |health| health.restorable_from.is_some()).await?;

    at(&cluster, &["put", "key", "value"]).await?;
    archive.wait_complete(&cluster).await?;
    let has_grown = |health: &RepositoryHealth| health.restorable_until != first.restorable_until;
    wait_for_health(&cluster, "the span to follow the archive", has_grown).await?;
    for command in ["status", "doctor"] {
        let text = at(&cluster, &[command]).await?;
        ensure!(text.contains("possible from 20") && text.contains("checked at 20"), "{text}");
    }

    for kind in ["/objects/", "/wal/00000001/"] {
        Harm::FlippedBit.inflict(&newest(archive.dir(), kind)?, 50)?;
    }
    at(&cluster, &["config", "set", "verify_interval=1s"]).await?;
    cluster.wait_for_log(&cluster.wait_settled().await?, "stored a wal segment again").await?;
    let has_scheduled_backup = async || {
        ensure!(at(&cluster, &["backup", "list"]).await?.matches("scheduled").count() >= 2);
        Ok(())
    };
    eventually("a new backup", has_scheduled_backup).await?;
    let mended = wait_for_health(&cluster, "the end of the failure", |health| !health.failing).await?;
    wait_for_health(&cluster, "the next check", |health| !health.failing && health.check_time != mended.check_time)
        .await?;

    Harm::Deleted.inflict(&newest(archive.dir(), "/backups/")?, 0)?;
    cluster.wait_for_log(&cluster.wait_settled().await?, "has disappeared from").await?;
    // The status follows the log by up to a heartbeat, so its health may still be that from before the loss.
    eventually("another new backup", has_scheduled_backup).await?;
    wait_for_health(&cluster, "the end of the second failure", |health| !health.failing).await?;

    archive.take_away()?;
    wait_for_health(&cluster, "the span to be withdrawn", |health| health.failing && health.restorable_from.is_none())
        .await?;
    archive.bring_back()?;
    ensure!(restored_keys(&archive.url(), &[]).await? == ["key"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_span_keeps_its_beginning_and_another_archive_mode_gets_a_backup() -> Result<()> {
    let cluster = Cluster::start(&single_node()).await?;
    cluster.wait_settled().await?;
    at(&cluster, &["config", "set", "archive_mode=always"]).await?;
    let archive = Archive::begin(&cluster).await?;
    at(&cluster, &["config", "set", "archive_timeout=0"]).await?;
    let first = wait_for_health(&cluster, "a span", |health| health.restorable_from.is_some()).await?;

    at(&cluster, &["put", "ahead of the archive", "value"]).await?;
    at(&cluster, &["backup", "create"]).await?;
    let second = wait_for_health(&cluster, "the second check", |health| health.check_time != first.check_time).await?;
    ensure!(second.restorable_from == first.restorable_from, "{second:?}");

    at(&cluster, &["config", "set", "archive_mode=on", "archive_timeout=1s"]).await?;
    at(&cluster, &["put", "in the new place", "value"]).await?;
    eventually("a restore without --archive-of", async || {
        ensure!(restored_keys(&archive.url(), &[]).await?.len() == 2);
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_fails_while_the_newest_backup_cannot_be_replaced() -> Result<()> {
    let cluster = Cluster::start(&single_node()).await?;
    let archive = Archive::begin(&cluster).await?;
    at(&cluster, &["backup", "create"]).await?;

    // No file can be stored any more.
    let objects = newest(archive.dir(), "/objects/")?.ancestors().nth(2).context("a directory")?.to_owned();
    std::fs::remove_dir_all(&objects)?;
    std::os::unix::fs::symlink("/proc/self/fdinfo", &objects)?;
    refused_at(&cluster, &["backup", "verify"], "does not exist").await?;

    let health = wait_for_health(&cluster, "the failure", |health| health.failing).await?;
    ensure!(health.restorable_from.is_none(), "{health:?}");
    refused_at(&cluster, &["doctor"], "").await?;
    ensure!(at(&cluster, &["status"]).await?.contains("not possible"));
    ensure!(at(&cluster, &["backup", "list"]).await?.contains("do not rely on"));

    std::fs::remove_file(&objects)?;
    eventually("the repair", async || at(&cluster, &["doctor"]).await.map(drop)).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_fails_while_the_primary_would_miss_a_fence_or_cannot_store_its_liveness_note() -> Result<()> {
    let cluster = Cluster::start(&single_node()).await?;
    let archive = Archive::begin(&cluster).await?;
    eventually("a sign of life", async || newest(archive.dir(), "/alive/").map(drop)).await?;
    let note = newest(archive.dir(), "/alive/")?;

    let alive = note.parent().context("a directory")?;
    for (task, folder) in [("liveness_note", alive.to_owned()), ("claims", alive.with_file_name("fate"))] {
        if folder.exists() {
            std::fs::remove_dir_all(&folder)?;
        }
        // A link to itself cannot be listed or written, even by root.
        std::os::unix::fs::symlink(&folder, &folder)?;
        // A changed setting makes a liveness note due.
        at(&cluster, &["config", "set", "backup_keep=90"]).await?;
        let fails = |view: &View| Some(view.primary()?.task_problems.iter().any(|it| it.task == task));
        cluster.wait_for("the failure", WAIT_MAX, |view| fails(view)?.then_some(())).await?;
        refused_at(&cluster, &["doctor"], "").await?;

        std::fs::remove_file(&folder)?;
        cluster.wait_for("its end", WAIT_MAX, |view| (!fails(view)?).then_some(())).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_the_candidates_that_do_not_see_the_repository() -> Result<()> {
    // Each server has a working directory of its own, so that one URL names a different place on each.
    let mut cluster = Cluster::prepare(&Options::default().node("n3", &["--failover-priority", "0"]))?;
    let root = cluster.dir().to_owned();
    let own = |name: &str| root.join(format!("cwd-{name}"));
    for name in cluster.names() {
        std::fs::create_dir_all(own(&name).join("archive"))?;
        let launch = cluster.launch_mut(&name);
        let binary = std::mem::replace(&mut launch.binary, "env".into());
        let wrapper = [format!("--chdir={}", own(&name).display()), binary.display().to_string()];
        launch.arguments.splice(..0, wrapper);
    }
    cluster.start_all()?;
    let primary = cluster.wait_settled().await?;
    let standby = if primary == "n1" { "n2" } else { "n1" };
    at(&cluster, &["config", "set", "archive_url=file:///proc/self/cwd/archive"]).await?;

    let is_named = async || {
        let output = tokio::process::Command::new(server_binary()?)
            .args(["doctor", "--output", "json", "--endpoints", cluster.address(&primary)])
            .output()
            .await?;
        let report = String::from_utf8(output.stdout)?;
        ensure!(!output.status.success(), "{report}");
        ensure!(report.contains(&format!("on {standby}, archiving would stop after a failover")), "{report}");
        Ok(())
    };
    eventually("doctor to name the standby", is_named).await?;

    let shared = own(standby).join("archive");
    std::fs::remove_dir_all(&shared)?;
    std::os::unix::fs::symlink(own(&primary).join("archive"), shared)?;
    let passes = async || {
        at(&cluster, &["backup", "create"]).await?;
        at(&cluster, &["doctor"]).await.map(drop)
    };
    eventually("doctor to pass", passes).await?;
    cluster.finish().await
}
