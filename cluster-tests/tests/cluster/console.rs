//! The console in Chromium. The steps are scripts in `crates/server/console/tests`; this module gives them their servers.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::compose::workspace;
use cluster_tests::ports;
use cluster_tests::requires::tool;
use serde_json::json;
use tokio::process::Command;

const HTTP_LISTEN: &str = "--http-listen";

/// `None` if the test is skipped.
fn chromium() -> Result<Option<PathBuf>> {
    tool("Chromium and Node.js", "UNDERSTUDY_CHROMIUM")
}

fn one_node() -> Options {
    Options { names: vec!["n1".to_owned()], ..Options::default() }
}

/// Gives every node an HTTP port, and the cluster a repository.
fn prepare(mut options: Options) -> Result<Cluster> {
    for (name, port) in options.names.clone().iter().zip(ports::free(options.names.len())?) {
        options = options.node(name, &[HTTP_LISTEN, &format!("127.0.0.1:{port}")]);
    }
    let mut cluster = Cluster::prepare(&options)?;
    let repository = cluster.dir().join("repository");
    std::fs::create_dir(&repository)?;
    for name in cluster.names() {
        let url = format!("file://{}", repository.display());
        cluster.launch_mut(&name).arguments.extend(["--archive-url".to_owned(), url]);
    }
    Ok(cluster)
}

fn show_data(cluster: &mut Cluster, name: &str) {
    cluster.launch_mut(name).arguments.push("--console-shows-data".to_owned());
}

/// Starts the servers, and runs the script. `source` is the address of another cluster.
async fn run(script: &str, chromium: &Path, mut cluster: Cluster, source: &str) -> Result<()> {
    cluster.start_all()?;
    let primary = cluster.wait_settled().await?;
    let server = |(name, pid): (String, u32)| {
        let http = cluster.launch(&name).arguments.iter().skip_while(|argument| *argument != HTTP_LISTEN).nth(1);
        json!({ "name": name, "address": cluster.address(&name), "http": http, "pid": pid })
    };
    let described = json!({
        "binary": cluster.launch(&primary).binary,
        "chromium": chromium,
        "dir": cluster.dir(),
        "servers": cluster.process_ids().into_iter().map(server).collect::<Vec<_>>(),
        "primary": primary,
    });
    let mut node = Command::new("node");
    node.arg(workspace().join("crates/server/console/tests").join(script)).kill_on_drop(true);
    node.env("CONSOLE_CLUSTER", described.to_string()).env("CONSOLE_SOURCE", source);
    ensure!(node.status().await.context("cannot run node")?.success(), "{script} has failed");
    cluster.finish().await
}

#[tokio::test]
async fn every_view_is_live_and_the_page_outlives_its_node() -> Result<()> {
    let Some(chromium) = chromium()? else { return Ok(()) };
    let source = Cluster::start(&one_node()).await?;
    // A value of 4 MiB must fit into a segment.
    let mut cluster = prepare(Options { segment_size: Some(8 << 20), ..Options::default() })?;
    show_data(&mut cluster, "n1");
    cluster.launch_mut("n1").arguments.extend(["--on-role-change", "true hunter2"].map(str::to_owned));
    run("views.js", &chromium, cluster, source.address("n1")).await?;
    source.finish().await
}

#[tokio::test]
async fn an_admin_logs_in_and_changes_the_cluster() -> Result<()> {
    let Some(chromium) = chromium()? else { return Ok(()) };
    run("users.js", &chromium, prepare(Options::default())?, "").await
}

#[tokio::test]
async fn fifty_members_and_an_election_are_shown() -> Result<()> {
    let Some(chromium) = chromium()? else { return Ok(()) };
    run("large.js", &chromium, prepare(one_node())?, "").await
}

#[tokio::test]
#[ignore = "it measures processor time for a minute"]
async fn ten_pages_cost_little() -> Result<()> {
    let Some(chromium) = chromium()? else { return Ok(()) };
    let mut cluster = prepare(Options::default())?;
    cluster.names().iter().for_each(|name| show_data(&mut cluster, name));
    run("cost.js", &chromium, cluster, "").await
}
