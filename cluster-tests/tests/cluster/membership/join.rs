//! Nodes that join a running cluster.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::{View, member};
use cluster_tests::workload::{Load, Workload};

use crate::api::bad_input::set;
use crate::backup::recovery::understudy;
use crate::membership::members::at;
use crate::replication::seeding::{fill, segments};

/// Only n1 is an initial member.
fn options() -> Options {
    Options { joining: ["n2", "n3"].map(str::to_owned).to_vec(), ..Options::default() }
}

async fn start_alone(options: &Options) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(options)?;
    cluster.start_node("n1")?;
    cluster.wait_for("n1 to accept writes", WAIT_MAX, |view| view.writable_primary()).await?;
    Ok(cluster)
}

fn is_voter(view: &View, name: &str) -> bool {
    view.primary().and_then(|primary| member(primary, name)).is_some_and(|member| member.voter && !member.joining)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_from_one_node_to_three_under_load_and_loses_nothing_when_its_primary_is_killed() -> Result<()>
{
    let mut options = options();
    let little_wal = ["--wal-keep-size", "0", "--max-slot-wal-keep-size", "0", "--max-wal-size", "2MiB"];
    options.arguments.extend(little_wal.map(str::to_owned));
    let mut cluster = start_alone(&options).await?;
    // A joining node uses the segment size of the cluster, whatever its own setting is.
    set(&mut cluster.launch_mut("n3").arguments, "--wal-segment-size", "4MiB");
    // Until the first segments are gone, so that the second node has to be seeded.
    for round in 0.. {
        fill(&cluster, &round.to_string(), 10).await?;
        let found = segments(&cluster.data_dir("n1").join("wal"))?;
        if found.first().is_some_and(|first| !first.ends_with("000000010000000000000001")) {
            break;
        }
    }
    let workload = Workload::start(&cluster, Load::default());
    workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    let mut scenario = Scenario { cluster, workload, wal_may_be_removed: true, some: SOME };

    scenario.cluster.start_node("n2")?;
    // It resumes after a crash, whatever it had done.
    let is_added = |view: &View| member(view.primary()?, "n2").map(drop);
    scenario.cluster.wait_for("n2 to be added", WAIT_MAX, is_added).await?;
    scenario.cluster.kill9("n2")?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    scenario.cluster.start_node("n2")?;
    // It waits until n2 has joined.
    scenario.cluster.start_node("n3")?;
    let have_joined = |view: &View| ["n2", "n3"].iter().all(|name| is_voter(view, name)).then_some(());
    scenario.cluster.wait_for("n2 and n3 to be voters", WAIT_MAX, have_joined).await?;
    ensure!(scenario.cluster.log("n2").contains("the seed is complete"), "n2 was not seeded");

    let primary = scenario.cluster.wait_settled().await?;
    let before = scenario.workload.progress();
    scenario.cluster.kill9(&primary)?;
    scenario.workload.wait_timeline_after(before.timeline(), WAIT_MAX).await?;
    scenario.cluster.start_node(&primary)?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_to_five_nodes_and_shrinks_to_one_under_load() -> Result<()> {
    let names = ["n1", "n2", "n3", "n4", "n5"].map(str::to_owned).to_vec();
    let options = Options { joining: names[1..].to_vec(), names, ..Options::default() };
    let mut scenario = Scenario::with_cluster(start_alone(&options).await?).await?;
    // The last node may have been seeded.
    scenario.wal_may_be_removed = true;
    for (pair, voters) in [(["n2", "n3"], 3), (["n4", "n5"], 5)] {
        for name in pair {
            scenario.cluster.start_node(name)?;
        }
        wait_working_with(&scenario, voters).await?;
    }
    for (pair, voters) in [(["n1", "n2"], 3), (["n3", "n4"], 1)] {
        for name in pair {
            scenario.cluster.wait_settled().await?;
            at(&scenario.cluster, &["members", "remove", name]).await?;
            scenario.cluster.exclude(name);
            scenario.cluster.kill9(name)?;
        }
        wait_working_with(&scenario, voters).await?;
    }
    scenario.verdict().await?;
    Ok(())
}

/// Waits until the cluster consists of this many voters, and the clients go on.
async fn wait_working_with(scenario: &Scenario, voters: usize) -> Result<()> {
    let has_them = |view: &View| {
        let members = &view.primary()?.members;
        (members.len() == voters && members.iter().all(|member| is_voter(view, &member.name))).then_some(())
    };
    scenario.cluster.wait_for(&format!("{voters} voters"), WAIT_MAX, has_them).await?;
    scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_join_says_why() -> Result<()> {
    let mut cluster = start_alone(&options()).await?;
    // Nobody answers there, and n1 is the name of another member.
    let original = cluster.launch("n2").arguments.clone();
    let nobody = cluster.peer_address("n3").to_owned();
    set(&mut cluster.launch_mut("n2").arguments, "--join", &nobody);
    cluster.start_node("n2")?;
    cluster.wait_for_log("n2", &format!("{nobody}: ")).await?;
    cluster.stop_node("n2").await?;
    std::fs::remove_dir_all(cluster.data_dir("n2"))?;
    cluster.launch_mut("n2").arguments = original.clone();
    set(&mut cluster.launch_mut("n2").arguments, "--name", "n1");
    let n1 = cluster.client("n1", WAIT_MAX);
    let applied = async || anyhow::Ok(n1.status().await?.raft.context("no state of Raft")?.last_applied_index);
    let before = applied().await?;
    cluster.start_node("n2")?;
    cluster.wait_for_log("n2", "n1 is already a member").await?;
    cluster.stop_node("n2").await?;
    ensure!(applied().await? == before, "its attempts fill the Raft log");
    let members = |view: &View| Some(view.primary()?.members.len());
    let count = cluster.wait_for("the members", WAIT_MAX, members).await?;
    ensure!(count == 1, "{count} members after failed attempts");

    // With its own name it joins. The next start ignores the address, also if it belongs to another cluster.
    std::fs::remove_dir_all(cluster.data_dir("n2"))?;
    cluster.launch_mut("n2").arguments = original;
    cluster.start_node("n2")?;
    cluster.wait_for("n2 to be a voter", WAIT_MAX, |view| is_voter(view, "n2").then_some(())).await?;
    let other = start_alone(&options()).await?;
    let refused = async |endpoints: &[&str]| -> Result<String> {
        let shown = understudy(&["--endpoints", &endpoints.join(","), "status"]).await;
        Ok(shown.err().context("a status")?.to_string())
    };
    let text = refused(&[cluster.address("n1"), other.address("n1")]).await?;
    ensure!(text.contains("different clusters"), "{text}");
    let text = refused(&[cluster.peer_address("n1")]).await?;
    ensure!(text.contains("--peer-listen"), "{text}");
    cluster.stop_node("n2").await?;
    set(&mut cluster.launch_mut("n2").arguments, "--join", other.peer_address("n1"));
    cluster.start_node("n2")?;
    cluster.wait_for_log("n2", "did not join cluster").await?;
    cluster.wait_rejoined("n2", WAIT_MAX).await?;
    other.finish().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_does_not_know_a_node_with_a_raft_log_does_not_end_it() -> Result<()> {
    let mut cluster = start_alone(&options()).await?;
    let join = cluster.launch("n2").arguments.clone();
    let password = cluster.dir().join("password").display().to_string();
    std::fs::write(&password, "only-for-this-test")?;

    // Founders that disagree about their admin stop after the first entries of a Raft log, as a node that was just added may.
    let founders = format!("n2={},n3={}", cluster.peer_address("n2"), cluster.peer_address("n3"));
    for name in ["n2", "n3"] {
        let launch = cluster.launch_mut(name);
        launch.remove_flag("--join");
        launch.set_flag("--initial-cluster", &founders);
        launch.set_flag("--initial-admin", name);
        launch.set_flag("--initial-admin-password-file", &password);
        cluster.start_node(name)?;
    }
    let has_log =
        |_: &View| ["n2", "n3"].iter().any(|it| cluster.log(it).contains("the same --initial-admin")).then_some(());
    cluster.wait_for("a Raft log", WAIT_MAX, has_log).await?;
    for name in ["n2", "n3"] {
        cluster.kill9(name)?;
    }

    cluster.launch_mut("n2").arguments = join;
    cluster.start_node("n2")?;
    let waits = |view: &View| view.answer("n2")?.not_writable_reason.contains("is not empty").then_some(());
    cluster.wait_for("n2 to wait with the refusal", WAIT_MAX, waits).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_ends_an_empty_node_only_by_the_latest_cluster_state() -> Result<()> {
    let names = ["n1", "n2", "n3", "n4"].map(str::to_owned).to_vec();
    let options = Options { joining: names[3..].to_vec(), names, ..Options::default() };
    let options = options.node("n4", &["--allow-open-peer-port=false"]);
    let mut cluster = Cluster::start(&options).await?;
    let password = cluster.dir().join("password").display().to_string();
    std::fs::write(&password, "only-for-this-test")?;
    at(&cluster, &["user", "add", "admin", "--role", "admin", "--new-password-file", &password]).await?;
    let as_admin = |action| ["access", action, "--user", "admin", "--password-file", &password, "--timeout", "60s"];

    // Without TLS, n4 may not join a cluster that has users.
    at(&cluster, &as_admin("enable")).await?;
    let lagging = cluster.peer_address("n3").to_owned();
    cluster.launch_mut("n4").set_flag("--join", &lagging);
    cluster.start_node("n4")?;
    ensure!(!cluster.wait_exit("n4").await?.success());
    ensure!(cluster.log("n4").contains("--allow-open-peer-port"), "n4 has ended for another reason");

    // n3 misses that access control is turned off, and has nobody to ask.
    cluster.stop_node("n3").await?;
    at(&cluster, &as_admin("disable")).await?;
    cluster.kill9_all()?;
    for name in ["n3", "n4"] {
        cluster.start_node(name)?;
    }
    let waits = |view: &View| view.answer("n4")?.not_writable_reason.contains("latest cluster state").then_some(());
    cluster.wait_for("n4 to wait", WAIT_MAX, waits).await?;

    cluster.start_all()?;
    cluster.wait_for("n4 to be a voter", WAIT_MAX, |view| is_voter(view, "n4").then_some(())).await?;
    cluster.finish().await
}
