//! Restore points and segments that end early, as an operator uses them on a running cluster.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::process::server_binary;
use serde_json::Value;

/// Runs the command line client and returns its JSON output.
pub fn understudy(cluster: &Cluster, arguments: &[&str]) -> Result<Value> {
    let mut command = Command::new(server_binary()?);
    command.args(arguments).args(["-o", "json"]).env("UNDERSTUDY_ENDPOINTS", cluster.endpoints().join(","));
    let output = command.output().context("cannot run understudy")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{arguments:?}: {errors}");
    serde_json::from_slice(&output.stdout).with_context(|| format!("{arguments:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_has_restore_points_and_identical_segments_that_ended_early() -> Result<()> {
    // INV-BYTES.
    let cluster = Cluster::start(&Options::default()).await?;
    let put = understudy(&cluster, &["put", "a", "1"])?;
    let point = understudy(&cluster, &["restore-point", "before migration"])?;
    ensure!(point["position"]["lsn"].as_u64() > put["position"]["lsn"].as_u64(), "{point} after {put}");
    let switched = understudy(&cluster, &["wal", "switch"])?;
    let next = switched["position"]["lsn"].as_u64().with_context(|| format!("no new segment: {switched}"))?;
    let idle = understudy(&cluster, &["wal", "switch"])?;
    ensure!(idle["position"].is_null(), "an idle primary began a segment: {idle}");
    let all_have_it = |view: &cluster_tests::view::View| {
        view.primary()?.members.iter().all(|member| member.flush_lsn >= next).then_some(())
    };
    cluster.wait_for("the whole segment on all nodes", WAIT_MAX, all_have_it).await?;
    let mut segments = Vec::new();
    for name in cluster.names() {
        let dir = cluster.data_dir(&name);
        let dumped = understudy(&cluster, &["wal", "dump", &dir.to_string_lossy(), "--kind", "restore-point"])?;
        ensure!(dumped["name"] == "before migration" && dumped["position"] == point["position"], "{name}: {dumped}");
        let segment = dir.join("wal/000000010000000000000001");
        segments.push(std::fs::read(&segment).with_context(|| segment.display().to_string())?);
    }
    ensure!(segments.windows(2).all(|pair| pair[0] == pair[1]), "the segments differ");
    cluster.finish().await
}
