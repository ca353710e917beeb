//! What takes the space: the keys, the nodes, and the totals in the status.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::process::server_binary;
use cluster_tests::wait;
use tokio::process::Command;
use understudy_api::v1;
use understudy_client::{Client, ClientError, Options as ClientOptions};

/// Repeats a command until it prints `expected`.
async fn prints(endpoint: &str, command: &str, expected: &str) -> Result<()> {
    let words: Vec<&str> = ["--endpoints", endpoint].into_iter().chain(command.split(' ')).collect();
    wait::eventually(&format!("{command} prints {expected:?}"), async || {
        let output = Command::new(server_binary()?).args(&words).output().await?;
        ensure!(String::from_utf8_lossy(&output.stdout).contains(expected), "{output:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_names_the_folders_and_who_holds_the_wal() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    let address = cluster.address(&primary).to_owned();
    let client = Client::connect(cluster.endpoints(), ClientOptions::default()).await?;
    prints(&address, "slot create search --prefix shop/", "search").await?;
    for (key, value) in [("shop/a/1", "x"), ("shop/a/1", "xx"), ("shop/b", "xxx"), ("top", "")] {
        client.put(key, value).await?;
    }

    for exact in [false, true] {
        let request = v1::KeyUsageRequest { prefix: "shop/".into(), exact, ..Default::default() };
        let usage = client.key_usage(request, |_| {}).await?;
        assert_eq!(usage.total, Some(v1::DataAmount { keys: 2, bytes: 19, history_bytes: 9, estimated: false }));
        assert_eq!(usage.parts.iter().map(|part| part.name.clone()).collect::<Vec<_>>(), ["shop/a/", "shop/b"]);
    }
    let refused = client.key_usage(v1::KeyUsageRequest { limit: 201, ..Default::default() }, |_| {}).await;
    ensure!(matches!(refused, Err(ClientError::Invalid { .. })), "{refused:?}");

    let nodes = client.node_usage().await?;
    assert_eq!(nodes.iter().filter(|node| node.problem.is_empty() && node.usage.is_some()).count(), 3);
    prints(&address, "status", "3 keys, 22 B live, 9 B history").await?;
    prints(&address, "usage --output json", "slot search").await?;

    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    cluster.freeze(&standby)?;
    client.put("later", "").await?;
    prints(&address, "usage --output json", &format!("member {standby}")).await?;
    prints(&address, "usage", "this is its last report").await?;
    cluster.thaw(&standby)?;
    cluster.finish().await
}
