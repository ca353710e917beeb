//! The old primary returns after a takeover, and archives commits that the new cluster lacks.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::process::server_binary;
use cluster_tests::view::View;
use tokio::process::Command;
use understudy_api::v1::Consistency;

use super::archive::Archive;
use super::recovery::understudy;
use crate::membership::members::at;
use crate::membership::non_voters::{put, two_machines, wait_for_key};

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_the_commits_that_a_takeover_has_lost_with_a_command_that_lists_them() -> Result<()> {
    let mut cluster = two_machines().await?;
    let archive = Archive::begin(&cluster).await?;
    archive.wait_complete(&cluster).await?;
    at(&cluster, &["config", "set", "archive_timeout=1h"]).await?;
    put(&cluster, "a", "payment/kept").await?;
    wait_for_key(&cluster, "b", "payment/kept", Consistency::Eventual).await?;

    cluster.stop_node("b").await?;
    put(&cluster, "a", "payment/lost-1").await?;
    put(&cluster, "a", "payment/lost-2").await?;
    cluster.kill9("a")?;
    let dir = cluster.data_dir("b").display().to_string();
    understudy(&["recover", "--data-dir", &dir, "--replace", "--yes"]).await?;
    cluster.start_node("b")?;
    put(&cluster, "b", "payment/new").await?;

    cluster.start_node("a")?;
    let finding = |view: &View| {
        let found = view.answer("b")?.task_problems.iter().find(|found| found.task == "lost_commits")?;
        Some(found.problem.clone())
    };
    let problem = cluster.wait_for("the lost commits", WAIT_MAX, finding).await?;
    let doctor = ["doctor", "--endpoints", cluster.address("b"), "-o", "json"];
    let doctor = Command::new(server_binary()?).args(doctor).output().await?;
    ensure!(!doctor.status.success(), "{doctor:?}");
    ensure!(String::from_utf8_lossy(&doctor.stdout).contains("task_lost_commits"), "{doctor:?}");

    let (_, command) = problem.split_once("run: understudy ").context("a command")?;
    let listed = understudy(&Vec::from_iter(command.split(' '))).await?;
    let keys = ["kept", "lost-1", "lost-2", "new"].map(|key| listed.contains(&format!("payment/{key}")));
    ensure!(keys == [false, true, true, false], "{listed}");
    cluster.kill9_all()
}
