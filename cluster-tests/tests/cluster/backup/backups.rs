//! Base backups with the command line, as an operator makes them.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::process::server_binary;
use cluster_tests::view::View;
use serde_json::Value;
use tokio::process::Command;

use crate::backup::archive::Archive;
use crate::replication::seeding::fill;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `understudy backup` and returns its exit code, standard output and standard error.
async fn backup(cluster: &Cluster, arguments: &[&str]) -> Result<(i32, Vec<u8>, String)> {
    let endpoints = cluster.endpoints().join(",");
    let mut command = Command::new(server_binary()?);
    command.args(["-o", "json", "--endpoints", &endpoints, "backup"]).args(arguments);
    let output = command.output().await.context("cannot run understudy")?;
    let code = output.status.code().context("understudy was killed")?;
    Ok((code, output.stdout, String::from_utf8(output.stderr)?))
}

async fn json(cluster: &Cluster, arguments: &[&str]) -> Result<Value> {
    let (code, out, error) = backup(cluster, arguments).await?;
    ensure!(code == 0, "{arguments:?} exited with {code}: {error}");
    serde_json::from_slice(&out).with_context(|| String::from_utf8_lossy(&out).into_owned())
}

/// All files below `dir`, with their sizes.
pub fn files(dir: &Path) -> Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.extend(files(&entry.path())?);
        } else if let Ok(metadata) = entry.metadata() {
            // A running primary replaces its notes.
            found.push((entry.path(), metadata.len()));
        }
    }
    found.sort();
    Ok(found)
}

fn stored_bytes(dir: &Path) -> Result<u64> {
    Ok(files(dir)?.iter().map(|(_, size)| size).sum())
}

/// Makes all holds look as if they were written more than a day ago.
fn age_holds(cluster_dir: &Path) -> Result<()> {
    for (hold, _) in files(&cluster_dir.join("holds"))? {
        let yesterday = SystemTime::now() - Duration::from_secs(25 * 3_600);
        std::fs::File::options().write(true).open(hold)?.set_modified(yesterday)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_are_made_verified_and_removed() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let (code, _, error) = backup(&cluster, &["create"]).await?;
    ensure!(code == 1 && error.contains("config set archive_url="), "{code}: {error}");

    let archive = Archive::begin(&cluster).await?;
    let url = archive.url();
    let automatic = json(&cluster, &["list"]).await?["backups"][0].clone();
    fill(&cluster, "first", 100).await?;
    let first = json(&cluster, &["create", "--label", "monday"]).await?;
    let primary = cluster.wait_settled().await?;
    ensure!(first["node"] != primary.as_str() && first["label"] == "monday", "{first}");
    let cluster_dir = std::fs::read_dir(archive.dir())?.next().context("a cluster")??.path();
    let objects = cluster_dir.join("objects");
    let before = stored_bytes(&objects)?;
    ensure!(before > 100 * 400_000, "{before}");

    fill(&cluster, "second", 5).await?;
    let second = json(&cluster, &["create"]).await?;
    let added = stored_bytes(&objects)? - before;
    ensure!(second["node"] == first["node"] && added < before / 4, "{second}: {added} of {before}");

    let list = json(&cluster, &["list"]).await?;
    ensure!(list["backups"] == Value::Array(vec![automatic.clone(), first.clone(), second.clone()]), "{list}");
    let summary = json(&cluster, &["verify"]).await?;
    ensure!(summary["backups"] == 3 && summary["problems"] == 0, "{summary}");

    let ids = vec![first["id"].clone(), automatic["id"].clone()];
    let expired = json(&cluster, &["expire", "--keep", "1"]).await?;
    ensure!(expired["removed"] == Value::Array(ids) && expired["files"] == 0, "{expired}");
    age_holds(&cluster_dir)?;
    let expired = json(&cluster, &["expire", "--keep", "1"]).await?;
    ensure!(expired["removed"] == Value::Array(Vec::new()) && expired["files"].as_u64() > Some(0), "{expired}");
    let summary = json(&cluster, &["verify", "--from", &url]).await?;
    ensure!(summary["backups"] == 1 && summary["problems"] == 0, "{summary}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_stored_at_the_client() -> Result<()> {
    // Commits wait for a standby meanwhile.
    let mut cluster = Cluster::start(&Options::default().sync("ANY 2 (*)", "required")).await?;
    fill(&cluster, "x", 20).await?;
    let primary = cluster.wait_settled().await?;
    let killed = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    cluster.kill9(&killed)?;
    let client = cluster.client(&primary, WAIT_MAX);
    let commit = tokio::spawn(async move { client.commit(put_request(random_request_id(), b"waits", b"")).await });
    while cluster.client(&primary, ANSWER_TIMEOUT).waiting().await?.total == 0 {
        ensure!(!commit.is_finished(), "the commit did not wait");
        tokio::task::yield_now().await;
    }
    let target = tempfile::tempdir()?;
    let dir = target.path().join("usb");
    let dir_text = dir.to_str().context("a path")?;
    let first = json(&cluster, &["create", "--to", dir_text]).await?;
    let url = format!("file://{dir_text}");
    let summary = json(&cluster, &["verify", "--from", &url]).await?;
    ensure!(summary["backups"] == 1 && summary["problems"] == 0, "{first} {summary}");

    let (code, archive, error) = backup(&cluster, &["create", "--to", "-"]).await?;
    ensure!(code == 0, "{error}");
    ensure!(cluster.client(&primary, ANSWER_TIMEOUT).waiting().await?.total == 1, "the commit does not wait any more");
    cluster.start_node(&killed)?;
    commit.await??;
    let unpacked = target.path().join("unpacked");
    std::fs::create_dir(&unpacked)?;
    std::fs::write(target.path().join("backup.tar"), archive)?;
    let unpack = Command::new("tar").arg("xf").arg(target.path().join("backup.tar")).arg("-C").arg(&unpacked).status();
    ensure!(unpack.await?.success(), "tar cannot read the archive");
    let url = format!("file://{}", unpacked.display());
    let summary = json(&cluster, &["verify", "--from", &url]).await?;
    ensure!(summary["backups"] == 1 && summary["problems"] == 0, "{summary}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_makes_backups_on_a_schedule() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let repository = tempfile::tempdir()?;
    let url = format!("file://{}", repository.path().display());
    let settings = [("archive_url", url.as_str()), ("backup_schedule", "0 0 1 1 *")];
    cluster.client("n1", ANSWER_TIMEOUT).set_settings(&settings).await?;
    let made = async {
        loop {
            let list = json(&cluster, &["list"]).await?;
            if let Some(backup) = list["backups"].get(0) {
                return anyhow::Ok(backup.clone());
            }
        }
    };
    let backup = tokio::time::timeout(WAIT_MAX, made).await.context("no backup was made")??;
    ensure!(backup["label"] == "scheduled", "{backup}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_ends_with_its_client_and_occupies_a_walsender() -> Result<()> {
    let cluster = Cluster::start(&Options::default().node("n1", &["--failover-priority", "1000"])).await?;
    fill(&cluster, "x", 20).await?;
    cluster.client("n1", ANSWER_TIMEOUT).set_settings(&[("max_wal_senders", "1")]).await?;
    let target = tempfile::tempdir()?;
    let endpoints = cluster.endpoints().join(",");
    let mut slow = Command::new(server_binary()?);
    slow.args(["--endpoints", &endpoints, "backup", "create", "--rate-limit", "1KiB", "--to"]).arg(target.path());
    let mut client = slow.spawn()?;
    let checkpoints = || {
        let dirs = cluster.names().into_iter().map(|name| cluster.data_dir(&name).join("checkpoints"));
        dirs.filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().count()
    };
    let begun = cluster.wait_for("the backup to begin", WAIT_MAX, |_| (checkpoints() == 1).then_some(()));
    begun.await?;
    let running =
        |view: &View| Some(view.primary()?.members.iter().flat_map(|it| it.backups.clone()).collect::<Vec<_>>());
    let is_shown = |view: &View| running(view)?.into_iter().find(|backup| backup.bytes_done < backup.bytes_total);
    ensure!(cluster.wait_for("the backup to be shown", WAIT_MAX, is_shown).await?.phase == "storing files");

    let busy = |view: &View| Some(view.primary()?.members.iter().find(|it| !it.backups.is_empty())?.name.clone());
    let busy = cluster.wait_for("the member of the backup", WAIT_MAX, busy).await?;
    let other = tempfile::tempdir()?;
    let second = json(&cluster, &["create", "--to", other.path().to_str().context("a path")?]).await?;
    ensure!(second["node"] != busy.as_str(), "a member without a free walsender has made {second}");

    client.kill().await?;
    cluster.wait_for("the checkpoint to be removed", WAIT_MAX, |_| (checkpoints() == 0).then_some(())).await?;
    cluster.wait_for("the backup to be gone", WAIT_MAX, |view| running(view).filter(Vec::is_empty)).await?;
    cluster.finish().await
}
