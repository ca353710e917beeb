//! Nodes that all have the same command, with `auto_join` and `auto_replace` (INV-SELF-REPLACE, INV-IDENTITY).

use std::time::Duration;

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::view::View;

use crate::backup::archive::Archive;
use crate::backup::recovery::understudy;

fn automatic(arguments: &[&str]) -> Options {
    let arguments = ["--auto-join", "--auto-replace"].iter().chain(arguments);
    Options { arguments: arguments.map(|argument| (*argument).to_owned()).collect(), ..Options::default() }
}

async fn run(cluster: &Cluster, command: &[&str]) -> Result<String> {
    understudy(&[&["--endpoints", &cluster.endpoints().join(","), "--timeout", "60s"][..], command].concat()).await
}

/// The node loses its data directory, and comes back without the loss of the latest commit.
async fn lose_and_heal(cluster: &mut Cluster, name: &str) -> Result<()> {
    let value = format!("before process {} ended", cluster.process_ids()[name]);
    run(cluster, &["put", "latest", &value]).await?;

    cluster.kill9(name)?;
    cluster.empty(name)?;
    cluster.start_node(name)?;
    cluster.wait_settled().await?;

    let found = run(cluster, &["get", "latest"]).await?;
    ensure!(found.contains(&value), "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_outgrows_its_list_and_its_nodes_return() -> Result<()> {
    let mut cluster = Cluster::prepare(&automatic(&["--creation-wait", "1s"]))?;
    let list = format!("n1={}", cluster.peer_address("n1"));
    for name in cluster.names() {
        cluster.launch_mut(&name).set_flag("--initial-cluster", &list);
    }
    cluster.start_all()?;
    cluster.wait_settled().await?;

    // It knows of the others only by their calls.
    lose_and_heal(&mut cluster, "n1").await?;

    // Now nobody calls it, and it must still create no cluster.
    let old = cluster.client("n2", WAIT_MAX).remove_member("n1").await?.node_id;
    cluster.wait_for_log("n1", "understudy members admit n1").await?;
    run(&cluster, &["members", "admit", "n1", "n1", "n2", "unused"]).await?;
    cluster.wait_settled().await?;
    ensure!(cluster.data_dir("n1").join(format!("former-{old}/store")).exists(), "the old data is gone");

    // With the whole list, the survivor creates a cluster from its recovered data, and none when it is empty.
    cluster.kill9_all()?;
    understudy(&["recover", "--replace", "--yes", "--data-dir", &cluster.data_dir("n2").to_string_lossy()]).await?;
    let list = ["n1", "n2", "n3"].map(|name| format!("{name}={}", cluster.peer_address(name))).join(",");
    for name in cluster.names() {
        cluster.launch_mut(&name).set_flag("--initial-cluster", &list);
        cluster.launch_mut(&name).set_flag("--survivor", "n2");
    }
    cluster.empty("n1")?;
    cluster.empty("n3")?;
    cluster.start_all()?;
    run(&cluster, &["get", "latest"]).await?;
    run(&cluster, &["members", "admit", "n1", "n3"]).await?;
    cluster.wait_settled().await?;
    lose_and_heal(&mut cluster, "n2").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_a_witness_is_restored_once_and_heals() -> Result<()> {
    let original = Cluster::start(&Options { names: vec!["a".to_owned()], ..Options::default() }).await?;
    let archive = Archive::begin(&original).await?;
    run(&original, &["put", "old", "from the backup"]).await?;
    run(&original, &["backup", "create"]).await?;
    archive.wait_complete(&original).await?;

    let options = automatic(&["--restore-from", &archive.url(), "--restore-intent=copy"]);
    let mut cluster = Cluster::start(&options.sync("ANY 1 (*)", "required").node("n1", &["--witness"])).await?;
    let found = run(&cluster, &["get", "old"]).await?;
    ensure!(found.contains("from the backup"), "{found}");
    let settings = run(&cluster, &["config", "show"]).await?;
    ensure!(settings.lines().any(|line| line.starts_with("sync_mode") && line.contains("required")), "{settings}");

    // The only sync standby, and the primary that has restored.
    for name in ["n3", "n2"] {
        lose_and_heal(&mut cluster, name).await?;
    }
    tokio::try_join!(original.finish(), cluster.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_that_restore_acknowledge_nothing_on_one_disk() -> Result<()> {
    let original = Cluster::start(&Options { names: vec!["a".to_owned()], ..Options::default() }).await?;
    let archive = Archive::begin(&original).await?;
    run(&original, &["backup", "create"]).await?;
    archive.wait_complete(&original).await?;

    let mut cluster = Cluster::prepare(&automatic(&["--restore-from", &archive.url(), "--restore-intent=copy"]))?;
    cluster.start_all()?;
    cluster.wait_for_log("n1", "restored the data").await?;
    cluster.kill9("n2")?;
    cluster.kill9("n3")?;

    let waits = |view: &View| view.answer("n1")?.not_writable_reason.contains("needs 1 sync standby").then_some(());
    cluster.wait_for("commits to wait", WAIT_MAX, waits).await?;
    let commit = || put_request(random_request_id(), b"order", b"paid");
    let early = cluster.client("n1", Duration::from_secs(2)).commit(commit()).await;
    ensure!(early.is_err(), "a commit was acknowledged on one disk");

    cluster.start_node("n2")?;
    cluster.start_node("n3")?;
    let primary = cluster.wait_settled().await?;
    cluster.client(&primary, WAIT_MAX).commit(commit()).await?;
    tokio::try_join!(original.finish(), cluster.finish()).map(drop)
}
