//! A cluster whose servers are updated one after the other. `UNDERSTUDY_EARLIER` names the server of an earlier commit, which
//! `cargo xtask test` builds. Without it, the old and the new server are the same.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::process::server_binary;
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::View;
use understudy_client::{Client, Options as ClientOptions};

use crate::members::at;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);

#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_is_updated_and_uses_the_new_formats_afterwards() -> Result<()> {
    // OPS-5.
    let earlier: Option<PathBuf> = std::env::var_os("UNDERSTUDY_EARLIER").map(Into::into);
    let options = Options { binary: earlier.clone(), ..Options::default() };
    let mut scenario = Scenario::start_with(&options).await?;
    let primary = scenario.cluster.wait_settled().await?;
    let version = |view: &View| view.latest().map(|status| status.cluster_version);
    let before = scenario.cluster.wait_for("a version", WAIT_MAX, version).await?;
    let mut names = scenario.cluster.names();
    // Standbys first.
    names.sort_by_key(|name| *name == primary);
    let writer = Client::connect(scenario.cluster.endpoints(), ClientOptions::default()).await?;
    let writing = async {
        for number in 0_u64.. {
            writer.put("updating", number.to_string()).await?;
        }
        anyhow::Ok(())
    };
    let updating = async {
        for name in &names {
            scenario.cluster.stop_node(name).await?;
            scenario.cluster.launch_mut(name).binary = server_binary()?;
            scenario.cluster.start_node(name)?;
            scenario.cluster.wait_settled().await?;
            scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        outcome = writing => outcome.context("a request failed")?,
        outcome = updating => outcome?,
    }
    let is_newest = |view: &View| {
        let status = view.latest()?;
        (status.cluster_version == status.newest_version).then_some(status.cluster_version)
    };
    let after = scenario.cluster.wait_for("the newest version", WAIT_MAX, is_newest).await?;
    ensure!(after > before || earlier.is_none(), "the version went from {before} to {after}");
    // This needs the newest version.
    let primary = scenario.cluster.wait_settled().await?;
    scenario.cluster.client(&primary, ANSWER_TIMEOUT).switchover("").await?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_starts_the_program_that_is_installed_now() -> Result<()> {
    // OPS-5. The earlier server has no call for a restart, so both files contain the present one.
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
