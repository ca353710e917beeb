//! A cluster whose servers are updated one after the other. `cargo xtask test` builds the server of the last release.

mod features;
mod way_back;

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::process::server_binary;
use cluster_tests::requires::tool;
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::View;
use understudy_client::{Client, Options as ClientOptions};
use understudy_types::ClusterVersion;

use crate::membership::members::at;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs last release"]
    async fn a_running_cluster_is_updated_goes_back_and_is_updated_again() -> Result<()> {
        let earlier = tool("the last release", "UNDERSTUDY_LAST_RELEASE")?;
        let options = Options { binary: Some(earlier.clone()), ..Options::default() };
        let mut scenario = Scenario::start_with(&options).await?;
        let writer = Client::connect(scenario.cluster.endpoints(), ClientOptions::default()).await?;
        let acknowledged = Cell::new(0);

        let operating = async {
            let archive = way_back::back_up_with(&earlier, &scenario.cluster).await?;
            update_from_last_release(&mut scenario, &writer).await?;
            way_back::go_back(&mut scenario, &earlier, &archive, &acknowledged).await?;
            way_back::update_and_finish(&scenario.cluster).await
        };
        tokio::select! {
            outcome = way_back::write_numbered_keys(&writer, &acknowledged) => outcome.context("a request failed")?,
            outcome = operating => outcome?,
        }

        way_back::check_numbered_keys(&scenario.cluster, acknowledged.get()).await?;
        crate::storage::verify::check_upgraded(&scenario.cluster, "1d").await?;
        scenario.verdict().await.map(drop)
    }
}

async fn update_from_last_release(scenario: &mut Scenario, writer: &Client) -> Result<()> {
    let released = cluster_version(&scenario.cluster).await?;
    let old = features::write_old_keys(writer).await?;
    way_back::install(&scenario.cluster, &server_binary()?)?;
    let writing = async {
        for number in 0_u64.. {
            writer.put(features::SEQUENCE, number.to_string()).await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        outcome = writing => outcome.context("a request failed")?,
        outcome = update_with_failovers(scenario, released) => outcome?,
    }

    features::use_all(writer, old).await?;
    features::use_forwarding(&scenario.cluster).await
}

async fn cluster_version(cluster: &Cluster) -> Result<ClusterVersion> {
    cluster.wait_for("a version", WAIT_MAX, |view| Some(ClusterVersion::new(view.latest()?.cluster_version))).await
}

/// The Raft leader decides a failover, so there is one under an old leader and one under a new leader.
async fn update_with_failovers(scenario: &mut Scenario, released: ClusterVersion) -> Result<()> {
    let first = Roles::of(&scenario.cluster).await?.follower;
    crate::operations::doctor::gives_findings(&scenario.cluster).await?;
    update(scenario, &first).await?;
    let primary = scenario.primary().await?;
    crash(scenario, &primary).await?;

    let roles = Roles::of(&scenario.cluster).await?;
    let second = if roles.follower == first { roles.leader } else { roles.follower };
    update(scenario, &second).await?;
    let old = scenario.cluster.names().into_iter().find(|name| ![&first, &second].contains(&name));
    let old = old.context("a third node")?;
    // The primary does not lead Raft, so these two steps give both roles to new nodes.
    switch_over(&scenario.cluster, &old).await?;
    let primary = Roles::of(&scenario.cluster).await?.follower;
    switch_over(&scenario.cluster, &primary).await?;
    let report = scenario.cluster.client(&primary, ANSWER_TIMEOUT).verify().await?;
    ensure!(report.difference.is_none(), "{report:?}");
    ensure!(report.compared.len() == 3, "{report:?}");
    ensure!(report.not_recorded.is_empty(), "{report:?}");
    crash(scenario, &primary).await?;
    crate::operations::doctor::gives_findings(&scenario.cluster).await?;
    // A Raft election between the versions.
    let roles = Roles::of(&scenario.cluster).await?;
    crash(scenario, if roles.leader == old { &roles.primary } else { &roles.leader }).await?;

    // The old server must apply what a new one proposes.
    let (new, old_client) =
        (scenario.cluster.client(&first, ANSWER_TIMEOUT), scenario.cluster.client(&old, ANSWER_TIMEOUT));
    new.set_settings(&[("history_retention", "1.5 hours")]).await?;
    let generation = new.status().await?.generation;
    let has_applied = |view: &View| (view.answer(&old)?.generation >= generation).then_some(());
    scenario.cluster.wait_for("the old server to apply the setting", WAIT_MAX, has_applied).await?;
    let settings = old_client.show_settings().await?.settings;
    let retention = settings.iter().find(|setting| setting.name == "history_retention").context("no such setting")?;
    ensure!(retention.value == "90min", "{retention:?}");

    let present = cluster_version(&scenario.cluster).await?;
    ensure!(present == released, "the version rose from {released} to {present} while {old} ran the old binary");
    update(scenario, &old).await
}

/// The three nodes of a settled cluster.
#[derive(Debug)]
struct Roles {
    primary: String,
    /// The Raft leader.
    leader: String,
    follower: String,
}

impl Roles {
    async fn of(cluster: &Cluster) -> Result<Self> {
        let names = cluster.names();
        let find = |view: &View| {
            let (primary, leader) = (view.settled(&names, None)?, view.primary()?.raft.clone()?.leader);
            let follower = names.iter().find(|name| ![&primary, &leader].contains(name))?.clone();
            Some(Self { primary, leader, follower })
        };
        cluster.wait_for("a settled cluster", WAIT_MAX, find).await
    }
}

async fn update(scenario: &mut Scenario, name: &str) -> Result<()> {
    println!("updating {name}");
    scenario.cluster.stop_node(name).await?;
    let installed = way_back::installed(&scenario.cluster);
    scenario.cluster.launch_mut(name).binary = installed;
    scenario.cluster.start_node(name)?;
    scenario.cluster.wait_settled().await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await.map(drop)
}

/// Kills a node, and starts it again when the other two have a Raft leader and accept writes.
async fn crash(scenario: &mut Scenario, name: &str) -> Result<()> {
    println!("killing {name} of {:?}", Roles::of(&scenario.cluster).await?);
    scenario.cluster.kill9(name)?;
    let others: Vec<String> = scenario.cluster.names().into_iter().filter(|other| other != name).collect();
    let has_leader = |view: &View| Some(others.contains(&view.primary()?.raft.as_ref()?.leader));
    let go_on = |view: &View| view.writable_primary().filter(|_| has_leader(view) == Some(true));
    scenario.cluster.wait_for("the other nodes to go on", WAIT_MAX, go_on).await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    scenario.cluster.start_node(name)?;
    scenario.cluster.wait_settled().await.map(drop)
}

async fn switch_over(cluster: &Cluster, to: &str) -> Result<()> {
    let primary = cluster.wait_settled().await?;
    if primary != to {
        cluster.client(&primary, ANSWER_TIMEOUT).switchover(to).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_starts_the_program_that_is_installed_now() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (program, unpacked) = (dir.path().join("understudy"), dir.path().join("understudy.new"));
    fs::copy(server_binary()?, &program)?;
    fs::copy(&program, &unpacked)?;
    let cluster = Cluster::start(&Options { binary: Some(program.clone()), ..Options::default() }).await?;
    fs::rename(&unpacked, &program)?;
    at(&cluster, &["restart", "--rolling"]).await?;
    let installed = fs::metadata(&program)?.ino();
    for (name, id) in cluster.process_ids() {
        ensure!(fs::metadata(format!("/proc/{id}/exe"))?.ino() == installed, "{name} runs the old program");
    }
    cluster.finish().await
}
