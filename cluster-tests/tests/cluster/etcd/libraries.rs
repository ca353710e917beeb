//! Client libraries for etcd in Rust and Python, connected to a standby.

mod rust;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::Cluster;
use cluster_tests::compose::workspace;
use cluster_tests::etcd;
use cluster_tests::requires::tool;
use tokio::process::Command;

use super::program::run;

async fn standby(cluster: &Cluster) -> Result<String> {
    let primary = cluster.wait_settled().await?;
    cluster.names().into_iter().find(|name| *name != primary).context("a standby")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn the_python_example_works_with_aetcd() -> Result<()> {
    let python = tool("Python with aetcd", "UNDERSTUDY_PYTHON")?;
    let cluster = etcd::cluster().await?;
    let mut command = Command::new(python);
    command.arg(workspace().join("examples/python/etcd_api.py")).arg(cluster.etcd_address(&standby(&cluster).await?));
    command.env_clear();
    let printed = run(command, "").await?;
    let expected = [
        "replaced: True",
        "replaced again: False",
        "keys: ['color', 'color/owner']",
        "locked: True",
        "PUT color red",
        "PUT color/owner ann",
        "DELETE color/owner",
    ];
    ensure!(printed.lines().map(str::trim_end).eq(expected), "{printed}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd-client"]
async fn the_crate_etcd_client_keeps_its_lock_lease_and_watch_through_a_failover() -> Result<()> {
    with_etcd_client!(rust::fail_over().await)
}
