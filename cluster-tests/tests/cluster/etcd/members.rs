//! What the services Cluster and Maintenance say about members that are not ordinary and well.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::disk::SmallDisk;
use cluster_tests::etcd::post;
use cluster_tests::wait::eventually;
use serde_json::{Value, json};

use super::port::{Curl, alone};
use super::program::ensure_failed;

#[tokio::test(flavor = "multi_thread")]
async fn clients_get_the_advertised_urls_of_the_members_with_current_data() -> Result<()> {
    let options = Options::default().etcd()?.node("n1", &["--etcd-advertise", "db.invalid:2379"]);
    let options = options.node("n2", &["--recovery-min-apply-delay", "1h"]).node("n3", &["--witness"]);
    let mut cluster = Cluster::prepare(&options)?;
    cluster.start_all()?;
    for name in cluster.names() {
        eventually("the list of members", async || {
            let list = post(cluster.etcd_address(&name), "/v3/cluster/member/list", &json!({})).await?;
            let members = list["members"].as_array().context("no members")?;
            let urls = |name: &str| members.iter().find(|member| member["name"] == name).map(|it| &it["clientURLs"]);
            let (advertised, none) = (json!(["http://db.invalid:2379"]), Value::Null);
            ensure!(["n1", "n2", "n3"].map(urls) == [Some(&advertised), Some(&none), Some(&none)], "{name}: {list}");
            Ok(())
        })
        .await?;
    }

    let of_witness = post(cluster.etcd_address("n3"), "/v3/maintenance/status", &json!({})).await?;
    ensure!(of_witness["dbSize"] == "1", "{of_witness}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_full_disk_raises_the_alarm_of_etcd_until_there_is_space() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = SmallDisk::for_test(&dir.path().join("n1"), 512 << 20)?;
    let options = Options { dir: Some(dir.path().to_owned()), disk_reserve: Some(64 << 20), ..alone()? };
    let cluster = Cluster::start(&options).await?;
    let http = Curl::new(cluster.etcd_url("n1"));
    let call = async |path: &str, body: &Value| post(cluster.etcd_address("n1"), &format!("/v3/{path}"), body).await;
    let (key, nothing) = (json!({ "key": "YQ==" }), json!({}));
    call("kv/put", &key).await?;

    disk.fill(24 << 20)?;
    eventually("the alarm", async || {
        let alarms = call("maintenance/alarm", &nothing).await?;
        ensure!(alarms["alarms"][0]["alarm"] == "NOSPACE", "{alarms}");
        Ok(())
    })
    .await?;
    ensure_failed(call("kv/put", &key).await, "etcdserver: mvcc: database space exceeded")?;
    ensure!(call("kv/range", &key).await?["count"] == "1");
    let deleted = call("kv/deleterange", &key).await?;
    ensure!(deleted["deleted"] == "1", "{deleted}");
    call("kv/compaction", &json!({ "revision": deleted["header"]["revision"] })).await?;
    let status = call("maintenance/status", &nothing).await?;
    ensure!(status["errors"][0].as_str().is_some_and(|error| error.contains("alarm:NOSPACE")), "{status}");
    ensure!(http.json("/health", None, 503).await?["reason"] == "ALARM NOSPACE");
    http.json("/health?exclude=NOSPACE", None, 200).await?;
    ensure_failed(call("maintenance/alarm", &json!({ "action": "DEACTIVATE" })).await, "free some space")?;

    disk.give_back()?;
    eventually("the end of the alarm", async || http.json("/health", None, 200).await.map(drop)).await?;
    call("kv/put", &key).await?;
    ensure!(call("maintenance/alarm", &nothing).await?["alarms"].is_null());
    cluster.finish().await
}
