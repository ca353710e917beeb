//! The objects of kube-apiserver go from etcd to Understudy and back, each time by a snapshot.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster_tests::cluster::Cluster;
use cluster_tests::etcd::{RealEtcd, post};
use cluster_tests::requires::tool;
use cluster_tests::wait::until;
use serde_json::json;
use tokio::process::Command;
use tonic::transport::Channel;
use understudy_etcd_api::etcdserverpb as pb;
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd_api::mvccpb::KeyValue;

use super::api_server::{ApiServer, Kind, resource_version};
use crate::etcd::port::alone;
use crate::etcd::program::{ensure_failed, run};
use crate::membership::members::at;

struct Content {
    revision: i64,
    keys: Vec<KeyValue>,
    ttls: BTreeMap<i64, i64>,
}

impl Content {
    /// Waits until the short leases of events have ended, so that nothing changes any more.
    async fn of(address: &str) -> Result<Self> {
        let channel = Channel::from_shared(format!("http://{address}"))?.connect().await?;
        let mut leases = LeaseClient::new(channel.clone());
        let ttls = until("the end of short leases", async || {
            let mut ttls = BTreeMap::new();
            for pb::LeaseStatus { id } in leases.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases {
                let lease = leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }).await?;
                ttls.insert(id, lease.into_inner().granted_ttl);
            }
            Ok(ttls.values().all(|ttl| *ttl >= 600).then_some(ttls))
        })
        .await?;

        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let found = KvClient::new(channel).range(all).await?.into_inner();
        Ok(Self { revision: found.header.context("no header")?.revision, keys: found.kvs, ttls })
    }

    fn without_revisions(&self) -> Vec<(&Bytes, &Bytes, i64)> {
        self.keys.iter().map(|entry| (&entry.key, &entry.value, entry.lease)).collect()
    }
}

async fn snapshot(binary: &Path, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(binary);
    command.arg("snapshot").args(arguments);
    run(command, "").await
}

/// Leaves a lease with a key, and one without.
async fn add_leases(address: &str, id: i64, key: &str) -> Result<()> {
    for id in [id, id + 1] {
        post(address, "/v3/lease/grant", &json!({ "ID": id, "TTL": 600 + id })).await?;
    }
    post(address, "/v3/kv/put", &json!({ "key": key, "lease": id })).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.5, kube-apiserver"]
async fn objects_move_from_etcd_and_back_by_snapshots() -> Result<()> {
    let api_server = tool("kube-apiserver", "UNDERSTUDY_KUBE_APISERVER")?;
    let cluster = Cluster::start(&alone()?).await?;
    let dir = cluster.dir().to_owned();
    let first = RealEtcd::reference(&dir.join("first")).await?;
    let [etcdctl, etcdutl] = ["etcdctl", "etcdutl"].map(|name| first.launches[0].binary.with_file_name(name));
    let [there, back, member_file, restored] = ["there.db", "back.db", "first/e0/member/snap/db", "second/e0"]
        .map(|name| dir.join(name).display().to_string());

    let api = ApiServer::start_on(&api_server, dir.join("api"), &first.urls()).await?;
    api.create_all(Kind::ConfigMap, &["changed", "early", "late"].map(str::to_owned)).await?;
    api.kubectl(&["label", "configmap", "changed", "in=etcd"]).await?;
    api.kubectl(&["delete", "configmap", "early"]).await?;
    drop(api);
    add_leases(&first.addresses[0], 10, "YQ==").await?;
    let original = Content::of(&first.addresses[0]).await?;
    snapshot(&etcdctl, &["save", &there, "--endpoints", &first.addresses[0]]).await?;
    ensure_failed(at(&cluster, &["import", "etcd", "--snapshot", &member_file]).await, "etcd is using the file")?;
    drop(first);

    let ours = cluster.etcd_address("n1");
    for file in [&there, &member_file] {
        at(&cluster, &["put", "stray", "1"]).await?;
        at(&cluster, &["import", "etcd", "--replace", "--snapshot", file]).await?;
        let imported = Content::of(ours).await?;
        ensure!(imported.without_revisions() == original.without_revisions(), "the keys of {file} differ");
        assert_eq!(imported.ttls, original.ttls);
        ensure!(imported.keys.iter().all(|entry| entry.create_revision > original.revision));
    }

    let api = ApiServer::start(&api_server, &cluster).await?;
    api.kubectl(&["label", "configmap", "changed", "--overwrite", "in=understudy"]).await?;
    let created = resource_version(&api.send("create", &Kind::Secret.object("new")).await?)?;
    add_leases(ours, 20, "Yg==").await?;
    api.kubectl(&["delete", "configmap", "late"]).await?;
    drop(api);
    let changed = Content::of(ours).await?;
    snapshot(&etcdctl, &["save", &back, "--endpoints", ours]).await?;
    snapshot(&etcdutl, &["status", &back]).await?;
    snapshot(&etcdutl, &["restore", &back, "--data-dir", &restored]).await?;

    let second = RealEtcd::reference(&dir.join("second")).await?;
    let returned = Content::of(&second.addresses[0]).await?;
    ensure!(returned.keys == changed.keys, "the keys differ after the way back");
    assert_eq!(returned.ttls, changed.ttls);
    ensure!(returned.revision >= changed.revision);
    let old = json!({ "key": "YQ==", "revision": created });
    ensure_failed(post(&second.addresses[0], "/v3/kv/range", &old).await, "compacted")?;
    post(&second.addresses[0], "/v3/lease/revoke", &json!({ "ID": 20 })).await?;
    assert_eq!(Content::of(&second.addresses[0]).await?.keys.len(), changed.keys.len() - 1);
    cluster.finish().await
}
