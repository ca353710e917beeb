//! Opens what released servers have stored. `released/write-data.sh` shows what the archives contain.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::compose::workspace;
use cluster_tests::process::run;
use cluster_tests::view::View;
use serde_json::Value;

use crate::members::at;
use crate::recovery::understudy;
use crate::wal::understudy as json_at;

/// The cluster state contains the peer addresses and the path of the repository, so they are the same in every run.
const DIR: &str = "/tmp/understudy-released";
const PEERS: [(&str, &str); 3] = [("a", "127.0.74.1:9501"), ("b", "127.0.74.1:9502"), ("c", "127.0.74.1:9503")];
const REQUEST_ID: &str = "0123456789abcdef0123456789abcdef";

/// An archive of `released/data`, unpacked in [`DIR`].
struct Stored {
    /// Keeps other test runs on this machine away from the directory and the addresses.
    _lock: File,
}

#[tokio::test(flavor = "multi_thread")]
async fn what_b976c22_has_stored_opens_whole() -> Result<()> {
    let stored = Stored::unpack("b976c22")?;
    let url = format!("file://{DIR}/repository");
    understudy(&["backup", "verify", "--from", &url]).await?;
    let backups: Value = serde_json::from_str(&understudy(&["backup", "list", "--from", &url, "-o", "json"]).await?)?;
    ensure!(backups["backups"][0]["label"] == "first" && backups["backups"][1]["label"] == "second", "{backups}");
    stored.check_restore("middle", &["--to-name", "middle"], &stored.entries("at-restore-point.jsonl")?).await?;

    // The cluster continues its archive, so a restore needs the old backup, old WAL and new WAL.
    let cluster = stored.open_cluster().await?;
    let entries = scan(&cluster, &[]).await?;
    let end = json_at(&cluster, &["restore-point", "updated"])?["position"]["lsn"].as_u64().context("an LSN")?;
    at(&cluster, &["wal", "switch"]).await?;
    let is_archived = |view: &View| (view.primary()?.archive.as_ref()?.reached_lsn >= end).then_some(());
    cluster.wait_for("the new WAL in the archive", WAIT_MAX, is_archived).await?;
    at(&cluster, &["backup", "verify"]).await?;

    at(&cluster, &["load", &stored.path("dump.jsonl").to_string_lossy(), "--prefix", "loaded/"]).await?;
    let (loaded, dumped) = (scan(&cluster, &["--prefix", "loaded/"]).await?, stored.entries("at-end.jsonl")?);
    let values = |entries: &[Value]| -> Vec<_> {
        entries.iter().map(|entry| (entry["value"].clone(), entry["value_base64"].clone())).collect()
    };
    ensure!(values(&loaded) == values(&dumped), "the loaded dump differs");
    cluster.finish().await?;
    stored.check_restore("updated", &["--to-name", "updated"], &entries).await?;
    stored.remove()
}

/// These servers had one port for everything. Its address is their peer address now.
#[tokio::test(flavor = "multi_thread")]
async fn the_data_directories_of_2710920_open_whole() -> Result<()> {
    let stored = Stored::unpack("2710920")?;
    stored.open_cluster().await?.finish().await?;
    stored.remove()
}

impl Stored {
    fn unpack(commit: &str) -> Result<Self> {
        let lock = File::create(format!("{DIR}.lock"))?;
        lock.lock()?;
        if Path::new(DIR).exists() {
            std::fs::remove_dir_all(DIR)?;
        }
        std::fs::create_dir(DIR)?;
        let stored = Self { _lock: lock };
        let archive = File::open(workspace().join(format!("released/data/{commit}.tar.zst")))?;
        zstd::stream::copy_decode(archive, File::create(stored.path("all.tar"))?)?;
        run(Command::new("tar").args(["-x", "-f", "all.tar"]).current_dir(DIR))?;
        Ok(stored)
    }

    fn path(&self, name: &str) -> PathBuf {
        Path::new(DIR).join(name)
    }

    /// Reads the output of a scan by the released binary.
    fn entries(&self, name: &str) -> Result<Vec<Value>> {
        parse_entries(&std::fs::read_to_string(self.path(name))?)
    }

    /// Starts the three servers, checks what they have, and that they work as a cluster.
    async fn open_cluster(&self) -> Result<Cluster> {
        let names = PEERS.map(|(name, _)| name.to_owned()).to_vec();
        let mut cluster = Cluster::prepare(&Options { names, dir: Some(DIR.into()), ..Options::default() })?;
        for (name, address) in PEERS {
            cluster.set_peer_address(name, address.to_owned());
            cluster.launch_mut(name).remove_flag("--initial-cluster");
        }
        cluster.start_all()?;
        cluster.wait_settled().await?;
        let expected = self.entries("at-end.jsonl")?;
        for (name, _) in PEERS {
            let arguments = ["scan", "-o", "json", "--read-from", "endpoints", "--endpoints", cluster.address(name)];
            ensure!(parse_entries(&understudy(&arguments).await?)? == expected, "{name} has other data");
            ensure!(!self.path(name).join("damaged").exists(), "{name} has set its data aside");
            // An upstream that is still starting gives several possible reasons, among them a seed.
            let is_seed = |line: &str| line.contains("seed") && !line.contains("cannot stream from the upstream");
            ensure!(!cluster.log(name).lines().any(is_seed), "{name} was seeded");
        }
        let again = json_at(&cluster, &["put", "once", "1", "--if-absent", "--request-id", REQUEST_ID])?;
        ensure!(again["already_done"] == true, "the request id is forgotten: {again}");
        let setting = json_at(&cluster, &["config", "show", "max_wal_senders"])?;
        ensure!(setting[0]["value"] == "7", "{setting}");
        let is_newest = |view: &View| view.latest().filter(|it| it.cluster_version == it.newest_version).map(drop);
        cluster.wait_for("the newest cluster version", WAIT_MAX, is_newest).await?;
        at(&cluster, &["switchover"]).await?;
        at(&cluster, &["put", "updated", "1"]).await?;
        Ok(cluster)
    }

    /// Restores into the directory `name`, and compares what a server reads there.
    async fn check_restore(&self, name: &str, target: &[&str], expected: &[Value]) -> Result<()> {
        let (url, dir) = (format!("file://{DIR}/repository"), format!("{DIR}/{name}"));
        // A paused restore makes no new cluster, which would archive into the repository.
        understudy(&[&["restore", "--from", &url, "--data-dir", &dir, "--then", "pause"], target].concat()).await?;
        let options = Options { names: vec![name.to_owned()], dir: Some(DIR.into()), ..Options::default() };
        let mut server = Cluster::prepare(&options)?;
        server.launch_mut(name).remove_flag("--initial-cluster");
        server.start_all()?;
        ensure!(scan(&server, &["--eventual", "--timeout", "60s"]).await? == expected, "restore {name} has other data");
        server.finish().await
    }

    fn remove(self) -> Result<()> {
        Ok(std::fs::remove_dir_all(DIR)?)
    }
}

async fn scan(cluster: &Cluster, flags: &[&str]) -> Result<Vec<Value>> {
    parse_entries(&at(cluster, &[&["scan", "-o", "json"], flags].concat()).await?)
}

/// Parses the JSON lines of a scan. Fields that were added after the first release are left out.
fn parse_entries(lines: &str) -> Result<Vec<Value>> {
    let parse = |line| {
        let mut entry: serde_json::Map<String, Value> = serde_json::from_str(line)?;
        entry.retain(|field, _| ["key", "key_base64", "value", "value_base64", "version"].contains(&field.as_str()));
        Ok(Value::Object(entry))
    };
    lines.lines().map(parse).collect()
}
