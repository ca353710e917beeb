//! INV-IDENTITY: addresses that lead to other nodes, and nodes that could be mistaken about their cluster.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::alias::install_aliases;
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::wait::eventually;

use crate::api::bad_input::refused;
use crate::backup::archive::Archive;
use crate::backup::recovery::{elsewhere, understudy};

async fn write_at(cluster: &Cluster, name: &str) -> Result<()> {
    let client = cluster.client(name, Duration::from_secs(2)).forwarded();
    client.commit(put_request(random_request_id(), b"key", b"value")).await?;
    Ok(())
}

/// `refusal` is what a node logs about a connection to the wrong member.
async fn swap_addresses(mut cluster: Cluster, refusal: &str) -> Result<()> {
    let aliases = install_aliases(&mut cluster).await?;
    cluster.start_all()?;
    cluster.wait_settled().await?;

    // Raft and the heartbeats of all members reach the wrong ones.
    cluster.kill9_all()?;
    for (name, other) in [("n1", "n2"), ("n2", "n3"), ("n3", "n1")] {
        aliases[name].point_to(cluster.peer_address(other));
    }
    cluster.start_all()?;
    let is_refused = || aliases.keys().all(|name| cluster.log(name).contains(refusal));
    cluster.wait_for("all to reach the wrong members", WAIT_MAX, |_| is_refused().then_some(())).await?;
    for (name, alias) in &aliases {
        alias.point_to(cluster.peer_address(name));
    }
    let primary = cluster.wait_settled().await?;

    // The WAL stream and the forwarded writes of one standby reach the other one, which could send WAL, too.
    let mut standbys = aliases.keys().filter(|name| **name != primary);
    let misled = standbys.next().context("a standby")?;
    let other = standbys.next().context("another standby")?;
    cluster.kill9(misled)?;
    aliases[&primary].point_to(cluster.peer_address(other));
    cluster.start_node(misled)?;
    eventually("a forwarded write to reach the wrong member", async || {
        let error = write_at(&cluster, misled).await.err().context("the write was accepted")?;
        ensure!(error.to_string().contains("at this address"), "{error}");
        Ok(())
    })
    .await?;

    aliases[&primary].point_to(cluster.peer_address(&primary));
    eventually("a forwarded write to succeed", async || write_at(&cluster, misled).await).await?;
    cluster.wait_settled().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_find_each_other_once_their_names_are_correct() -> Result<()> {
    swap_addresses(Cluster::prepare(&Options::default())?, "raft message refused").await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_tls_find_each_other_once_their_names_are_correct() -> Result<()> {
    let mut cluster = Cluster::prepare(&Options::default())?;
    let certificates = cluster.install_certificates()?;
    cluster.set_dialer(certificates.dialer(None)?);
    swap_addresses(cluster, "but the certificate is that of").await
}

async fn run_at(cluster: &Cluster, name: &str, command: &[&str]) -> Result<String> {
    understudy(&[&["--endpoints", cluster.address(name), "--timeout", "60s"][..], command].concat()).await
}

/// The cluster of the node a with its archive, and the running standby s.
async fn start_two_sites() -> Result<(Cluster, Archive, Cluster)> {
    let first = Cluster::start(&Options { names: vec!["a".to_owned()], ..Options::default() }).await?;
    let archive = Archive::begin(&first).await?;
    write_at(&first, "a").await?;
    run_at(&first, "a", &["backup", "create"]).await?;
    archive.wait_complete(&first).await?;

    let mut second = elsewhere(&["--standby-of", &archive.url()])?;
    second.start_node("s")?;
    run_at(&second, "s", &["status", "--wait-for", "s"]).await?;
    Ok((first, archive, second))
}

async fn restore_elsewhere(archive: &Archive, intent: &str) -> Result<Cluster> {
    let restored = elsewhere(&[])?;
    let dir = restored.data_dir("s").display().to_string();
    understudy(&["restore", "--from", &archive.url(), "--data-dir", &dir, intent]).await?;
    Ok(restored)
}

async fn ensure_never_followed(cluster: &Cluster, name: &str, flags: [&str; 2]) -> Result<()> {
    let output = refused(cluster, name, |arguments| arguments.extend(flags.map(str::to_owned))).await?;
    let last = output.lines().last().unwrap_or_default();
    ensure!(last.starts_with("error: ") && last.contains("never followed"), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_of_is_refused_on_a_directory_that_never_followed_that_cluster() -> Result<()> {
    let (mut first, archive, mut second) = start_two_sites().await?;
    first.kill9("a")?;
    first.launch_mut("a").remove_flag("--initial-cluster");
    ensure_never_followed(&first, "a", ["--standby-of", &archive.url()]).await?;

    let restored = restore_elsewhere(&archive, "--copy").await?;
    ensure_never_followed(&restored, "s", ["--standby-of", &archive.url()]).await?;

    run_at(&second, "s", &["promote", "--replace"]).await?;
    second.kill9("s")?;
    ensure_never_followed(&second, "s", ["--system-id", "0123456789abcdef"]).await?;

    let moved = first.dir().join("moved");
    std::os::unix::fs::symlink(first.dir().join("archive"), &moved)?;
    second.launch_mut("s").set_flag("--standby-of", &moved.to_string_lossy());
    second.start_node("s")?;
    run_at(&second, "s", &["put", "key", "new"]).await?;
    tokio::try_join!(first.finish(), second.finish(), restored.finish()).map(drop)
}

/// Waits until `name` reports the cluster `other`.
async fn wait_reported(cluster: &Cluster, name: &str, other: &str) -> Result<()> {
    eventually("the other cluster to be reported", async || {
        let problems = cluster.client(name, WAIT_MAX).status().await?.task_problems;
        ensure!(problems.iter().any(|task| task.task == "identity" && task.problem.contains(other)), "{problems:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_emptied_first_node_of_a_grown_cluster_creates_no_second_one_unnoticed() -> Result<()> {
    let joining = ["n2", "n3"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::start(&Options { joining: joining.clone(), ..Options::default() }).await?;
    for name in &joining {
        cluster.start_node(name)?;
    }
    eventually("all members to vote", async || {
        let status = run_at(&cluster, "n1", &["status"]).await?;
        ensure!(status.contains("any 1 node without interrupting"), "{status}");
        Ok(())
    })
    .await?;
    let system_id = cluster.client("n1", WAIT_MAX).status().await?.system_id;

    // While no member calls, nothing tells the node of its cluster.
    cluster.kill9_all()?;
    cluster.empty("n1")?;
    cluster.start_node("n1")?;
    run_at(&cluster, "n1", &["put", "key", "second"]).await?;
    cluster.start_all()?;
    wait_reported(&cluster, "n1", &system_id).await?;

    cluster.kill9("n1")?;
    run_at(&cluster, "n2", &["put", "key", "first"]).await?;
    cluster.empty("n1")?;
    cluster.start_node("n1")?;
    let reason = format!("no new cluster is created, because cluster {system_id}");
    cluster.wait_for("n1 to wait", WAIT_MAX, |_| cluster.log("n1").contains(&reason).then_some(())).await?;
    run_at(&cluster, "n2", &["members", "replace", "n1"]).await?;
    cluster.wait_rejoined("n1", WAIT_MAX).await?;
    assert_eq!(run_at(&cluster, "n1", &["get", "key"]).await?.trim(), "first");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_of_a_replaced_cluster_says_so_and_needs_consent_for_its_promotion() -> Result<()> {
    let (mut first, archive, second) = start_two_sites().await?;
    first.kill9("a")?;
    let mut restored = restore_elsewhere(&archive, "--replace").await?;
    restored.start_node("s")?;
    run_at(&restored, "s", &["put", "key", "later"]).await?;
    archive.wait_complete(&restored).await?;
    let system_id = restored.client("s", WAIT_MAX).status().await?.system_id;

    let refusal = run_at(&second, "s", &["promote", "--replace"]).await.err().context("it was promoted")?.to_string();
    ensure!(refusal.contains(&format!("--system-id {system_id}")), "{refusal}");
    wait_reported(&second, "s", &system_id).await?;
    let promoted = run_at(&second, "s", &["promote", "--replace", "--allow-data-loss"]).await?;
    ensure!(promoted.contains(&system_id), "{promoted}");
    tokio::try_join!(first.finish(), second.finish(), restored.finish()).map(drop)
}
