//! A binary says which version and commit it is.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::compose::workspace;
use cluster_tests::wait::eventually;

use crate::backup::wal::understudy;
use crate::membership::members::at;

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[tokio::test(flavor = "multi_thread")]
async fn the_command_the_first_log_line_and_the_status_show_the_same_commit() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let printed = understudy(&cluster, &["version"])?;
    let commit = printed["commit"].as_str().unwrap_or_default();
    if workspace().join(".git").exists() {
        ensure!(!commit.is_empty(), "{printed}");
    }

    let log = cluster.log("n1");
    let first = log.lines().next().context("the log is empty")?;
    ensure!(first.contains(VERSION), "{first}");
    ensure!(first.contains(commit), "{first}");

    eventually("every member to report its binary", async || {
        let status = understudy(&cluster, &["status"])?;
        for index in 0..cluster.names().len() {
            let member = &status["members"][index];
            ensure!(member["binary_version"] == VERSION, "{member}");
            ensure!(member["binary_commit"] == commit, "{member}");
        }
        Ok(())
    })
    .await?;

    let table = at(&cluster, &["status"]).await?;
    ensure!(table.contains(&format!("\nbinary    {VERSION}")), "{table}");
    cluster.finish().await
}
