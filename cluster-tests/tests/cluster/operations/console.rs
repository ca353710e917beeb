//! The console in Chromium. The steps are scripts in `crates/server/console/tests`; this module gives them their servers.

use std::path::PathBuf;

use anyhow::Result;
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::console::{prepare, run, show_data};
use cluster_tests::requires::tool;

fn chromium() -> Result<PathBuf> {
    tool("Chromium and Node.js", "UNDERSTUDY_CHROMIUM")
}

fn one_node() -> Options {
    Options { names: vec!["n1".to_owned()], ..Options::default() }
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn every_view_is_live_and_the_page_outlives_its_node() -> Result<()> {
    let chromium = chromium()?;
    let source = Cluster::start(&one_node()).await?;
    // A value of 4 MiB must fit into a segment.
    let mut cluster = prepare(Options { segment_size: Some(8 << 20), ..Options::default() })?;
    show_data(&mut cluster, "n1");
    cluster.launch_mut("n1").arguments.extend(["--on-role-change", "true hunter2"].map(str::to_owned));
    run("tests/views.js", &chromium, cluster, source.address("n1")).await?;
    source.finish().await
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn an_admin_logs_in_and_changes_the_cluster() -> Result<()> {
    let chromium = chromium()?;
    run("tests/users.js", &chromium, prepare(Options::default())?, "").await
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_page_does_not_take_its_node_for_the_cluster() -> Result<()> {
    let chromium = chromium()?;
    let mut cluster = prepare(Options::default())?;
    for name in ["n1", "n2", "n3"] {
        show_data(&mut cluster, name);
    }
    cluster.launch_mut("n3").arguments.push("--hot-standby=false".to_owned());
    run("tests/nodes.js", &chromium, cluster, "").await
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn fifty_members_and_an_election_are_shown() -> Result<()> {
    let chromium = chromium()?;
    run("tests/large.js", &chromium, prepare(one_node())?, "").await
}
