//! kube-apiserver stores its objects in Understudy, through failovers and a restore.
//!
//! The API server answers for config maps from its watch cache. For secrets the cache is off, so that every page of a list
//! and every watch reaches the store.

mod api_server;
mod round_trip;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::etcd;
use cluster_tests::requires::tool;
use cluster_tests::wait::{eventually, until};
use serde_json::{Value, json};
use tokio::sync::watch;
use understudy_types::WatchExt;

use self::api_server::{ApiServer, Kind, Watcher, name, names, resource_version};
use super::program::ensure_failed;
use crate::backup::archive::Archive;
use crate::backup::recovery;
use crate::backup::wal::understudy;

const KINDS: [Kind; 2] = [Kind::ConfigMap, Kind::Secret];
const RESTORE_POINT: &str = "before the mistake";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver"]
async fn kube_apiserver_works_through_failovers_and_a_restore() -> Result<()> {
    let binary = tool("kube-apiserver", "UNDERSTUDY_KUBE_APISERVER")?;
    let mut cluster = etcd::cluster().await?;
    let mut api = ApiServer::start(&binary, &cluster).await?;
    let first = resource_version(&api.get(Kind::Secret, "").await?)?;
    for kind in KINDS {
        update_and_delete(&api, kind).await.with_context(|| format!("{kind:?}"))?;
        list_in_pages(&api, kind).await.with_context(|| format!("{kind:?}"))?;
    }
    let_an_event_expire(&api).await?;
    fail_over(&api, &mut cluster).await?;
    let old_list = format!("resourceVersion={first}&resourceVersionMatch=Exact");
    eventually("a compaction", async || ensure_failed(api.get(Kind::Secret, &old_list).await, "(Expired)")).await?;
    let restored = restore(&api, &mut cluster).await?;
    restart_with_large_secrets(&mut api).await?;
    drop(api);
    restored.finish().await?;
    cluster.finish().await
}

async fn update_and_delete(api: &ApiServer, kind: Kind) -> Result<()> {
    let mut watcher = api.watch(kind).await?;
    let created = api.send("create", &kind.object("one")).await?;
    ensure_failed(api.send("create", &kind.object("one")).await, "(AlreadyExists)")?;
    let with_color = |color: &str| {
        let mut object = created.clone();
        object["metadata"]["labels"] = json!({ "color": color });
        object
    };
    let updated = api.send("replace", &with_color("green")).await?;
    ensure!(resource_version(&updated)? > resource_version(&created)?, "{updated} after {created}");
    ensure_failed(api.send("replace", &with_color("red")).await, "(Conflict)")?;
    api.kubectl(&["delete", kind.resource(), "one"]).await?;
    ensure_failed(api.kubectl(&["get", kind.resource(), "one"]).await, "(NotFound)")?;
    for (change, color) in [("ADDED", Value::Null), ("MODIFIED", json!("green")), ("DELETED", json!("green"))] {
        let object = watcher.expect(change, "one").await?;
        ensure!(object["metadata"]["labels"]["color"] == color, "{change}: {object}");
    }
    Ok(())
}

async fn list_in_pages(api: &ApiServer, kind: Kind) -> Result<()> {
    let all: Vec<String> = (0..7).map(|number| format!("page-{number}")).collect();
    api.create_all(kind, &all).await?;
    let first = api.get(kind, "limit=3").await?;
    ensure!(names(&first) == all[..3] && first["metadata"]["remainingItemCount"] == 4, "{first}");
    // Later pages show the same moment as the first one.
    api.kubectl(&["delete", kind.resource(), "page-4"]).await?;
    let token = first["metadata"]["continue"].as_str().context("a token")?;
    let second = api.get(kind, &format!("limit=3&continue={token}")).await?;
    ensure!(names(&second) == all[3..6] && second["metadata"]["remainingItemCount"] == 1, "{second}");
    ensure!(resource_version(&second)? == resource_version(&first)?, "{second} after {first}");
    let listed = api.kubectl(&["get", kind.resource(), "--chunk-size=2", "--output=name"]).await?;
    ensure!(listed.lines().count() == 6 && !listed.contains("page-4"), "{listed}");
    Ok(())
}

async fn let_an_event_expire(api: &ApiServer) -> Result<()> {
    let mut watcher = api.watch(Kind::Event).await?;
    let mut event = Kind::Event.object("brief");
    event["involvedObject"] = json!({ "kind": "Secret", "namespace": "default", "name": "one" });
    api.send("create", &event).await?;
    watcher.expect("ADDED", "brief").await?;
    watcher.expect("DELETED", "brief").await.map(drop)
}

/// Kills one primary and freezes the next, while objects are created and watched.
async fn fail_over(api: &ApiServer, cluster: &mut Cluster) -> Result<()> {
    let watchers = [api.watch(Kind::ConfigMap).await?, api.watch(Kind::Secret).await?];
    let (created, mut counted) = watch::channel(0);
    let object = |number: usize| format!("during-{number}");
    let creating = async {
        while !created.is_closed() {
            let name = object(created.get());
            for kind in KINDS {
                api.create_persistently(kind, &name).await?;
            }
            created.send_modify(|count| *count += 1);
        }
        anyhow::Ok(())
    };
    let faults = async move {
        let mut wait_more = async || {
            let count = counted.get() + 2;
            counted.wait_for(|now| *now >= count).await.map(drop)
        };
        let killed = cluster.wait_settled().await?;
        wait_more().await?;
        cluster.kill9(&killed)?;
        wait_more().await?;
        cluster.start_node(&killed)?;
        let frozen = cluster.wait_settled().await?;
        cluster.freeze(&frozen)?;
        cluster.wait_for("another primary", WAIT_MAX, |view| view.writable_primary()).await?;
        wait_more().await?;
        cluster.thaw(&frozen)?;
        cluster.wait_settled().await?;
        anyhow::Ok(wait_more().await?)
    };
    tokio::try_join!(creating, faults)?;
    let all: Vec<String> = (0..created.get()).map(object).collect();
    for (kind, watcher) in KINDS.into_iter().zip(watchers) {
        ensure_complete(api, kind, watcher, &all).await.with_context(|| format!("{kind:?}"))?;
    }
    Ok(())
}

async fn ensure_complete(api: &ApiServer, kind: Kind, mut watcher: Watcher, all: &[String]) -> Result<()> {
    for name in all {
        watcher.expect("ADDED", name).await?;
    }
    let listed: BTreeSet<String> = names(&api.get(kind, "").await?).into_iter().collect();
    ensure!(all.iter().all(|name| listed.contains(name)), "{listed:?} lacks some of {all:?}");
    Ok(())
}

/// One page of these secrets exceeds the 12 MiB that the restored node builds in memory.
async fn restart_with_large_secrets(api: &mut ApiServer) -> Result<()> {
    const SECRETS: usize = 70;
    let secrets = (0..SECRETS).map(|number| {
        let mut secret = Kind::Secret.object(&format!("large-{number}"));
        secret["stringData"] = json!({ "text": "s".repeat(200_000) });
        secret
    });
    api.create_objects(secrets).await?;

    api.restart_with_all_caches().await?;
    let listed = api.kubectl(&["get", "secrets"]).await?;
    ensure!(listed.matches("large-").count() == SECRETS, "{listed}");
    Ok(())
}

/// Replaces the cluster by its state of an earlier moment, behind the back of the API server.
async fn restore(api: &ApiServer, cluster: &mut Cluster) -> Result<Cluster> {
    let archive = Archive::begin(cluster).await?;
    understudy(cluster, &["backup", "create"])?;
    let mut earlier = Vec::new();
    for kind in KINDS {
        earlier.push(api.get(kind, "").await?["items"].take());
    }
    understudy(cluster, &["restore-point", RESTORE_POINT])?;
    let mut latest = 0;
    for kind in KINDS {
        api.kubectl(&["delete", kind.resource(), "page-0"]).await?;
        api.kubectl(&["label", kind.resource(), "page-1", "color=red"]).await?;
        latest = resource_version(&api.send("create", &kind.object("mistake")).await?)?;
    }
    archive.wait_complete(cluster).await?;
    cluster.kill9_all()?;

    let mut restored = recovery::elsewhere(&["--etcd-listen", cluster.etcd_address("n1"), "--memory", "384MiB"])?;
    let (url, dir) = (archive.url(), restored.data_dir("s").display().to_string());
    recovery::understudy(&["restore", "--from", &url, "--data-dir", &dir, "--no-archive", "--to-name", RESTORE_POINT])
        .await?;
    restored.start_node("s")?;
    for (kind, earlier) in KINDS.into_iter().zip(earlier) {
        // A list may fail at first, but the first answer must be right.
        let list = until("a list", async || Ok(api.get(kind, "").await.ok())).await?;
        ensure!(list["items"] == earlier, "{kind:?}: {list} instead of {earlier}");
        let is_current = async || Ok(api.get(kind, "resourceVersion=0").await.ok().filter(|l| l["items"] == earlier));
        until("the cache to have the restored objects", is_current).await?;
        let mut watcher = api.watch(kind).await?;
        api.create_persistently(kind, "mistake").await?;
        let again = watcher.expect("ADDED", "mistake").await?;
        ensure!(resource_version(&again)? > latest, "{} uses a resource version again", name(&again));
    }
    Ok(restored)
}
