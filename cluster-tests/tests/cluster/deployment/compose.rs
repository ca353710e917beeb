//! Starts the compose file as a user does and injects faults into its containers: they are killed, paused,
//! disconnected, restarted, or lose their volume. Clients write and read all the time. Each test prints one line,
//! `compose=NAME availability=... longest_gap_ms=...`.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::availability::Availability;
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::compose::{Compose, IMAGE, NODES, workspace};
use cluster_tests::history::Nanos;
use cluster_tests::lines::blocks;
use cluster_tests::node_client::NodeClient;
use cluster_tests::process::run;
use cluster_tests::requires;
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::{View, member};

const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum time for which a node is paused or disconnected.
const LASTS: Duration = Duration::from_secs(4);

struct Case {
    name: &'static str,
    compose: Compose,
    scenario: Scenario,
    primary: String,
    from: Nanos,
}

impl Case {
    async fn begin(name: &'static str) -> Result<Case> {
        Self::on(name, Compose::for_test(name)?).await
    }

    async fn on(name: &'static str, compose: Compose) -> Result<Case> {
        let scenario = match Scenario::with_cluster(compose.cluster()?).await {
            Ok(scenario) => scenario,
            Err(error) => return Err(error.context(compose.logs())),
        };
        let primary = scenario.cluster.wait_settled().await?;
        let from = scenario.workload.recorder.now();
        Ok(Case { name, compose, scenario, primary, from })
    }

    /// Waits until another node acknowledges commits.
    async fn fails_over(&self, since: understudy_types::TimelineId) -> Result<()> {
        let acknowledged = self.scenario.workload.wait_timeline_after(since, WAIT_MAX).await;
        acknowledged.with_context(|| self.compose.logs())?;
        self.scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await.map(drop)
    }

    /// Starts a fault of the primary's container with `begin` and ends it with `end`, after at least `lasts`. Another
    /// node must take over in the meantime, and the old primary must rejoin.
    async fn fault(
        &self,
        begin: impl FnOnce(&Compose, &str) -> Result<()>,
        lasts: Duration,
        end: impl FnOnce(&Compose, &str) -> Result<()>,
    ) -> Result<()> {
        let primary = self.scenario.cluster.wait_settled().await.with_context(|| self.compose.logs())?;
        let timeline = self.scenario.workload.progress().timeline();
        begin(&self.compose, &primary)?;
        let lasts = tokio::time::sleep(lasts);
        self.fails_over(timeline).await?;
        lasts.await;
        end(&self.compose, &primary)?;
        let rejoined = self.scenario.cluster.wait_rejoined(&primary, WAIT_MAX).await;
        rejoined.with_context(|| self.compose.logs()).map(drop)
    }

    async fn kill_and_restart(&self) -> Result<()> {
        let kill = |compose: &Compose, name: &str| compose.on("kill", name);
        self.fault(kill, Duration::ZERO, |compose, name| compose.on("start", name)).await
    }

    async fn end(self) -> Result<()> {
        let Case { name, compose, scenario, from, .. } = self;
        let to = scenario.workload.recorder.now();
        let verdict = scenario.check_history().await.with_context(|| compose.logs())?;
        println!(
            "compose={name} {} elections={} lost={} duplicated={} violations={}",
            Availability::during(&verdict.history, from, to),
            verdict.history.timelines.switches().len() - 1,
            verdict.lost,
            verdict.duplicated,
            verdict.violations.len()
        );
        verdict.ensure_no_violations()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn the_primarys_container_is_killed() -> Result<()> {
    let case = Case::begin("kill").await?;
    let first_process = case.compose.compose(&["exec", "-T", "a", "cat", "/proc/1/comm"])?;
    ensure!(first_process.trim() == "tini", "the init process is {first_process}");
    case.kill_and_restart().await?;
    case.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn the_primarys_container_is_paused() -> Result<()> {
    let case = Case::begin("pause").await?;
    let pause = |compose: &Compose, name: &str| compose.on("pause", name);
    case.fault(pause, LASTS, |compose, name| compose.on("unpause", name)).await?;
    case.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn the_primarys_container_is_disconnected() -> Result<()> {
    let case = Case::begin("disconnect").await?;
    case.fault(Compose::disconnect, LASTS, Compose::connect).await?;
    case.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn all_containers_are_restarted() -> Result<()> {
    let case = Case::begin("restart").await?;
    let timeline = case.scenario.workload.progress().timeline();
    case.compose.compose(&["restart", "--timeout", "10"])?;
    case.fails_over(timeline).await?;
    case.scenario.cluster.wait_settled().await?;
    case.end().await
}

#[test]
#[ignore = "needs containers"]
fn the_image_has_certificates_and_runs_the_demo() -> Result<()> {
    Compose::prepared("image")?;
    let in_image = |flags: &[&str], arguments: &[&str]| {
        run(Command::new("docker").args(["run", "--rm", "--network", "none"]).args(flags).arg(IMAGE).args(arguments))
    };
    in_image(&["--entrypoint", "test"], &["-s", "/etc/ssl/certs/ca-certificates.crt"])?;
    in_image(&["--entrypoint", "grep"], &["rocksdb/LICENSE", "/usr/share/doc/understudy/THIRD-PARTY-LICENSES"])?;
    in_image(&["--user", "12345:0", "--entrypoint", "touch"], &["/var/lib/understudy/file"])?;
    // Like a machine that is not Debian, the container has no list of packages.
    let shown = in_image(&["--tmpfs", "/var/lib/dpkg"], &["demo"])?;
    ensure!(shown.contains("orders.jsonl") && shown.contains("byte-identical on all nodes"), "{shown}");
    Ok(())
}

#[test]
#[ignore = "needs containers"]
fn the_volumes_keep_the_names_under_which_clusters_have_their_data() -> Result<()> {
    Compose::prepared("names")?;

    let config = |variable: Option<(&str, &str)>, flags: &[&str]| {
        let mut command = Command::new(cluster_tests::compose::binary());
        command.args(["--file", "docker/compose.yaml"]).args(flags).arg("config").current_dir(workspace());
        run(command.env_remove("COMPOSE_PROJECT_NAME").env_remove("COMPOSE_VOLUME_PREFIX").envs(variable))
    };
    for (variable, flags, volume) in [
        (None, &[][..], "name: docker_a"),
        (Some(("COMPOSE_PROJECT_NAME", "shop")), &[], "name: shop_a"),
        (Some(("COMPOSE_VOLUME_PREFIX", "test")), &["-p", "test"], "name: test_a"),
        (Some(("COMPOSE_VOLUME_PREFIX", "docker")), &["-p", "prod"], "name: docker_a"),
    ] {
        let shown = config(variable, flags)?;
        ensure!(shown.contains(volume), "{shown}");
    }

    // It would share the volumes of the first project, or start without its data.
    let refused = config(None, &["-p", "test"]);
    ensure!(refused.as_ref().is_err_and(|why| format!("{why:#}").contains("set COMPOSE_VOLUME_PREFIX")), "{refused:?}");
    Ok(())
}

/// Runs the command line client on this machine, as an operator does.
fn understudy(endpoints: &str, arguments: &[&str]) -> Result<String> {
    let binary = std::env::var_os("UNDERSTUDY_BIN").context("UNDERSTUDY_BIN is not set")?;
    run(Command::new(binary).args(arguments).env("UNDERSTUDY_ENDPOINTS", endpoints))
}

/// Kills the primary and `others` more containers. The cluster must accept writes afterwards.
async fn loses_some(compose: &Compose, members: usize, others: usize) -> Result<()> {
    let cluster = compose.cluster()?;
    let all_vote = |view: &View| {
        // Only standbys of the sync list can take over.
        view.settled(&cluster.names(), None)?;
        let status = view.primary().filter(|status| status.members.len() == members)?;
        status.members.iter().all(|member| member.voter && !member.joining).then(|| status.clone())
    };
    cluster.wait_for("all members to vote", WAIT_MAX, all_vote).await.with_context(|| compose.logs())?;
    let (endpoints, acks) = (cluster.endpoints().join(","), u32::try_from(others + 1)?);
    if others > 0 {
        understudy(&endpoints, &["config", "set", &format!("synchronous_standby_names=ANY {acks} (*)")])?;
    }
    let has_acks = |view: &View| all_vote(view).filter(|it| it.sync.as_ref().is_some_and(|sync| sync.acks == acks));
    let status = cluster.wait_for("the sync list", WAIT_MAX, has_acks).await.with_context(|| compose.logs())?;
    understudy(&endpoints, &["put", "greeting", "hello", "--timeout", "60s"])?;
    let standbys = status.members.iter().map(|member| &member.name).filter(|name| **name != status.primary);
    for name in std::iter::once(&status.primary).chain(standbys.take(others)) {
        compose.on("kill", name)?;
    }
    let written = understudy(&endpoints, &["put", "greeting", "again", "--timeout", "60s"]);
    written.with_context(|| compose.logs())?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn two_containers_and_a_witness_lose_one() -> Result<()> {
    let compose = Compose::with_file("witness", "witness.yaml", &[])?;
    loses_some(&compose, 3, 0).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn five_containers_lose_two() -> Result<()> {
    let compose = Compose::with_file("five", "five.yaml", &["d", "e"])?;
    loses_some(&compose, 5, 1).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn a_standbys_volume_is_removed() -> Result<()> {
    let mut case = Case::begin("volume").await?;
    let lost = NODES.iter().copied().find(|name| *name != case.primary).context("a standby")?;
    let endpoints = case.compose.address(&case.primary);
    // The WAL is removed early, so that the new node must be seeded.
    understudy(&endpoints, &["config", "set", "wal_keep_size=0", "max_slot_wal_keep_size=0", "max_wal_size=32MiB"])?;
    case.scenario.wal_may_be_removed = true;
    case.compose.lose_volume(lost)?;
    case.scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    case.compose.compose(&["up", "-d", "--no-recreate", lost])?;
    // Both the node itself and `status` name the command that the operator must run.
    wait_for_replace_command(&case.compose, &case.scenario.cluster.client(lost, CLIENT_TIMEOUT), lost).await?;
    let check = case.compose.compose(&["exec", "-T", lost, "understudy", "ping", "--settled"]);
    ensure!(check.is_err(), "the health check succeeds without the volume");
    let all = NODES.map(|name| case.compose.address(name)).join(",");
    let shown = understudy(&all, &["status"])?;
    ensure!(shown.contains(&format!("run: understudy members replace {lost}")), "{shown}");
    let output = understudy(&endpoints, &["members", "replace", lost])?;
    ensure!(output.contains("replaced node"), "{output}");
    case.scenario.cluster.wait_rejoined(lost, WAIT_MAX).await.with_context(|| case.compose.logs())?;
    let votes = |view: &cluster_tests::view::View| {
        let member = view.primary()?.members.iter().find(|member| member.name == lost)?;
        (member.voter && !member.joining).then_some(())
    };
    case.scenario.cluster.wait_for("the new node to vote", WAIT_MAX, votes).await?;
    // The new node is a full member: the cluster survives the loss of the primary.
    case.kill_and_restart().await?;
    case.end().await
}

/// Waits until the node reports the command that replaces the lost member.
async fn wait_for_replace_command(compose: &Compose, client: &NodeClient, lost: &str) -> Result<()> {
    let command = format!("understudy members replace {lost}");
    let reported = async {
        loop {
            let status = client.status().await.ok();
            if status.is_some_and(|status| status.not_writable_reason.contains(&command)) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(WAIT_MAX, reported).await.with_context(|| compose.logs())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers, grpcurl, jq"]
async fn the_examples_in_the_grpcurl_document_work() -> Result<()> {
    let grpcurl = requires::tool("grpcurl", "UNDERSTUDY_GRPCURL")?;
    let compose = Compose::for_test("grpcurl")?;
    let cluster = compose.cluster()?;
    let primary = cluster.wait_settled().await.with_context(|| compose.logs())?;
    let folder = grpcurl.parent().context("the folder of grpcurl")?;
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap_or_default());
    let text = std::fs::read_to_string(workspace().join("docs/guide/grpcurl.md")).context("the cookbook")?;
    let (of_a_lost_node, blocks): (Vec<&str>, Vec<&str>) =
        blocks(&text, None).into_iter().partition(|block| block.contains("ReplaceMember"));
    ensure!(blocks.len() >= 12, "the cookbook has {} blocks", blocks.len());
    let copied = |block: &str, primary: &str| -> Result<()> {
        let lines = compose.lines_here(&format!("set -e\nPRIMARY={}\n{block}", compose.address(primary)));
        let output = run(Command::new("sh").arg("-c").arg(&lines).env("PATH", &path))?;
        ensure!(!output.trim().is_empty(), "{block}\nprinted nothing");
        Ok(())
    };

    // A standby takes writes without any setting.
    for standby in NODES.into_iter().filter(|name| *name != primary) {
        let mut put = Command::new(&grpcurl);
        put.args(["-plaintext", "-d", r#"{"operations": [{"put": {"key": "YW55", "value": "bm9kZQ=="}}]}"#]);
        let answer = run(put.arg(compose.address(standby)).arg("understudy.v1.Kv/Commit"))?;
        ensure!(answer.contains("\"position\""), "{standby} answers {answer}");
    }
    let stored = understudy(&compose.address(&primary), &["get", "any"])?;
    ensure!(stored.trim() == "node", "the primary has {stored}");

    for block in blocks {
        // One of them moves the primary.
        let primary = cluster.wait_settled().await.with_context(|| compose.logs())?;
        let before = cluster.view().await;
        copied(block, &primary)?;
        if block.contains("Cluster/Stop") {
            // Node b answers before it restarts.
            let incarnation = |view: &View| Some(member(view.answer("b")?, "b")?.incarnation.clone());
            let is_back = |view: &View| incarnation(view).filter(|new| Some(new) != incarnation(&before).as_ref());
            cluster.wait_for("the restart of b", WAIT_MAX, is_back).await?;
        }
    }
    let primary = cluster.wait_settled().await.with_context(|| compose.logs())?;
    // The last example needs a node with a lost disk. In the document, node a replaces node c.
    let lost = NODES.into_iter().find(|name| *name != primary).context("a standby")?;
    compose.lose_volume(lost)?;
    compose.compose(&["up", "-d", "--no-recreate", lost])?;
    wait_for_replace_command(&compose, &cluster.client(lost, CLIENT_TIMEOUT), lost).await?;
    let [block] = of_a_lost_node[..] else { anyhow::bail!("not one block has ReplaceMember: {of_a_lost_node:?}") };
    ensure!(block.contains("\"c\"") && block.contains("127.0.0.1:7401"), "{block}");
    copied(&block.replace("\"c\"", &format!("\"{lost}\"")).replace("127.0.0.1:7401", "$PRIMARY"), &primary)?;
    cluster.wait_rejoined(lost, WAIT_MAX).await.with_context(|| compose.logs())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs base images, grpcurl"]
    async fn an_image_from_source_answers_grpcurl_and_survives_a_kill() -> Result<()> {
        let grpcurl = requires::tool("grpcurl", "UNDERSTUDY_GRPCURL")?;
        let case = Case::on("source", Compose::from_source("source")?).await?;
        let in_a = |command: &[&str]| case.compose.compose(&[&["exec", "-T", "a"], command].concat());
        in_a(&["grep", "rocksdb/LICENSE", "/usr/share/doc/understudy/THIRD-PARTY-LICENSES"])?;

        in_a(&["understudy", "put", "greeting", "hello"])?;
        case.kill_and_restart().await?;

        let mut get = Command::new(grpcurl);
        get.args(["-plaintext", "-d", r#"{"key": "Z3JlZXRpbmc="}"#]);
        let answer = run(get.args([&case.compose.address("b"), "understudy.v1.Kv/Get"]))?;
        ensure!(answer.contains("aGVsbG8="), "{answer}");
        case.end().await
    }
}
