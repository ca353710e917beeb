//! Opens what released servers have stored. `released/write-data.sh` shows what the newest archive contains.

/// Makes a module with one test for each release from the given commit on. Those of earlier releases are long tests. A new
/// release goes into the first rule, and its predecessor into the last.
macro_rules! for_releases {
    ($name:ident: $check:ident, $first:tt..) => {
        mod $name {
            use super::$check;

            for_releases!($check, of_1aa4a8e = "1aa4a8e");

            mod long {
                use super::$check;

                for_releases!($check, $first);
            }
        }
    };
    ($check:ident, $test:ident = $commit:literal) => {
        #[tokio::test(flavor = "multi_thread")]
        async fn $test() -> anyhow::Result<()> {
            $check($commit).await
        }
    };
    ($check:ident, "2710920") => {
        for_releases!($check, of_2710920 = "2710920");
        for_releases!($check, of_b976c22 = "b976c22");
        for_releases!($check, "cabef20");
    };
    ($check:ident, "cabef20") => {
        for_releases!($check, of_cabef20 = "cabef20");
        for_releases!($check, of_1eb85df = "1eb85df");
        for_releases!($check, "b7716fb");
    };
    ($check:ident, "b7716fb") => {
        for_releases!($check, of_b7716fb = "b7716fb");
        for_releases!($check, "1adf563");
    };
    ($check:ident, "1adf563") => {
        for_releases!($check, of_1adf563 = "1adf563");
        for_releases!($check, of_0e40274 = "0e40274");
        for_releases!($check, "279232d");
    };
    ($check:ident, "279232d") => {
        for_releases!($check, of_279232d = "279232d");
    };
}

mod features;
mod replay;
mod rise;
mod sites;
mod trial;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::view::View;
use serde_json::Value;
use understudy_types::ClusterVersion;

use super::fixture::{Fixture, REPOSITORY};
use crate::backup::recovery::understudy;
use crate::backup::wal::understudy as json_at;
use crate::membership::members::at;

const MEMBERS: [&str; 3] = ["a", "b", "c"];
const REQUEST_ID: &str = "0123456789abcdef0123456789abcdef";

#[tokio::test(flavor = "multi_thread")]
async fn what_b976c22_has_stored_opens_whole() -> Result<()> {
    let fixture = Fixture::unpack("b976c22")?;
    check_backups(&[], &["first", "second"]).await?;
    check_restore(&fixture, "middle", &[], &entries(&fixture, "at-restore-point.jsonl")?).await?;

    let cluster = fixture.start(&MEMBERS)?;
    check_cluster(&fixture, &cluster, "0").await?;
    let updated = continue_archive(&cluster).await?;
    check_dump(&fixture, &cluster).await?;
    cluster.finish().await?;

    check_restore(&fixture, "updated", &[], &updated).await
}

/// These servers had one port for everything. Its address is their peer address now.
#[tokio::test(flavor = "multi_thread")]
async fn the_data_directories_of_2710920_open_whole() -> Result<()> {
    let fixture = Fixture::unpack("2710920")?;
    let cluster = fixture.start(&MEMBERS)?;
    check_cluster(&fixture, &cluster, "0").await?;
    cluster.finish().await
}

/// Checks what the three servers have, and that they work as a cluster.
async fn check_cluster(fixture: &Fixture, cluster: &Cluster, verify_interval: &str) -> Result<()> {
    cluster.wait_settled().await?;
    let expected = entries(fixture, "at-end.jsonl")?;
    for name in MEMBERS {
        let arguments = ["scan", "-o", "json", "--read-from", "endpoints", "--endpoints", cluster.address(name)];
        ensure!(parse_entries(&understudy(&arguments).await?)? == expected, "{name} has other data");
        ensure!(!cluster.data_dir(name).join("damaged").exists(), "{name} has set its data aside");
        // An upstream that is still starting gives several possible reasons, among them a seed.
        let is_seed = |line: &str| line.contains("seed") && !line.contains("cannot stream from the upstream");
        ensure!(!cluster.log(name).lines().any(is_seed), "{name} was seeded");
    }

    let again = json_at(cluster, &["put", "once", "1", "--if-absent", "--request-id", REQUEST_ID])?;
    ensure!(again["already_done"] == true, "the request id is forgotten: {again}");
    let setting = json_at(cluster, &["config", "show", "max_wal_senders"])?;
    ensure!(setting[0]["value"] == "7", "{setting}");

    let finished = json_at(cluster, &["finish-upgrade"])?;
    ensure!(finished["cluster_version"] == ClusterVersion::NEWEST.get(), "{finished}");
    ensure!(finished["already_done"] == false, "the way back was closed");
    at(cluster, &["switchover"]).await?;
    at(cluster, &["put", "updated", "1"]).await?;
    crate::storage::verify::check_upgraded(cluster, verify_interval).await
}

async fn check_backups(flags: &[&str], labels: &[&str]) -> Result<()> {
    understudy(&[&["backup", "verify", "--from", REPOSITORY], flags].concat()).await?;

    let list = understudy(&[&["backup", "list", "--from", REPOSITORY, "-o", "json"], flags].concat()).await?;
    let list: Value = serde_json::from_str(&list)?;
    let backups = list["backups"].as_array().context("a list of backups")?;
    let found: Vec<&str> = backups.iter().filter_map(|backup| backup["label"].as_str()).collect();
    ensure!(found == labels, "{list}");
    Ok(())
}

/// Archives the restore point `updated`, and returns the entries there. Its restore needs an old backup, old WAL and new WAL.
async fn continue_archive(cluster: &Cluster) -> Result<Vec<Value>> {
    let entries = scan(cluster, &[]).await?;
    let end = json_at(cluster, &["restore-point", "updated"])?["position"]["lsn"].as_u64().context("an LSN")?;
    at(cluster, &["wal", "switch"]).await?;

    let is_archived = |view: &View| (view.primary()?.archive.as_ref()?.reached_lsn >= end).then_some(());
    cluster.wait_for("the new WAL in the archive", WAIT_MAX, is_archived).await?;
    at(cluster, &["backup", "verify"]).await?;
    Ok(entries)
}

/// Loads the dump under the prefix `loaded/`.
async fn check_dump(fixture: &Fixture, cluster: &Cluster) -> Result<()> {
    at(cluster, &["load", &fixture.path("dump.jsonl"), "--prefix", "loaded/"]).await?;

    let loaded = scan(cluster, &["--prefix", "loaded/"]).await?;
    let dumped = entries(fixture, "at-end.jsonl")?;
    let values = |entries: &[Value]| -> Vec<_> {
        entries.iter().map(|entry| (entry["value"].clone(), entry["value_base64"].clone())).collect()
    };
    ensure!(values(&loaded) == values(&dumped), "the loaded dump differs");
    Ok(())
}

async fn check_restore(fixture: &Fixture, point: &str, flags: &[&str], expected: &[Value]) -> Result<()> {
    // A paused restore makes no new cluster, which would archive into the repository.
    let server = restore(fixture, point, &[&["--then", "pause"], flags].concat()).await?;
    ensure!(scan(&server, &["--eventual", "--timeout", "60s"]).await? == expected, "restore {point} has other data");
    server.finish().await
}

/// Restores up to a restore point, and starts a server on the result.
async fn restore(fixture: &Fixture, point: &str, flags: &[&str]) -> Result<Cluster> {
    let dir = fixture.path(point);
    understudy(&[&["restore", "--from", REPOSITORY, "--data-dir", &dir, "--to-name", point], flags].concat()).await?;
    fixture.start(&[point])
}

/// Reads the output of a scan by the released binary.
fn entries(fixture: &Fixture, name: &str) -> Result<Vec<Value>> {
    parse_entries(&fixture.read(name)?)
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
