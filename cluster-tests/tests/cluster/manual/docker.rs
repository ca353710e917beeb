//! The commands of `docker/README.md`, and what the files of Compose do to a cluster that exists.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::compose::{Compose, IMAGE, NODES, workspace};
use cluster_tests::lines::blocks;
use cluster_tests::ports;
use cluster_tests::process::run;
use cluster_tests::wait::eventually;

use super::grpcurl::with_grpcurl;
use super::readme::run_lines;

fn lines_under(heading: &str) -> Result<String> {
    let lines = blocks(&std::fs::read_to_string(workspace().join("docker/README.md"))?, Some(heading)).concat();
    ensure!(!lines.is_empty(), "the section {heading} has no shell examples");
    Ok(lines)
}

async fn follow(compose: &Compose, lines: &str) -> Result<String> {
    let folder = tempfile::tempdir()?;
    run_lines(&compose.commands_here(lines), folder.path(), compose.environment()).await.with_context(|| compose.logs())
}

fn in_node(compose: &Compose, name: &str, arguments: &[&str]) -> Result<String> {
    compose.compose(&[&["exec", "-T", name, "understudy", "--timeout", "60s"], arguments].concat())
}

fn job(compose: &Compose, arguments: &[&str]) -> Result<String> {
    compose.compose(&[&["run", "--rm", "--no-deps", "-T"], arguments].concat())
}

fn ensure_refused(outcome: Result<String>, expected: &str) -> Result<()> {
    let outcome = outcome.map_err(|error| error.to_string());
    ensure!(outcome.as_ref().is_err_and(|error| error.contains(expected)), "no {expected} in {outcome:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn a_single_node_starts_and_names_its_user_id_if_it_cannot_write() -> Result<()> {
    let compose = Compose::prepared("single")?;
    let name = compose.container("db");
    let mut lines = lines_under("A single node")?;
    for (documented, here) in [
        ("-d --name db -v db:/var/lib/understudy", format!("-d --name {name}")),
        ("-p 127.0.0.1:7400", format!("-p 127.0.0.1:{}", ports::free(1)?[0])),
        ("exec db", format!("exec {name}")),
    ] {
        ensure!(lines.contains(documented), "no {documented} in:\n{lines}");
        lines = lines.replace(documented, &here);
    }
    let printed = follow(&compose, &lines).await;
    run(Command::new("docker").args(["rm", "--force", "--volumes", &name]))?;
    ensure!(printed?.contains("committed at"), "nothing was committed");

    let mut server = Command::new("docker");
    server.args(["run", "--rm", "--network", "none", IMAGE, "server", "--name", "a", "--data-dir", "/mnt"]);
    ensure_refused(run(server.args(["--initial-cluster", "a=127.0.0.1:7500"])), "user id 10001")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn an_application_connects_and_a_read_replica_outlives_the_voters() -> Result<()> {
    let compose = Compose::prepared("replica")?.adding("replica.yaml", &["r"])?;
    let printed = follow(&compose, &(lines_under("A read replica")? + &lines_under("Connect an application")?)).await?;
    ensure!(printed.matches("committed at").count() == 2, "{printed}");

    let cluster = compose.cluster()?;
    let view = cluster.view().await;
    let members = &view.answer("r").context("r does not answer")?.members;
    ensure!(members.iter().any(|member| member.name == "r" && member.non_voter), "{members:?}");

    NODES.iter().try_for_each(|name| compose.on("kill", name))?;
    ensure!(in_node(&compose, "r", &["get", "greeting", "--consistency", "eventual"])? == "hello");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn a_running_cluster_gets_backups_and_is_restored_without_its_volumes() -> Result<()> {
    let compose = Compose::for_test("backups")?;
    in_node(&compose, "a", &["put", "earlier", "kept"])?;
    let compose = compose.adding("backup.yaml", &[])?;
    let printed = follow(&compose, &lines_under("Backups")?).await?;
    ensure!(printed.ends_with("hello"), "{printed}");

    // The next start lacks the variables of the restore, and the job leaves the settings of the operator alone.
    in_node(&compose, "a", &["config", "set", "backup_schedule=0 0 * * 0"])?;
    compose.compose(&["up", "-d", "a", "b", "c"])?;
    job(&compose, &["repository"])?;
    ensure!(in_node(&compose, "b", &["config", "show", "backup_schedule"])?.contains("0 0 * * 0"));
    ensure!(in_node(&compose, "b", &["get", "earlier"])? == "kept");
    in_node(&compose, "b", &["backup", "create"])?;

    // Without the variables of a restore, empty nodes wait beside their backups.
    compose.compose(&["down"])?;
    for name in NODES {
        run(Command::new("docker").args(["volume", "rm", &compose.volume_name(name)]))?;
    }
    compose.compose(&["up", "-d", "a", "b", "c"])?;
    let waits = async || {
        ensure_refused(compose.compose(&["exec", "-T", "a", "understudy", "get", "earlier"]), "has found backups")
    };
    eventually("the empty nodes to find their backups", waits).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers, grpcurl"]
async fn a_running_cluster_is_secured() -> Result<()> {
    let compose = Compose::for_test("securing")?;
    in_node(&compose, "a", &["put", "secret", "42"])?;
    let compose = compose.adding("secure.yaml", &[])?;
    let printed = follow(&compose, &with_grpcurl(&lines_under("TLS and users")?)?).await?;
    ensure!(printed.contains("committed at") && printed.contains(r#""method": "cert""#), "{printed}");
    ensure_refused(in_node(&compose, "a", &["get", "secret"]), "needs a user")?;

    let before = job(&compose, &["admin", "access", "show"])?;
    job(&compose, &["setup"])?;
    ensure!(job(&compose, &["admin", "access", "show"])? == before, "the second run has changed the users");

    let compose = compose.adding("backup.yaml", &[])?;
    compose.compose(&["up", "-d", "a", "b", "c"])?;
    job(&compose, &["repository"])?;
    job(&compose, &["admin", "backup", "create"]).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn setup_says_that_a_cluster_stays_open_if_it_cannot_be_trusted() -> Result<()> {
    let compose = Compose::with_file("open", "replica.yaml", &["r"])?;
    in_node(&compose, "r", &["ping", "--settled"])?;
    in_node(&compose, "a", &["user", "add", "eve", "--no-password"])?;
    let compose = compose.adding("secure.yaml", &[])?;
    compose.compose(&["up", "-d", "a", "b", "c"])?;
    let stays_open =
        |why: &str| ensure_refused(job(&compose, &["setup"]), &format!("still off, so only the admin gets in: {why}"));
    let set_hosts = |rules: &str| {
        let line = format!("echo '{rules}' | understudy access set-hosts -");
        job(&compose, &["--entrypoint", "sh", "admin", "-c", &line])
    };

    stays_open("its member r has no certificate")?;
    compose.compose(&["rm", "--stop", "--force", "r"])?;
    job(&compose, &["admin", "members", "remove", "r"])?;
    stays_open("it has users")?;
    job(&compose, &["admin", "user", "remove", "eve"])?;
    set_hosts("host all all trust")?;
    stays_open("it has users or a host rule")?;

    set_hosts("")?;
    job(&compose, &["setup"])?;
    ensure_refused(in_node(&compose, "a", &["get", "greeting"]), "needs a user")
}

#[test]
#[ignore = "needs containers"]
fn each_node_has_its_own_name_in_jaeger() -> Result<()> {
    let config = Compose::prepared("jaeger")?.adding("observability.yaml", &[])?.compose(&["config"])?;
    let names: BTreeSet<_> =
        config.lines().filter_map(|line| line.trim().strip_prefix("OTEL_SERVICE_NAME: ")).collect();
    ensure!(names.len() == NODES.len(), "{config}");
    Ok(())
}
