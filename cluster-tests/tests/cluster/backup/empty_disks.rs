//! Empty nodes create no empty cluster beside their own backups (INV-IDENTITY).

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};

use super::fences::one_node;
use super::recovery::understudy;
use crate::membership::members::{at, refused_at};

/// Its directory does not exist yet.
fn url_beside(cluster: &Cluster) -> String {
    format!("file://{}", cluster.dir().join("repository").display())
}

fn set_flag(cluster: &mut Cluster, flag: &str, value: &str) {
    for name in cluster.names() {
        cluster.launch_mut(&name).set_flag(flag, value);
    }
}

/// Returns the system id.
async fn back_up(cluster: &Cluster) -> Result<String> {
    let primary = cluster.wait_settled().await?;
    at(cluster, &["put", "order", "paid"]).await?;
    at(cluster, &["backup", "create"]).await?;
    Ok(cluster.client(&primary, WAIT_MAX).status().await?.system_id)
}

fn lose_all_disks(cluster: &mut Cluster) -> Result<()> {
    cluster.kill9_all()?;
    cluster.names().iter().try_for_each(|name| cluster.empty(name))?;
    cluster.start_all()
}

#[tokio::test(flavor = "multi_thread")]
async fn founders_wait_for_their_repository_and_beside_their_backups_until_they_restore() -> Result<()> {
    let mut cluster = Cluster::prepare(&Options::default().node("n1", &["--witness"]))?;
    let url = url_beside(&cluster);
    set_flag(&mut cluster, "--archive-url", &url);
    cluster.start_all()?;
    cluster.wait_for_log("n1", "cannot look for earlier backups").await?;
    std::fs::create_dir(cluster.dir().join("repository"))?;
    let old = back_up(&cluster).await?;

    // The witness would create the cluster, and does not read the repository itself.
    lose_all_disks(&mut cluster)?;
    let advice = format!("--auto-join --restore-from {url} --system-id {old} --restore-intent replace");
    cluster.wait_for_log("n1", &advice).await?;
    refused_at(&cluster, &["get", "order", "--timeout", "2s"], "has found backups").await?;

    cluster.kill9_all()?;
    for name in cluster.names() {
        cluster.launch_mut(&name).arguments.extend(advice.split(' ').map(str::to_owned));
    }
    cluster.start_all()?;
    ensure!(at(&cluster, &["get", "order", "--timeout", "90s"]).await?.contains("paid"));
    cluster.kill9_all()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_backups_by_the_same_names_of_a_cluster_that_has_not_ended_are_in_the_way() -> Result<()> {
    let mut cluster = Cluster::prepare(&one_node())?;
    let url = url_beside(&cluster);
    std::fs::create_dir(cluster.dir().join("repository"))?;
    set_flag(&mut cluster, "--archive-url", &url);
    cluster.start_all()?;
    let first = back_up(&cluster).await?;

    let mut other = Cluster::prepare(&Options { names: vec!["other".to_owned()], ..Options::default() })?;
    set_flag(&mut other, "--archive-url", &url);
    other.start_all()?;
    back_up(&other).await?;
    other.finish().await?;

    lose_all_disks(&mut cluster)?;
    cluster.wait_for_log("n1", &format!("--ignore-backups-of {first}")).await?;
    set_flag(&mut cluster, "--ignore-backups-of", &first);
    lose_all_disks(&mut cluster)?;
    back_up(&cluster).await?;

    // The second cluster has ended once its replacement has a backup. The third one ends with its demotion.
    cluster.stop_node("n1").await?;
    let dir = cluster.data_dir("n1").display().to_string();
    understudy(&["recover", "--data-dir", &dir, "--replace", "--yes"]).await?;
    cluster.start_all()?;
    back_up(&cluster).await?;
    at(&cluster, &["demote"]).await?;
    lose_all_disks(&mut cluster)?;
    at(&cluster, &["put", "order", "open", "--if-absent", "--timeout", "60s"]).await?;
    cluster.finish().await
}
