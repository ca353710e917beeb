//! A server archives to a container in Azurite, and another one is restored from it.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::process::{run, server_binary};
use cluster_tests::view::View;
use understudy_client::Client;
use understudy_testkit::azurite::{Azurite, SAS_TOKEN};

use crate::backup::recovery::elsewhere;
use crate::backup::wal::understudy;

const URL: &str = "az://backups/db";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Azurite"]
async fn a_backup_and_the_wal_after_it_are_restored_from_azure() -> Result<()> {
    let azurite = Azurite::start()?;
    let variables = azurite.variables(("AZURE_STORAGE_SAS_TOKEN", SAS_TOKEN));
    let mut cluster = start_with(&variables).await?;

    understudy(&cluster, &["config", "set", &format!("archive_url={URL}")])?;
    understudy(&cluster, &["put", "backup", "1"])?;
    understudy(&cluster, &["backup", "create"])?;
    let put = understudy(&cluster, &["put", "wal", "2"])?;
    let end = put["position"]["lsn"].as_u64().context("an LSN")?;
    understudy(&cluster, &["wal", "switch"])?;

    let is_archived = |view: &View| (view.primary()?.archive.as_ref()?.reached_lsn >= end).then_some(());
    cluster.wait_for("the WAL to be archived", WAIT_MAX, is_archived).await?;
    understudy(&cluster, &["backup", "verify"])?;
    ensure!(!cluster.log("n1").contains("sig="), "the log contains the SAS token");
    cluster.kill9("n1")?;

    let mut copy = elsewhere(&[])?;
    let mut restore = Command::new(server_binary()?);
    restore.args(["restore", "--from", URL, "--no-archive", "--data-dir"]).arg(copy.data_dir("s"));
    run(restore.envs(variables))?;
    copy.exclude("t");
    copy.start_node("s")?;
    copy.wait_for("s to accept writes", WAIT_MAX, |view| view.writable_primary()).await?;

    let client = Client::connect(vec![copy.address("s").to_owned()], understudy_client::Options::default()).await?;
    for key in ["backup", "wal"] {
        ensure!(client.get(key).await?.found.is_some(), "the key {key} is missing");
    }
    copy.finish().await?;
    cluster.finish().await
}

/// Starts a single server with these variables in its environment.
async fn start_with(variables: &[(String, String)]) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(&Options { names: vec!["n1".to_owned()], ..Options::default() })?;

    let launch = cluster.launch_mut("n1");
    let server = std::mem::replace(&mut launch.binary, "env".into());
    let assignments = variables.iter().map(|(name, value)| format!("{name}={value}"));
    launch.arguments.splice(..0, assignments.chain([server.display().to_string()]));

    cluster.start_all()?;
    cluster.wait_settled().await?;
    Ok(cluster)
}
