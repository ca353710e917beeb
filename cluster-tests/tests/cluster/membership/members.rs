//! Members that leave, move, vote without data, or are the last ones left.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::refusal;
use cluster_tests::ports;
use cluster_tests::process::server_binary;
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::{View, member};
use tokio::process::Command;
use understudy_api::v1::Consistency;
use understudy_types::Lsn;

use crate::api::bad_input::set;
use crate::backup::recovery::understudy;
use crate::replication::seeding;

/// Runs `understudy` with the addresses of all nodes.
pub async fn at(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let endpoints = cluster.endpoints().join(",");
    understudy(&[&["--endpoints", &endpoints], arguments].concat()).await
}

/// Runs a command that must fail with this text.
pub async fn refused_at(cluster: &Cluster, arguments: &[&str], expected: &str) -> Result<()> {
    let outcome = at(cluster, arguments).await.map_err(|error| error.to_string());
    ensure!(outcome.as_ref().is_err_and(|error| error.contains(expected)), "{arguments:?}: {outcome:?}");
    Ok(())
}

/// A removed node says why it does not take part any more, and answers no reads.
async fn check_removed(cluster: &Cluster, name: &str) -> Result<()> {
    let is_told = |view: &View| view.answer(name)?.not_writable_reason.contains("was removed").then_some(());
    cluster.wait_for("the removed node to know it", WAIT_MAX, is_told).await?;
    let read = cluster.client(name, WAIT_MAX).get(b"counter/0", Consistency::Eventual).await;
    ensure!(read.as_ref().is_err_and(|status| refusal(status).is_some()), "a read was not refused: {read:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_leave_and_come_under_load_and_the_cluster_goes_on() -> Result<()> {
    let names = ["n1", "n2", "n3", "n4"].map(str::to_owned).to_vec();
    let options = Options { names, joining: vec!["n4".to_owned()], ..Options::default() };
    let mut cluster = Cluster::prepare(&options)?;
    cluster.start_all()?;
    let mut scenario = Scenario::with_cluster(cluster).await?;
    let primary = scenario.primary().await?;
    println!("{}", at(&scenario.cluster, &["members", "remove", &primary]).await?);
    scenario.cluster.exclude(&primary);
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    check_removed(&scenario.cluster, &primary).await?;
    scenario.cluster.kill9(&primary)?;
    scenario.cluster.start_node(&primary)?;
    scenario.cluster.exclude(&primary);
    check_removed(&scenario.cluster, &primary).await?;
    let stale = at(&scenario.cluster, &["members", "remove", &primary]).await.expect_err("it is gone").to_string();
    ensure!(stale.contains("is not a member of the cluster"), "{stale}");

    // An empty server that nobody told to join.
    let arguments = &mut scenario.cluster.launch_mut("n4").arguments;
    let join = arguments.iter().position(|argument| argument == "--join").context("the flag")?;
    arguments.drain(join..join + 2);
    scenario.cluster.start_node("n4")?;
    let address = scenario.cluster.peer_address("n4").to_owned();
    let is_waiting = |view: &View| view.answer("n4").map(drop);
    scenario.cluster.wait_for("n4 to answer", WAIT_MAX, is_waiting).await?;
    println!("{}", at(&scenario.cluster, &["members", "add", &address]).await?);
    let next = scenario.cluster.wait_settled().await?;
    let before = scenario.workload.progress();
    scenario.cluster.kill9(&next)?;
    scenario.workload.wait_timeline_after(before.timeline(), WAIT_MAX).await?;
    scenario.cluster.start_node(&next)?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_moves_to_another_address() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let primary = scenario.cluster.wait_settled().await?;
    let moves = scenario.cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let address = format!("127.0.0.1:{}", ports::free(1)?[0]);
    let early = at(&scenario.cluster, &["members", "set-address", &moves, &address]).await.expect_err("it runs");
    ensure!(early.to_string().contains("first stop it there"), "{early}");
    scenario.cluster.kill9(&moves)?;
    set(&mut scenario.cluster.launch_mut(&moves).arguments, "--peer-listen", &address);
    let members = scenario.cluster.launch(&moves).arguments.clone();
    let initial = members.iter().position(|argument| argument == "--initial-cluster").context("the flag")?;
    let old = scenario.cluster.peer_address(&moves).to_owned();
    scenario.cluster.launch_mut(&moves).arguments[initial + 1] = members[initial + 1].replace(&old, &address);
    scenario.cluster.start_node(&moves)?;
    let command = format!("understudy members set-address {moves} {address}");
    let is_told = |view: &View| view.answer(&moves)?.not_writable_reason.contains(&command).then_some(());
    scenario.cluster.wait_for("the command that helps", WAIT_MAX, is_told).await?;
    // The node itself is asked first, and has missed a change of the cluster state. It refers to the others only if it
    // does not know the Raft leader.
    let is_unlisted = |view: &View| (!view.primary()?.sync.as_ref()?.members.contains(&moves)).then_some(());
    scenario.cluster.wait_for("a sync list without the node", WAIT_MAX, is_unlisted).await?;
    let mut endpoints = scenario.cluster.endpoints();
    endpoints.rotate_left(scenario.cluster.names().iter().position(|name| *name == moves).context("the node")?);
    understudy(&["--endpoints", &endpoints.join(","), "members", "set-address", &moves, &address]).await?;
    scenario.cluster.wait_rejoined(&moves, WAIT_MAX).await?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_move_at_once() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let cluster = &mut scenario.cluster;
    let addresses = ports::free(3)?.into_iter().map(|port| format!("127.0.0.1:{port}"));
    let moved: Vec<(String, String)> = cluster.names().into_iter().zip(addresses).collect();
    let members: Vec<String> = moved.iter().map(|(name, address)| format!("{name}={address}")).collect();
    cluster.kill9_all()?;
    for (name, address) in &moved {
        set(&mut cluster.launch_mut(name).arguments, "--peer-listen", address);
        set(&mut cluster.launch_mut(name).arguments, "--initial-cluster", &members.join(","));
    }
    cluster.start_all()?;
    for (name, address) in &moved {
        at(cluster, &["members", "set-address", name, address, "--timeout", "60s"]).await?;
    }
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_and_a_witness_survive_the_loss_of_any_one() -> Result<()> {
    let mut scenario = Scenario::start_with(&Options::default().node("n3", &["--witness"])).await?;
    for name in ["n1", "n2", "n3"] {
        scenario.cluster.wait_settled().await?;
        scenario.cluster.kill9(name)?;
        scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
        scenario.cluster.start_node(name)?;
    }
    let answer = scenario.cluster.client("n3", Duration::from_secs(5)).get(b"counter/0", Default::default()).await;
    ensure!(answer.is_err(), "a witness answers a read");
    ensure!(!scenario.cluster.data_dir("n3").join("store").exists(), "the witness has a store");
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn while_failover_is_paused_only_the_primary_or_an_operator_goes_on() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    at(&cluster, &["pause"]).await?;
    let status = at(&cluster, &["status"]).await?;
    ensure!(status.contains("understudy resume"), "{status}");
    let knows_it = |view: &View| view.primary()?.failover_off.then_some(());
    cluster.wait_for("the primary to know of the pause", WAIT_MAX, knows_it).await?;
    refused_at(&cluster, &["stop", &primary, "--mode", "immediate"], "no failover would follow").await?;
    cluster.kill9(&primary)?;
    let is_held = |view: &View| {
        let mut reasons = view.answers().map(|(_, answer)| &answer.not_writable_reason);
        reasons.any(|reason| reason.contains("automatic failover is off")).then_some(())
    };
    cluster.wait_for("the failover to be held back", WAIT_MAX, is_held).await?;
    cluster.start_node(&primary)?;
    let goes_on = |view: &View| view.writable_primary();
    ensure!(cluster.wait_for("the primary to go on", WAIT_MAX, goes_on).await? == primary, "another node took over");
    cluster.wait_settled().await?;

    cluster.kill9(&primary)?;
    cluster.wait_for("the failover to be held back", WAIT_MAX, is_held).await?;
    println!("{}", at(&cluster, &["failover"]).await?);
    ensure!(cluster.wait_for("a primary", WAIT_MAX, goes_on).await? != primary, "the dead node is the primary");
    cluster.start_node(&primary)?;
    at(&cluster, &["resume"]).await?;
    let next = cluster.wait_settled().await?;
    cluster.kill9(&next)?;
    cluster.wait_for("the next primary", WAIT_MAX, |view| view.writable_primary().filter(|name| *name != next)).await?;
    cluster.finish().await
}

/// The primary is alone with the commit of the key "last" and stops. An operator accepts its loss. Returns the old primary and
/// the new one.
async fn lose_the_last_commit(cluster: &mut Cluster) -> Result<(String, &'static str)> {
    let primary = cluster.wait_settled().await?;
    let standby = if primary == "n1" { "n2" } else { "n1" };
    cluster.kill9(standby)?;
    let is_alone = |view: &View| view.primary()?.sync.as_ref()?.members.is_empty().then_some(());
    cluster.wait_for("no standby to count", WAIT_MAX, is_alone).await?;
    at(cluster, &["put", "last", "value"]).await?;
    // After this, its store has the commit on disk.
    cluster.stop_node(&primary).await?;
    cluster.start_node(standby)?;
    let is_blocked = |view: &View| view.blocked().map(drop);
    cluster.wait_for("the election to be blocked", WAIT_MAX, is_blocked).await?;
    let refused = at(cluster, &["failover"]).await.expect_err("commits may be lost").to_string();
    ensure!(refused.contains("--allow-data-loss") && refused.contains(&primary), "{refused}");
    let arguments = ["--endpoints", &cluster.endpoints().join(","), "failover", "--allow-data-loss"];
    let output = Command::new(server_binary()?).args(arguments).output().await?;
    let warning = String::from_utf8(output.stderr)?;
    ensure!(output.status.success() && warning.contains("warning: acknowledged commits may be lost"), "{warning}");
    ensure!(warning.contains("may be lost: no node can be promoted to timeline "), "{warning}");
    ensure!(warning.contains("have WAL up to ") && !warning.contains("--allow-data-loss"), "{warning}");
    let history = at(cluster, &["history"]).await?;
    ensure!(history.contains("an operator accepted the loss of commits after"), "{history}");
    Ok((primary, standby))
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_are_lost_only_with_the_consent_of_an_operator() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default().node("n3", &["--witness"])).await?;
    let (primary, _) = lose_the_last_commit(&mut cluster).await?;
    cluster.start_node(&primary)?;
    cluster.wait_settled().await?;
    let endpoint = cluster.address(&primary).to_owned();
    let lost = understudy(&["--endpoints", &endpoint, "get", "last", "--eventual"]).await;
    ensure!(lost.is_err(), "{primary} still has what the others have lost: {lost:?}");
    ensure!(cluster.log(&primary).contains(seeding::SWAPPED), "its data was not replaced");
    let mut kept = std::fs::read_dir(cluster.data_dir(&primary).join("wal/diverged"))?;
    let has_it = |file: &[u8]| file.windows(9).any(|bytes| bytes == b"lastvalue");
    ensure!(
        kept.any(|file| file.is_ok_and(|file| std::fs::read(file.path()).is_ok_and(|file| has_it(&file)))),
        "it is gone"
    );
    let diverged = cluster.data_dir(&primary).join("wal/diverged").display().to_string();
    let dumped = understudy(&["wal", "dump", &diverged]).await?;
    ensure!(dumped.contains("last"), "{dumped}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_with_data_of_an_abandoned_timeline_becomes_a_new_cluster() -> Result<()> {
    // The new primary is lost before the old one has its data.
    let mut cluster = Cluster::start(&Options::default().node("n3", &["--witness"])).await?;
    let (survivor, lost) = lose_the_last_commit(&mut cluster).await?;
    cluster.kill9(lost)?;
    cluster.start_node(&survivor)?;
    let has_learnt = |_: &View| cluster.log(&survivor).contains("but its WAL leaves the history").then_some(());
    cluster.wait_for("the survivor to learn of the new timeline", WAIT_MAX, has_learnt).await?;
    cluster.kill9(&survivor)?;
    cluster.kill9("n3")?;
    let preview = understudy(&["recover", "--data-dir", &cluster.data_dir("n3").display().to_string()]).await?;
    ensure!(preview.contains("a witness holds no data"), "{preview}");
    recover(&mut cluster, &survivor).await?;
    let endpoint = cluster.address(&survivor).to_owned();
    ensure!(understudy(&["--endpoints", &endpoint, "get", "last"]).await?.trim() == "value", "the data is gone");
    cluster.finish().await
}

/// Makes a new cluster of the survivor, and starts it.
pub async fn recover(cluster: &mut Cluster, survivor: &str) -> Result<()> {
    let data_dir = cluster.data_dir(survivor).display().to_string();
    println!("{}", understudy(&["recover", "--data-dir", &data_dir, "--yes", "--replace"]).await?);
    let arguments = &mut cluster.launch_mut(survivor).arguments;
    let initial = arguments.iter().position(|argument| argument == "--initial-cluster").context("the flag")?;
    arguments.drain(initial..initial + 2);
    cluster.start_node(survivor)?;
    for name in cluster.names().into_iter().filter(|name| name != survivor) {
        cluster.exclude(&name);
    }
    cluster.wait_for("the new cluster", WAIT_MAX, |view| view.writable_primary()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_gets_the_commits_that_only_the_archive_has() -> Result<()> {
    // They lie on a timeline that the survivor has never heard of.
    let mut cluster = Cluster::start(&Options::default()).await?;
    let survivor = cluster.wait_settled().await?;
    let archive = crate::backup::archive::Archive::begin(&cluster).await?;
    at(&cluster, &["put", "first", "value"]).await?;
    archive.wait_complete(&cluster).await?;
    cluster.kill9(&survivor)?;
    at(&cluster, &["put", "archived", "value", "--timeout", "60s"]).await?;
    archive.wait_complete(&cluster).await?;
    // An idle primary archives the present time, too.
    let switched = at(&cluster, &["wal", "switch"]).await?;
    ensure!(switched.contains("the next segment begins"), "{switched}");
    for name in cluster.names().into_iter().filter(|name| *name != survivor) {
        cluster.kill9(&name)?;
    }
    let data_dir = cluster.data_dir(&survivor).display().to_string();
    let consequences = understudy(&["recover", "--data-dir", &data_dir, "--replace"]).await?;
    ensure!(consequences.contains("The archive continues up to"), "{consequences}");
    ensure!(!consequences.contains("has every acknowledged commit"), "{consequences}");
    recover(&mut cluster, &survivor).await?;
    let endpoint = cluster.address(&survivor).to_owned();
    ensure!(understudy(&["--endpoints", &endpoint, "get", "archived"]).await?.trim() == "value", "the commit is gone");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_survivor_becomes_a_new_cluster() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let survivor = cluster.wait_settled().await?;
    at(&cluster, &["put", "kept", "value"]).await?;
    let system_id = cluster.view().await.latest().context("a status")?.system_id.clone();
    for name in cluster.names().into_iter().filter(|name| *name != survivor) {
        cluster.kill9(&name)?;
    }
    // The survivor leads to what is left to do.
    let endpoint = cluster.address(&survivor).to_owned();
    let began = Instant::now();
    while !understudy(&["--endpoints", &endpoint, "why"]).await?.contains("understudy recover") {
        ensure!(began.elapsed() < WAIT_MAX, "why does not mention what to do");
    }
    let refused = understudy(&["--endpoints", &endpoint, "failover"]).await.err().context("it was not refused")?;
    ensure!(refused.to_string().contains("understudy recover"), "{refused}");
    for command in [&["pause"][..], &["config", "set", "sync_mode=async"], &["wal", "switch", "--timeout", "3s"]] {
        refused_at(&cluster, command, "1 of 3 voters can be reached").await?;
    }
    let end = cluster.client(&survivor, WAIT_MAX).replication().await?.end_lsn;
    cluster.kill9(&survivor)?;
    let data_dir = cluster.data_dir(&survivor).display().to_string();
    let consequences = understudy(&["recover", "--data-dir", &data_dir, "--replace"]).await?;
    // Even the last primary cannot know that the others did not go on.
    ensure!(consequences.contains("have are lost permanently"), "{consequences}");
    ensure!(consequences.contains(&format!("reaches up to {} on timeline ", Lsn::new(end))), "{consequences}");
    // The server had found a bad block, which is not part of what is read here.
    std::fs::write(cluster.data_dir(&survivor).join("damage-found"), "a bad block\n")?;
    let consequences = understudy(&["recover", "--data-dir", &data_dir, "--replace"]).await?;
    ensure!(consequences.contains("parts of it may be unreadable: a bad block"), "{consequences}");
    recover(&mut cluster, &survivor).await?;
    ensure!(understudy(&["--endpoints", &endpoint, "get", "kept"]).await?.trim() == "value", "the data is gone");
    let status = cluster.client(&survivor, Duration::from_secs(5)).status().await?;
    ensure!(status.system_id != system_id && member(&status, &survivor).is_some(), "{status:?}");
    let history = cluster.client(&survivor, Duration::from_secs(5)).history().await?.entries;
    ensure!(history.iter().all(|entry| entry.node == survivor), "{history:?}");
    cluster.finish().await
}
