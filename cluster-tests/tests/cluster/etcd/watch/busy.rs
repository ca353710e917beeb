//! Watches and reads that together need more memory than their node has (INV-WAIT).

use std::time::Duration;

use cluster_tests::cluster::Cluster;
use futures::future::try_join_all;
use serde_json::json;
use understudy_client::Client;

use super::*;
use crate::etcd::port::alone;

const VALUE_BYTES: usize = 900 << 10;
/// Their values exceed the 24 MiB that the node has for answers.
const CLIENTS: usize = 40;
const KEYS: usize = 7;

/// The small window keeps an answer on the server until the test reads it.
async fn connect(cluster: &Cluster) -> Result<Node> {
    Ok(Node(Channel::from_shared(cluster.etcd_url("n1"))?.initial_stream_window_size(64 << 10).connect().await?))
}

async fn watcher(cluster: &Cluster, request: pb::WatchCreateRequest) -> Result<Watches> {
    let mut watches = connect(cluster).await?.watches().await?;
    watches.create(request).await?;
    Ok(watches)
}

async fn list(cluster: &Cluster) -> Result<()> {
    let mut kv = connect(cluster).await?.kv().max_decoding_message_size(16 << 20);
    let range = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    ensure!(kv.range(range).await?.into_inner().kvs.len() == KEYS);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn all_fronts_wait_for_memory_and_get_it_from_clients_that_do_not_read() -> Result<()> {
    let cluster = Cluster::start(&alone()?.node("n1", &["--memory", "384MiB"])).await?;
    let node = connect(&cluster).await?;
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    try_join_all((0..KEYS).map(|number| node.put(format!("k{number}"), value.clone(), 0))).await?;

    let request = pb::WatchCreateRequest { prev_kv: true, ..keys("k0", "") };
    let mut watchers = try_join_all((0..CLIENTS).map(|_| watcher(&cluster, request.clone()))).await?;
    let (answers, _) =
        tokio::try_join!(try_join_all(watchers.iter_mut().map(Watches::next)), node.put("k0", value.clone(), 0))?;
    ensure!(answers.iter().all(|answer| answer.events.len() == 1));
    drop(answers);

    // These watchers do not read the next event, and hold all memory.
    watchers.truncate(CLIENTS / 2);
    node.put("k0", value.clone(), 0).await?;

    let client = Client::connect(cluster.endpoints(), Default::default()).await?;
    let native = async || {
        ensure!(client.get("k1").await?.found.is_some_and(|found| found.value == value));
        anyhow::Ok(())
    };
    let gateway = async || {
        let answer = etcd::post(cluster.etcd_address("n1"), "/v3/kv/range", &json!({ "key": "azE=" })).await?;
        ensure!(answer["count"] == "1");
        anyhow::Ok(())
    };
    let reads = async {
        tokio::try_join!(
            try_join_all((0..6).map(|_| list(&cluster))),
            try_join_all((0..CLIENTS).map(|_| native())),
            try_join_all((0..3).map(|_| gateway())),
        )
    };
    timeout(Duration::from_secs(60), reads).await??;
    ensure!(cluster.log("n1").contains("disconnected a client that does not read"));

    drop(watchers);
    cluster.finish().await
}
