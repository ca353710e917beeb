//! Everything that reads or writes a repository works with an encrypted one, and nothing gets there in plain.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::process::server_binary;
use cluster_tests::view::View;
use cluster_tests::wait::eventually;
use serde_json::Value;
use tokio::process::Command;
use understudy_testkit::key_file;

use super::archive::Archive;
use super::backups::files;
use super::recovery::{elsewhere, understudy};
use crate::membership::members::{at, refused_at};

const PLANTED: [&str; 4] = ["planted-key", "planted-value", "planted-user", "planted-label"];

/// A key file of the operator.
pub struct Keys {
    _dir: tempfile::TempDir,
    path: String,
    public: String,
}

impl Keys {
    pub fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("key.txt");
        Ok(Self { public: key_file::create(&path)?, path: path.display().to_string(), _dir: dir })
    }

    pub fn flags(&self) -> [&str; 2] {
        ["--archive-key-file", &self.path]
    }
}

/// Restores a copy with `flags`, and returns its keys.
pub async fn restored_keys(url: &str, flags: &[&str]) -> Result<Vec<String>> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().to_str().context("a path")?;
    understudy(&[&["restore", "--from", url, "--no-archive", "--data-dir", dir], flags].concat()).await?;

    let dump = understudy(&["dump", "--data-dir", dir]).await?;
    let lines = dump.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    Ok(lines.iter().filter_map(|line| line["key"].as_str()).map(str::to_owned).collect())
}

fn check_nothing_is_plain(dir: &Path) -> Result<()> {
    for (path, _) in
        files(dir)?.into_iter().filter(|(path, _)| !path.to_string_lossy().contains('#') && !path.ends_with(".closed"))
    {
        // The cluster replaces the record of its last check.
        let Ok(bytes) = fs::read(&path) else { continue };
        let text = String::from_utf8_lossy(&bytes);
        ensure!(text.starts_with("age-encryption.org/v1\n"), "{} is plain", path.display());
        ensure!(!PLANTED.iter().any(|word| text.contains(word)), "{} can be read", path.display());
    }
    Ok(())
}

fn with_key(keys: &Keys) -> Options {
    Options { arguments: keys.flags().map(str::to_owned).to_vec(), ..Options::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_read_nothing_and_a_new_key_restores_an_earlier_moment() -> Result<()> {
    let old = Keys::new()?;
    let cluster = Cluster::start(&with_key(&old)).await?;
    let archive = Archive::begin_encrypted(&cluster).await?;
    let url = archive.url();
    at(&cluster, &["user", "add", PLANTED[2], "--no-password"]).await?;
    at(&cluster, &["put", PLANTED[0], PLANTED[1]]).await?;
    at(&cluster, &["backup", "create", "--label", PLANTED[3]]).await?;
    at(&cluster, &["put", "planted-key-in-the-wal", PLANTED[1]]).await?;
    at(&cluster, &["restore-point", "old key"]).await?;
    archive.wait_complete(&cluster).await?;

    let new = Keys::new()?;
    let rekey = ["backup", "rekey", "--from", &url];
    understudy(&[&rekey[..], &old.flags(), &["--recipient", &new.public]].concat()).await?;
    let retired = Keys::new()?;
    fs::copy(&old.path, &retired.path)?;
    fs::copy(&new.path, &old.path)?;
    understudy(&[&rekey[..], &new.flags()].concat()).await?;

    at(&cluster, &["put", "later", PLANTED[1]]).await?;
    at(&cluster, &["backup", "create"]).await?;
    archive.wait_complete(&cluster).await?;
    check_nothing_is_plain(archive.dir())?;
    let earlier = restored_keys(&url, &[&new.flags()[..], &["--to-name", "old key"]].concat()).await?;
    ensure!(earlier == ["planted-key", "planted-key-in-the-wal"], "{earlier:?}");

    for (flags, text) in [(&retired.flags()[..], "is wrong for"), (&[], "is encrypted")] {
        for command in [
            &["backup", "verify"][..],
            &["backup", "list"],
            &["backup", "expire", "--keep=1"],
            &["restore", "--dry-run"],
        ] {
            let error =
                understudy(&[command, &["--from", &url], flags].concat()).await.err().context("no error")?.to_string();
            ensure!(error.contains(text) && !error.contains("damaged"), "{command:?}: {error}");
        }
    }

    let secret = fs::read_to_string(&new.path)?;
    let secret = secret.lines().last().context("a key")?;
    ensure!(cluster.names().iter().all(|name| !cluster.log(name).contains(secret)));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_a_member_without_the_key_which_then_writes_nothing() -> Result<()> {
    let keys = Keys::new()?;
    let options = Options::default().node("n1", &keys.flags()).node("n2", &keys.flags());
    let cluster = Cluster::start(&options).await?;
    at(&cluster, &["switchover", "--to", "n1", "--if-needed"]).await?;
    let archive = Archive::begin_encrypted(&cluster).await?;
    archive.wait_complete(&cluster).await?;

    let client = understudy_client::Client::connect(cluster.endpoints(), Default::default()).await?;
    eventually("doctor to name n3", async || {
        let findings = client.doctor().await?.context("a doctor")?.findings;
        let names_it = |it: &understudy_api::v1::Finding| {
            it.failing && it.problem.starts_with("on n3") && it.problem.contains("no key")
        };
        ensure!(findings.iter().any(names_it), "{findings:?}");
        Ok(())
    })
    .await?;

    at(&cluster, &["switchover", "--to", "n3"]).await?;
    at(&cluster, &["put", PLANTED[0], PLANTED[1]]).await?;
    let fails = |view: &View| view.answer("n3")?.archive.as_ref()?.error.contains("no key").then_some(());
    cluster.wait_for("the archiver of n3 to fail", WAIT_MAX, fails).await?;
    check_nothing_is_plain(archive.dir())?;

    cluster.wait_settled().await?;
    at(&cluster, &["switchover", "--to", "n1"]).await?;
    archive.wait_complete(&cluster).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_keeps_an_encrypted_copy_with_the_latest_commits() -> Result<()> {
    let keys = Keys::new()?;
    let cluster = Cluster::start(&Options { names: vec!["n1".to_owned()], ..Options::default() }).await?;
    let dir = tempfile::tempdir()?;
    let [to, private, inside] =
        ["usb", "private", "usb/private"].map(|name| dir.path().join(name).display().to_string());
    let receive = [&["wal", "receive", "--to", &to], &keys.flags()[..]].concat();
    refused_at(&cluster, &receive, "--unfinished-dir").await?;
    refused_at(&cluster, &[&receive[..], &["--unfinished-dir", &inside]].concat(), "outside of --to").await?;

    let mut command = Command::new(server_binary()?);
    command.args(["--endpoints", cluster.address("n1")]).args(&receive).args(["--unfinished-dir", &private]);
    let _receiver = command.kill_on_drop(true).spawn()?;
    at(&cluster, &[&["backup", "create", "--to", &to], &keys.flags()[..]].concat()).await?;
    at(&cluster, &["put", PLANTED[0], PLANTED[1]]).await?;
    at(&cluster, &["wal", "switch"]).await?;
    at(&cluster, &["put", "unfinished", PLANTED[1]]).await?;

    let with_unfinished = [&keys.flags()[..], &["--unfinished-dir", &private]].concat();
    eventually("the copy to have both commits", async || {
        ensure!(restored_keys(&to, &with_unfinished).await? == [PLANTED[0], "unfinished"]);
        Ok(())
    })
    .await?;
    check_nothing_is_plain(Path::new(&to))?;
    refused_at(&cluster, &["backup", "create", "--to", &to], "is encrypted").await?;

    let segments = async || {
        Ok(files(Path::new(&to))?.into_iter().find(|(path, _)| path.to_string_lossy().contains("/wal/00000001/")))
    };
    let (segment, _) = cluster_tests::wait::until("a complete segment", segments).await?;
    let dump = understudy(&[&["wal", "dump", &segment.to_string_lossy()], &keys.flags()[..]].concat()).await?;
    ensure!(dump.contains(PLANTED[0]), "{dump}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_restores_at_its_start_and_a_survivor_replays_the_archive() -> Result<()> {
    let keys = Keys::new()?;
    let mut cluster = Cluster::start(&with_key(&keys)).await?;
    let archive = Archive::begin_encrypted(&cluster).await?;
    at(&cluster, &["backup", "create"]).await?;
    cluster.stop_node("n3").await?;
    cluster.exclude("n3");
    at(&cluster, &["put", "late", "value"]).await?;
    archive.wait_complete(&cluster).await?;
    cluster.kill9_all()?;

    let survivor = cluster.data_dir("n3").display().to_string();
    let recover = ["recover", "--data-dir", &survivor, "--yes", "--no-archive"];
    ensure!(understudy(&recover).await.is_err_and(|error| error.to_string().contains("--archive-key-file")));
    understudy(&[&recover[..], &keys.flags()].concat()).await?;
    ensure!(understudy(&["dump", "--data-dir", &survivor]).await?.contains("late"));

    let mut new = elsewhere(&keys.flags())?;
    let members = format!("s={}", new.peer_address("s"));
    let flags =
        ["--auto-join", "--initial-cluster", &members, "--restore-from", &archive.url(), "--restore-intent=replace"]
            .map(str::to_owned);
    new.launch_mut("s").arguments.extend(flags);
    new.exclude("t");
    new.start_node("s")?;
    new.wait_for("s to accept writes", WAIT_MAX, |view| view.writable_primary()).await?;
    understudy(&["--endpoints", new.address("s"), "get", "late"]).await?;
    archive.wait_complete(&new).await?;
    check_nothing_is_plain(archive.dir())?;
    new.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_primary_stores_the_newest_wrapping_again() -> Result<()> {
    let keys = Keys::new()?;
    let mut cluster = Cluster::start(&with_key(&keys)).await?;
    let archive = Archive::begin_encrypted(&cluster).await?;
    let url = archive.url();
    at(&cluster, &["put", "key", "value"]).await?;
    at(&cluster, &["backup", "create"]).await?;
    archive.wait_complete(&cluster).await?;

    let spare = Keys::new()?;
    understudy(&[&["backup", "rekey", "--from", &url, "--recipient", &spare.public], &keys.flags()[..]].concat())
        .await?;
    eventually("the cluster to remember the wrapping", async || {
        ensure!(at(&cluster, &["events"]).await?.contains("repository-key.2.age"));
        Ok(())
    })
    .await?;

    cluster.kill9_all()?;
    for name in ["repository-key.2.age", "repository-key.2.copy.age"] {
        fs::remove_file(archive.dir().join(name))?;
    }
    for name in ["n1", "n2", "n3"] {
        cluster.start_node(name)?;
    }
    eventually("a restore", async || {
        ensure!(restored_keys(&url, &spare.flags()).await? == ["key"]);
        Ok(())
    })
    .await?;
    cluster.wait_settled().await?;
    archive.wait_complete(&cluster).await?;
    cluster.finish().await
}
