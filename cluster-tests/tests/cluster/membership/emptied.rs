//! Restarts a node without its data directory. It has a new identity and must neither vote nor count as a member.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::scenario::{SOME, Scenario};

const WATCH: Duration = Duration::from_secs(4);

/// Awaits the end of a primary whose directory has vanished. Its log and the status of its successor must tell why.
async fn wait_replaced(cluster: &mut Cluster, primary: &str) -> Result<()> {
    ensure!(!cluster.wait_exit(primary).await?.success(), "it ended without an error");
    cluster.wait_for_log(primary, "the data directory has vanished").await?;
    let is_named = |view: &cluster_tests::view::View| {
        let member = view.primary()?.members.iter().find(|member| member.name == primary)?;
        member.problem.contains("its data directory has vanished").then_some(())
    };
    cluster.wait_for("status to name the cause", WAIT_MAX, is_named).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_whose_data_directory_vanishes_is_replaced_and_tells_why() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let primary = scenario.cluster.wait_settled().await?;
    let before = scenario.workload.progress().timeline();
    let dir = scenario.cluster.data_dir(&primary).to_owned();
    std::fs::rename(&dir, dir.with_extension("aside"))?;
    wait_replaced(&mut scenario.cluster, &primary).await?;
    scenario.workload.wait_timeline_after(before, WAIT_MAX).await?;
    std::fs::rename(dir.with_extension("aside"), &dir)?;
    scenario.cluster.start_node(&primary)?;
    scenario.verdict().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vanished_directory_is_named_even_if_the_wal_fails_first() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    let (dir, client) = (cluster.data_dir(&primary).to_owned(), cluster.client(&primary, WAIT_MAX));
    let fill_segment = || client.commit(put_request(random_request_id(), b"key", &vec![7; 600_000]));
    fill_segment().await?;
    std::fs::rename(&dir, dir.with_extension("aside"))?;
    let mut filled = 0;
    while fill_segment().await.is_ok() {
        filled += 1;
        ensure!(filled < 100, "the WAL grows without its directory");
    }
    wait_replaced(&mut cluster, &primary).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_node_never_votes_bootstraps_or_counts() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let primary = scenario.cluster.wait_settled().await?;
    let emptied = scenario.cluster.names().into_iter().find(|name| *name != primary).expect("two standbys");
    scenario.cluster.kill9(&emptied)?;
    std::fs::remove_dir_all(scenario.cluster.data_dir(&emptied)).context("emptying a node")?;
    scenario.cluster.start_node(&emptied)?;
    scenario.cluster.exclude(&emptied);
    scenario.cluster.wait_for_log(&emptied, "lost its data directory").await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    scenario.cluster.wait_unlisted(&emptied).await?;

    // Only one of three voters is left. If the emptied node could vote, there would be a majority.
    let primary = scenario.primary().await?;
    let before = scenario.workload.progress();
    scenario.cluster.kill9(&primary)?;
    let begin = Instant::now();
    while begin.elapsed() < WATCH {
        let view = scenario.cluster.view().await;
        ensure!(view.writable_primary().is_none(), "a node accepts writes without a majority:\n{view}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    ensure!(
        scenario.workload.progress().timeline() == before.timeline(),
        "a commit was acknowledged without a majority"
    );
    scenario.cluster.start_node(&primary)?;
    scenario.workload.wait_timeline_after(before.timeline(), WAIT_MAX).await?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_emptied_nodes_of_three_do_not_form_a_new_cluster() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let kept = scenario.cluster.wait_settled().await?;
    scenario.cluster.kill9_all()?;
    let emptied: Vec<String> = scenario.cluster.names().into_iter().filter(|name| *name != kept).collect();
    for name in &emptied {
        let (dir, aside) =
            (scenario.cluster.data_dir(name).to_owned(), scenario.cluster.dir().join(format!("{name}.aside")));
        std::fs::rename(&dir, &aside).context("setting a data directory aside")?;
    }
    scenario.cluster.start_all()?;
    for name in &emptied {
        scenario.cluster.wait_for_log(name, "lost its data directory").await?;
    }
    let view = scenario.cluster.view().await;
    ensure!(view.writable_primary().is_none(), "a cluster with two emptied nodes accepts writes:\n{view}");
    // When the directories are restored, the old cluster continues with all its data.
    scenario.cluster.kill9_all()?;
    for name in &emptied {
        let (dir, aside) =
            (scenario.cluster.data_dir(name).to_owned(), scenario.cluster.dir().join(format!("{name}.aside")));
        std::fs::remove_dir_all(&dir).context("removing the empty directory")?;
        std::fs::rename(&aside, &dir).context("putting a data directory back")?;
    }
    scenario.cluster.start_all()?;
    scenario.verdict().await?;
    Ok(())
}
