//! Expiry, leases and prepared transactions are carried by every way of copying data: restores, `recover`, dumps and seeds.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::ports;
use serde_json::{Value, json};
use understudy_api::v1;
use understudy_api::v1::kv_client::KvClient;
use understudy_client::{Client, Commit, Keys, LeaseId, Reason, Scan, Step, Txn, Watch};
use understudy_types::ClusterVersion;

use crate::api::client_api::reason_at_deadline;
use crate::backup::archive::Archive;
use crate::backup::recovery::{elsewhere, understudy};
use crate::membership::members::{at, recover};
use crate::operations::tracing::{get, sample};
use crate::replication::seeding::{SEEDED, hold_slot, options_with_little_wal, stop_n3_until_its_wal_is_removed};

const HOUR: Duration = Duration::from_secs(3_600);

async fn connect(endpoints: Vec<String>) -> Result<Client> {
    Ok(Client::connect(endpoints, understudy_client::Options::default()).await?)
}

/// Writes a key with a TTL and a key with a lease, and prepares a third one. `name` is their prefix, and the global id.
async fn write(client: &Client, name: &str) -> Result<LeaseId> {
    let lease = client.grant_lease(HOUR).await?;
    let put = |key: &str| Step::put(format!("{name}/{key}"), key.to_owned());
    client.txn(Txn::new().then(put("ttl").ttl(HOUR)).then(put("leased").lease(lease))).await?;
    client.prepare(&name.parse()?, Txn::new().then(put("prepared"))).await?;
    Ok(lease)
}

/// The keys with this prefix, each with its value and whether it has most of an hour left.
async fn content(client: &Client, prefix: &str) -> Result<Vec<String>> {
    let (mut scan, mut all) = (client.scan(Scan::prefix(prefix.to_owned())).await?, Vec::new());
    while let Some(item) = scan.next_item().await.transpose()? {
        let expiry = match item.info.context("no metadata")?.ttl {
            None => "never",
            Some(ttl) if (HOUR / 2..=HOUR + Duration::from_secs(1)).contains(&ttl) => "hour",
            Some(_) => "wrong",
        };
        all.push(format!("{}={} {expiry}", item.key[prefix.len()..].escape_ascii(), item.value.escape_ascii()));
    }
    Ok(all)
}

/// Checks that what [`write`] has made is there, and still works.
async fn check(client: &Client, name: &str, lease: LeaseId) -> Result<()> {
    let prefix = format!("{name}/");
    assert_eq!(content(client, &prefix).await?, ["leased=leased hour", "ttl=ttl hour"]);
    let blocked = || Commit::new().put(format!("{name}/prepared"), "other").deadline(Duration::from_secs(1));
    assert_eq!(reason_at_deadline(async || client.commit(blocked()).await).await?, Some(Reason::KeyLocked));
    client.commit_prepared(&name.parse()?).await?;
    client.keep_alive(lease).await?;
    client.revoke_lease(lease).await?;
    assert_eq!(content(client, &prefix).await?, ["prepared=prepared never", "ttl=ttl hour"]);
    Ok(())
}

async fn wait_until_gone(client: &Client, key: &'static str) -> Result<()> {
    let read = client.get(key).await?;
    if read.found.is_some() {
        let mut changes = client.watch(Watch::new(Keys::key(key)).after(read.position)).await?;
        let event = tokio::time::timeout(WAIT_MAX, changes.next()).await.context("the key does not expire")?;
        ensure!(event.context("the watch has ended")??.changes[0].value.is_none(), "the key was not deleted");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_and_recovered_clusters_have_expiry_leases_and_prepared_transactions() -> Result<()> {
    let http = format!("127.0.0.1:{}", ports::free(1)?[0]);
    let alone = Options { names: vec!["n1".to_owned()], ..Options::default() };
    let mut cluster = Cluster::start(&alone.node("n1", &["--http-listen", &http])).await?;
    let (archive, client) = (Archive::begin(&cluster).await?, connect(cluster.endpoints()).await?);
    let in_backup = write(&client, "backup").await?;
    at(&cluster, &["backup", "create"]).await?;
    let in_wal = write(&client, "wal").await?;
    let (_, metrics) = get(&http, "/metrics").await?;
    let shown =
        ["understudy_prepared_transactions", "understudy_transactions_total"].map(|name| sample(&metrics, name));
    assert_eq!(shown, [Some(2.0), Some(4.0)]);
    let status: Value = serde_json::from_str(&at(&cluster, &["status", "-o", "json"]).await?)?;
    assert_eq!(status["prepared"]["oldest_global_id"], "backup");
    client.put_with_ttl("soon", "", Duration::from_secs(4)).await?;
    at(&cluster, &["wal", "switch"]).await?;
    archive.wait_complete(&cluster).await?;
    cluster.kill9("n1")?;

    let mut copy = elsewhere(&[])?;
    let (url, dir) = (archive.url(), copy.data_dir("s").display().to_string());
    let restore = ["restore", "--from", &url, "--data-dir", &dir, "--no-archive"];
    let paused: Value =
        serde_json::from_str(&understudy(&[&restore[..], &["--then", "pause", "-o", "json"]].concat()).await?)?;
    assert_eq!([0, 1].map(|index| &paused["prepared"][index]["global_id"]), ["backup", "wal"]);
    let text = understudy(&restore).await?;
    ensure!(text.contains("\n  backup, prepared at 2") && text.contains("\n  wal, prepared at 2"), "{text}");
    copy.exclude("t");
    copy.start_node("s")?;
    recover(&mut cluster, "n1").await?;
    for address in [copy.address("s"), cluster.address("n1")] {
        let client = connect(vec![address.to_owned()]).await?;
        tokio::try_join!(check(&client, "backup", in_backup), check(&client, "wal", in_wal))?;
        wait_until_gone(&client, "soon").await?;
    }
    copy.finish().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_sets_the_remaining_times_of_a_dump() -> Result<()> {
    let cluster = Cluster::start(&Options { names: vec!["n1".to_owned()], ..Options::default() }).await?;
    let client = connect(cluster.endpoints()).await?;
    write(&client, "a").await?;
    client.put("a/plain", "plain").await?;
    let dump = at(&cluster, &["dump"]).await?;
    ensure!(
        dump.starts_with("{\"dump_format\":1,") && dump.contains("\n{\"key\":\"a/plain\",\"value\":\"plain\"}\n"),
        "{dump}"
    );
    let file = cluster.dir().join("records.jsonl").display().to_string();
    let load = async |text: &str, flags: &[&str]| {
        std::fs::write(&file, text)?;
        let summary: Value =
            serde_json::from_str(&at(&cluster, &[&["load", &file, "-o", "json"], flags].concat()).await?)?;
        anyhow::Ok(json!([summary["acknowledged"], summary["skipped"]]))
    };
    assert_eq!(load(&dump, &["--prefix", "copy/"]).await?, json!([3, 0]));
    assert_eq!(content(&client, "copy/a/").await?, ["leased=leased hour", "plain=plain never", "ttl=ttl hour"]);
    load(&at(&cluster, &["scan", "--prefix", "a/", "-o", "json"]).await?, &["--prefix", "scanned/"]).await?;
    assert_eq!(content(&client, "scanned/a/").await?, ["leased=leased hour", "plain=plain never", "ttl=ttl hour"]);

    let twice = r#"{"key":"a","value":"1","ttl_ms":3600000} {"key":"a","value":"2"}
                   {"key":"b","value":"1"} {"key":"b","value":"2","ttl_ms":3600000}"#;
    for (prefix, flags, counts, expected) in [
        ("single/", &["--batch", "1"][..], [4, 0], ["a=2 never", "b=2 hour"]),
        ("batch/", &[], [4, 0], ["a=2 never", "b=2 hour"]),
        ("absent/", &["--if-absent"], [2, 2], ["a=1 hour", "b=1 never"]),
    ] {
        assert_eq!(load(twice, &[&["--prefix", prefix], flags].concat()).await?, json!(counts));
        assert_eq!(content(&client, prefix).await?, expected);
    }
    let locked = load(r#"{"key":"a/prepared","value":""}"#, &["--if-absent", "--timeout", "1s"]).await;
    ensure!(locked.is_err(), "a locked key does not exist, so it is not skipped: {locked:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seeded_node_serves_a_watch_from_before_its_seed_and_has_everything_as_primary() -> Result<()> {
    let mut cluster = Cluster::start(&options_with_little_wal()).await?;
    stop_n3_until_its_wal_is_removed(&mut cluster).await?;
    at(&cluster, &["config", "set", "max_slot_wal_keep_size=1GiB"]).await?;
    let client = connect(cluster.endpoints()).await?;
    let before = client.put("before", "").await?.position;
    let lease = write(&client, "seed").await?;
    for number in 0..3 {
        client.put("later", number.to_string()).await?;
        at(&cluster, &["wal", "switch"]).await?;
    }
    let primary = cluster.wait_for("a primary", WAIT_MAX, |view| view.writable_primary()).await?;
    let refused =
        hold_slot(&cluster, &primary, SEEDED, ClusterVersion::new(7)).await.err().context("an old node is seeded")?;
    ensure!(refused.to_string().contains("runs a release before 0.7.0"), "{refused}");

    cluster.start_node(SEEDED)?;
    cluster.wait_rejoined(SEEDED, WAIT_MAX).await?;
    ensure!(cluster.log(SEEDED).contains("the seed is complete"), "n3 was not seeded");
    let mut node = KvClient::connect(format!("http://{}", cluster.address(SEEDED))).await?;
    let request = v1::WatchRequest {
        keys: vec![Keys::prefix("seed/").into()],
        after: Some(before.into()),
        return_previous: false,
    };
    let mut changes = node.watch(request).await?.into_inner();
    let mut keys = Vec::new();
    while keys.is_empty() {
        keys.extend(
            changes.message().await?.context("the watch has ended")?.changes.into_iter().map(|change| change.key),
        );
    }
    keys.sort();
    assert_eq!(keys, ["seed/leased", "seed/ttl"]);
    drop(changes);
    at(&cluster, &["switchover", "--to", SEEDED]).await?;
    check(&client, "seed", lease).await?;
    cluster.finish().await
}
