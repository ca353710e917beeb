//! A cluster of the last release keeps its version, and so its way back, until the upgrade is finished.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::view::View;
use understudy_types::data_dir::TRIAL;
use understudy_types::{ClusterVersion, unix_ms};

use super::restore;
use crate::backup::recovery::understudy;
use crate::backup::wal::understudy as json_at;
use crate::compatibility::released::fixture::Fixture;
use crate::membership::members::{at, refused_at};

const LAST_RELEASE: &str = "1aa4a8e";
const PAIR: [&str; 2] = ["sole", "spare"];
const DAY_S: i64 = 24 * 3600;

async fn version_of(cluster: &Cluster) -> Result<ClusterVersion> {
    let of_primary = |view: &View| Some(ClusterVersion::new(view.primary()?.cluster_version));
    cluster.wait_for("a primary", WAIT_MAX, of_primary).await
}

/// Waits until every member runs, and returns the seconds until the version rises.
async fn trial_left_s(cluster: &Cluster) -> Result<i64> {
    let left = |view: &View| Some(view.primary()?.version_rise_time?.seconds - unix_ms() / 1000);
    cluster.wait_for("the time of the rise", WAIT_MAX, left).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_way_back_is_open_for_a_week_unless_an_operator_finishes_the_upgrade() -> Result<()> {
    let fixture = Fixture::unpack(LAST_RELEASE)?;
    let mut cluster = fixture.prepare(&PAIR, &[])?;
    cluster.start_node("sole")?;
    at(&cluster, &["put", "updated", "1", "--timeout", "60s"]).await?;
    refused_at(&cluster, &["finish-upgrade"], "first start it on spare").await?;

    cluster.start_node("spare")?;
    let left_s = trial_left_s(&cluster).await?;
    ensure!((7 * DAY_S - 600..=7 * DAY_S).contains(&left_s), "{left_s} s are left");
    let status = at(&cluster, &["status"]).await?;
    ensure!(status.contains("version   13; members can go back"), "{status}");
    ensure!(version_of(&cluster).await? == ClusterVersion::OLDEST);

    for is_repeated in [false, true] {
        let finished = json_at(&cluster, &["finish-upgrade"])?;
        ensure!(finished["already_done"] == is_repeated, "{finished}");
        ensure!(finished["cluster_version"] == ClusterVersion::NEWEST.get(), "{finished}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_version_rises_when_the_member_with_the_longest_trial_has_run_for_so_long() -> Result<()> {
    let fixture = Fixture::unpack(LAST_RELEASE)?;
    let mut cluster = fixture.prepare(&PAIR, &["--finish-upgrade-after", "0"])?;
    cluster.launch_mut("spare").set_flag("--finish-upgrade-after", "100s");
    cluster.start_all()?;
    let has_run = |view: &View| {
        let status = view.primary()?;
        (status.version_rise_time?.seconds - status.time?.seconds <= 96).then_some(())
    };
    cluster.wait_for("the spare to run for some seconds", WAIT_MAX, has_run).await?;
    ensure!(version_of(&cluster).await? == ClusterVersion::OLDEST);

    cluster.stop_node("spare").await?;
    let stored = std::fs::read(cluster.data_dir("spare").join(TRIAL))?;
    cluster.launch_mut("spare").set_flag("--finish-upgrade-after", "2s");
    cluster.start_node("spare")?;
    let has_risen = |view: &View| (view.primary()?.cluster_version == ClusterVersion::NEWEST.get()).then_some(());
    cluster.wait_for("the rise", WAIT_MAX, has_risen).await?;

    let ran_ms = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).ok()?["ran_ms"].as_u64();
    let now = std::fs::read(cluster.data_dir("spare").join(TRIAL))?;
    ensure!(ran_ms(&now) >= Some(ran_ms(&stored).context("a time")?), "the count began again");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_made_from_old_data_keeps_its_version() -> Result<()> {
    let fixture = Fixture::unpack(LAST_RELEASE)?;
    let restored = restore(&fixture, "end", &["--system-id", &fixture.read("cluster.id")?, "--copy"]).await?;
    let password = fixture.path("password");
    at(&restored, &["access", "disable", "--user", "admin", "--password-file", &password, "--timeout", "60s"]).await?;
    ensure!(version_of(&restored).await? == ClusterVersion::OLDEST);
    restored.finish().await?;

    // The absent spare holds the version back, while the trial of the sole voter goes on.
    let old = fixture.start_with(&["sole"], &["--finish-upgrade-after", "1s"])?;
    let trial = old.data_dir("sole").join(TRIAL);
    old.wait_for("the trial to end", WAIT_MAX, |_| trial.exists().then_some(())).await?;
    old.finish().await?;

    understudy(&["recover", "--data-dir", &fixture.path("sole"), "--copy", "--yes"]).await?;
    ensure!(!trial.exists(), "the new cluster would continue the trial of the old one");
    let recovered = fixture.start(&["sole"])?;
    ensure!(version_of(&recovered).await? == ClusterVersion::OLDEST);
    recovered.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_cluster_and_those_that_are_made_from_it_have_the_newest_version() -> Result<()> {
    let names = ["n1", "restored"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::start(&Options { joining: names[1..].to_vec(), names, ..Options::default() }).await?;
    let [backup, first, restored] = ["backup", "n1", "restored"].map(|it| cluster.dir().join(it).display().to_string());
    ensure!(version_of(&cluster).await? == ClusterVersion::NEWEST);
    at(&cluster, &["backup", "create", "--to", &backup]).await?;
    cluster.stop_node("n1").await?;

    understudy(&["restore", "--from", &backup, "--data-dir", &restored, "--copy"]).await?;
    understudy(&["recover", "--data-dir", &first, "--copy", "--yes"]).await?;
    cluster.launch_mut("restored").remove_flag("--join");
    for name in ["restored", "n1"] {
        cluster.start_node(name)?;
        ensure!(version_of(&cluster).await? == ClusterVersion::NEWEST, "{name} has an older version");
        cluster.stop_node(name).await?;
    }
    cluster.finish().await
}
