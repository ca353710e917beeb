//! `verify` finds values that were changed in the store of a stopped node, and `members reseed` replaces them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::process::server_binary;
use cluster_tests::verify;
use cluster_tests::view::View;
use cluster_tests::wait::eventually;
use serde_json::{Value, json};
use tokio::process::Command;
use understudy_api::v1;
use understudy_api::v1::verification_client::VerificationClient;
use understudy_net::Dialer;
use understudy_store::{KeyRange, PageLimit, RocksConfig, RocksStore, Scan, ScanEntry, Space, Store};
use understudy_types::{Lsn, Position, SystemId};
use understudy_wal::{CommitRecord, DecodedRecord, Op, Record};

use crate::backup::archive::Archive;
use crate::backup::recovery::understudy;
use crate::membership::members::{at, refused_at};
use crate::steps;

/// An upgraded cluster has the same data on all members, and the schedule with which it was created.
pub async fn check_upgraded(cluster: &Cluster, verify_interval: &str) -> Result<()> {
    let setting: Value =
        serde_json::from_str(&at(cluster, &["config", "show", "verify_interval", "-o", "json"]).await?)?;
    ensure!(setting[0]["value"] == verify_interval, "{setting}");
    verify::all_members(cluster).await
}

/// Writes the store anew, with valid checksums, but with another value for `changed_key` and with one more system key.
fn tamper(data_dir: &Path, system_id: SystemId, changed_key: &str) -> Result<()> {
    let config = RocksConfig::new(data_dir.join("store"), system_id);
    let store = RocksStore::open(&config)?;
    let applied = store.applied();

    let mut commits: BTreeMap<Position, CommitRecord> = BTreeMap::new();
    for space in [Space::System, Space::User] {
        let scan =
            Scan { space, ..Scan::new(KeyRange::default(), PageLimit { entries_max: 1_000, bytes_max: 1 << 20 }) };
        for ScanEntry { key, value, version, meta } in store.snapshot(applied.lsn).scan(&scan)?.entries {
            let commit = commits.entry(version).or_default();
            let ops = if space == Space::User { &mut commit.ops } else { &mut commit.system };
            ops.push(Op::Put { value: if key == changed_key { "wrong".into() } else { value }, key, meta });
        }
    }
    commits.entry(applied).or_default().system.push(Op::put("stray".into(), "1".into()));
    drop(store);

    let record = |(at, commit): (Position, CommitRecord)| DecodedRecord {
        start: at.lsn,
        end: at.lsn,
        timeline: at.timeline,
        time_us: 0,
        record: Record::Commit(commit),
    };
    fs::remove_dir_all(&config.dir)?;
    let store = RocksStore::open(&config)?;
    store.apply(&commits.into_iter().map(record).collect::<Vec<_>>())?;
    store.flush()?;
    Ok(())
}

/// The output of a command that must end with `code`.
async fn exits_with(code: i32, cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let output = Command::new(server_binary()?)
        .args(["--endpoints", &cluster.endpoints().join(",")])
        .args(arguments)
        .output()
        .await?;
    ensure!(output.status.code() == Some(code), "{arguments:?}: {output:?}");
    let text = String::from_utf8(output.stdout)?;
    println!("{arguments:?}:\n{text}");
    Ok(text)
}

pub async fn wait_for_reseed(cluster: &Cluster, name: &str) -> Result<()> {
    let is_kept = || cluster.data_dir(name).join("damaged/store").exists();
    let has_ended =
        |view: &View| (is_kept() && view.answers().all(|(_, status)| status.reseed.is_empty())).then_some(());
    cluster.wait_for("the end of the seed", WAIT_MAX, has_ended).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_value_is_reported_until_its_member_is_seeded_again() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    for key in ["k1", "k2", "k3"] {
        at(&cluster, &["put", key, "right", "--ttl", "1h"]).await?;
    }
    exits_with(0, &cluster, &["verify"]).await?;

    let primary = cluster.wait_settled().await?;
    let victim = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let system_id: SystemId = cluster.client(&primary, WAIT_MAX).status().await?.system_id.parse()?;
    cluster.stop_node(&victim).await?;
    ensure!(exits_with(1, &cluster, &["verify"]).await?.contains(&format!("not compared: {victim}")));
    refused_at(&cluster, &["members", "reseed", &victim], "is unreachable").await?;
    tamper(cluster.data_dir(&victim), system_id, "k2")?;
    cluster.start_node(&victim)?;

    // The schedule finds the difference.
    at(&cluster, &["config", "set", "verify_interval=1s"]).await?;
    let found = |view: &View| view.primary()?.verification.clone()?.difference;
    ensure!(cluster.wait_for("the difference", WAIT_MAX, found).await?.members == [victim.as_str()]);
    at(&cluster, &["config", "set", "verify_interval=0"]).await?;

    // The result survives a change of the primary, and the primary is not right by its role.
    cluster.wait_settled().await?;
    at(&cluster, &["switchover", "--to", &victim]).await?;
    cluster.wait_settled().await?;
    let repair = format!("understudy members reseed {victim}");
    ensure!(exits_with(0, &cluster, &["status"]).await?.contains(&format!("the data of {victim} differs")));
    ensure!(exits_with(3, &cluster, &["doctor"]).await?.contains(&repair));
    let printed = exits_with(3, &cluster, &["verify"]).await?;
    ensure!(printed.contains(&repair), "{printed}");
    ensure!(printed.contains(&format!("get k2 --eventual --endpoints {}", cluster.address(&victim))), "{printed}");

    let report: Value = serde_json::from_str(&exits_with(3, &cluster, &["verify", "-o", "json"]).await?)?;
    let ranges = report["ranges"].as_array().context("ranges")?.iter();
    let ranges: Value = ranges.map(|range| json!([range["system"], range["first_key"], range["last_key"]])).collect();
    ensure!(ranges == json!([[true, "stray", "stray"], [false, "k2", "k2"]]), "{report}");

    // The order survives a crash of its member.
    exits_with(0, &cluster, &["members", "reseed", &victim]).await?;
    cluster.kill9(&victim)?;
    cluster.start_node(&victim)?;
    wait_for_reseed(&cluster, &victim).await?;
    cluster.wait_settled().await?;
    exits_with(0, &cluster, &["verify"]).await?;
    ensure!(exits_with(0, &cluster, &["status"]).await?.contains("the same data on"));

    // INV-REPAIR
    let kept = RocksStore::open(&RocksConfig::new(cluster.data_dir(&victim).join("damaged/store"), system_id))?;
    ensure!(kept.get(b"k2", kept.applied().lsn)?.context("the old value")?.value == "wrong");
    drop(kept);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_an_outvoted_member_reaches_no_dump_no_restore_and_no_undo() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let archive = Archive::begin(&cluster).await?;
    at(&cluster, &["put", "price", "right"]).await?;
    let backup = async |cluster: &Cluster| -> Result<Value> {
        Ok(serde_json::from_str(&at(cluster, &["backup", "create", "-o", "json"]).await?)?)
    };
    let victim = backup(&cluster).await?["node"].as_str().context("a node")?.to_owned();
    at(&cluster, &["put", "other", "1"]).await?;
    exits_with(0, &cluster, &["verify"]).await?;

    let system_id: SystemId = cluster.client(&victim, WAIT_MAX).status().await?.system_id.parse()?;
    cluster.stop_node(&victim).await?;
    tamper(cluster.data_dir(&victim), system_id, "price")?;
    cluster.start_node(&victim)?;
    cluster.wait_settled().await?;
    let wrong = backup(&cluster).await?;
    ensure!(wrong["node"] == victim.as_str(), "{wrong}");
    let deleted: Value = serde_json::from_str(&at(&cluster, &["delete", "other", "-o", "json"]).await?)?;
    exits_with(3, &cluster, &["verify"]).await?;

    // The cluster marks the last backup, and replaces it.
    eventually("a backup of another member", async || {
        let list: Value = serde_json::from_str(&at(&cluster, &["backup", "list", "-o", "json"]).await?)?;
        let backups = list["backups"].as_array().context("backups")?;
        let marks: Vec<bool> = backups.iter().map(|backup| backup["problem"] != "").collect();
        ensure!(marks == [false, false, true, false] && backups[3]["node"] != victim.as_str(), "{list}");
        Ok(())
    })
    .await?;
    refused_at(&cluster, &["backup", "verify"], "may have wrong data").await?;
    for _ in 0..4 {
        ensure!(!at(&cluster, &["dump"]).await?.contains("wrong"));
    }

    archive.wait_complete(&cluster).await?;
    let dir = cluster.dir().join("copy").display().to_string();
    let moment = &Lsn::new(deleted["position"]["lsn"].as_u64().context("a position")?).to_string();
    understudy(&[
        "restore",
        "--from",
        &archive.url(),
        "--data-dir",
        &dir,
        "--no-archive",
        "--to-lsn",
        moment,
        "--exclusive",
    ])
    .await?;
    ensure!(understudy(&["dump", "--data-dir", &dir]).await?.contains("right"));

    at(&cluster, &["config", "set", "history_retention=1s"]).await?;
    // An undo holds the history, so only a read can wait for its end.
    eventually("the history to end", async || {
        at(&cluster, &["put", "busy", "1"]).await?;
        refused_at(&cluster, &["get", "price", "--at", moment], "").await
    })
    .await?;
    let preview = at(&cluster, &["undo", moment, "-o", "json"]).await?;
    let plan: Value = serde_json::from_str(preview.lines().last().context("a summary")?)?;
    let source = plan["source"].as_str().and_then(|source| source.strip_prefix("backup "));
    ensure!(source.is_some_and(|id| wrong["id"] != id), "{plan}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_standby_and_a_witness_raise_no_alarm() -> Result<()> {
    let options = Options { listed: Some(0), ..Options::default() };
    let delayed = options.names[1].clone();
    let witness = options.names[2].clone();
    let options = options.node(&delayed, &["--recovery-min-apply-delay", "1h"]).node(&witness, &["--witness"]);
    let mut cluster = Cluster::start(&options).await?;
    at(&cluster, &["put", "key", "value"]).await?;

    let report: Value = serde_json::from_str(&exits_with(0, &cluster, &["verify", "-o", "json"]).await?)?;
    let why = "is delayed by 1h; a longer --wait includes it";
    ensure!(report["skipped"] == json!([{ "name": delayed, "why": why, "expected": true }]), "{report}");

    cluster.kill9(&delayed)?;
    ensure!(exits_with(1, &cluster, &["verify"]).await?.contains(&format!("{delayed} is unreachable")));
    cluster.start_node(&delayed)?;
    cluster.wait_settled().await?;

    // An ordered seed does not wait for the delay.
    at(&cluster, &["members", "reseed", &delayed]).await?;
    wait_for_reseed(&cluster, &delayed).await?;
    verify::all_members(&cluster).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_order_can_be_cancelled_when_its_only_source_has_failed() -> Result<()> {
    let options = Options::default();
    let witness = options.names[2].clone();
    let mut cluster = Cluster::start(&options.node(&witness, &["--witness"])).await?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.with_data().into_iter().find(|name| *name != primary).context("a standby")?;
    at(&cluster, &["put", "key", "value"]).await?;

    at(&cluster, &["members", "reseed", &standby]).await?;
    cluster.kill9(&primary)?;
    let mut at_witness = VerificationClient::new(steps::channel(&Dialer::default(), cluster.address(&witness))?);
    at_witness.reseed(v1::ReseedRequest { name: standby, cancel: true, ..Default::default() }).await?;
    let order = cluster.client(&witness, WAIT_MAX).status().await?.reseed;
    ensure!(order.is_empty(), "{order}");

    cluster.start_node(&primary)?;
    cluster.wait_settled().await?;
    verify::all_members(&cluster).await?;
    cluster.finish().await
}
