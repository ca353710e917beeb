//! Who gets in when an operator has consented to nothing.

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::network::Network;
use cluster_tests::process::{NO_CONSENTS, server_binary};
use cluster_tests::view::View;
use tokio::process::Command;

const PASSWORD: &str = "a password for one test";

/// Runs the command line at n1. The error is what it has printed.
async fn understudy(cluster: &Cluster, line: &str) -> Result<String> {
    let mut command = Command::new(server_binary()?);
    command.args(["--endpoints", cluster.address("n1"), "--timeout", "60s"]).args(line.split(' '));
    command.envs(["UNDERSTUDY_PASSWORD", "UNDERSTUDY_NEW_PASSWORD"].map(|name| (name, PASSWORD)));
    let output = command.output().await?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

async fn is_refused(cluster: &Cluster, line: &str, words: &str) -> Result<()> {
    let outcome = understudy(cluster, line).await;
    ensure!(outcome.as_ref().is_err_and(|error| error.to_string().contains(words)), "{line}: {outcome:?}");
    Ok(())
}

async fn restart_with(cluster: &mut Cluster, flags: &[&str]) -> Result<()> {
    cluster.stop_node("n1").await?;
    cluster.launch_mut("n1").arguments.extend(flags.iter().map(ToString::to_string));
    cluster.start_node("n1")
}

/// Whether `config check` lets the running n1 open its client port without a consent.
async fn passes_check_beyond_loopback(cluster: &Cluster) -> Result<bool> {
    let file = cluster.dir().join("exposed.toml");
    std::fs::write(&file, format!("data_dir = {:?}\nlisten = '0.0.0.0:7400'", cluster.data_dir("n1")))?;
    let output = Command::new(server_binary()?).args(["config", "check"]).arg(file).output().await?;
    Ok(output.status.success())
}

/// n1 alone, and n2, which can join.
fn sole_member() -> Options {
    Options { names: vec!["n1".to_owned(), "n2".to_owned()], joining: vec!["n2".to_owned()], ..Options::default() }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn no_open_cluster_is_created_or_joined_beyond_loopback() -> Result<()> {
    let network = Network::for_test(&["n1", "n2"])?;
    let mut cluster = Cluster::prepare(&sole_member().network(&network).node("n2", &NO_CONSENTS))?;
    let consenting = cluster.launch("n1").clone();
    cluster.launch_mut("n1").arguments.extend(NO_CONSENTS.map(str::to_owned));
    cluster.start_node("n1")?;
    ensure!(cluster.wait_exit("n1").await?.code() == Some(1));
    let log = cluster.log("n1");
    ensure!(log.contains("--initial-admin") && log.contains("--allow-open"), "{log}");
    ensure!(!log.contains("created the cluster"), "{log}");

    *cluster.launch_mut("n1") = consenting;
    cluster.start_node("n1")?;
    cluster.wait_settled().await?;
    cluster.start_node("n2")?;
    ensure!(cluster.wait_exit("n2").await?.code() == Some(1) && cluster.log("n2").contains("--allow-open"));
    ensure!(!understudy(&cluster, "members list").await?.contains("n2"));

    restart_with(&mut cluster, &NO_CONSENTS).await?;
    ensure!(cluster.wait_exit("n1").await?.code() == Some(1));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_initial_admin_is_the_only_user_and_a_sole_member_refuses_peers() -> Result<()> {
    let mut cluster = Cluster::prepare(&sole_member())?;
    cluster.start_node("n1")?;
    understudy(&cluster, "put order paid").await?;
    understudy(&cluster, "user add stranger --role admin").await?;

    let file = cluster.dir().join("password").display().to_string();
    std::fs::write(&file, PASSWORD)?;
    let admin = ["--initial-admin", "root", "--initial-admin-password-file", &file];
    restart_with(&mut cluster, &[&admin[..], &NO_CONSENTS].concat()).await?;
    ensure!(understudy(&cluster, "--user root get order").await?.trim() == "paid");
    is_refused(&cluster, "get order", "needs a user").await?;
    is_refused(&cluster, "--user stranger get order", "wrong").await?;
    ensure!(understudy(&cluster, "--user root access show").await?.contains("access control is off"));

    cluster.start_node("n2")?;
    cluster.wait_for_log("n2", "--allow-open-peer-port").await?;
    let add = format!("--user root members add {}", cluster.peer_address("n2"));
    is_refused(&cluster, &add, "--allow-open-peer-port").await?;
    cluster.kill9("n2")?;

    understudy(&cluster, "--user root user add root --role admin").await?;
    understudy(&cluster, "--user root access enable").await?;
    understudy(&cluster, "--user stranger get order").await?;
    ensure!(passes_check_beyond_loopback(&cluster).await?);
    understudy(&cluster, "--user root access disable").await?;
    ensure!(!passes_check_beyond_loopback(&cluster).await?);
    understudy(&cluster, "get order").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_gives_no_new_command_or_password_file_but_a_stored_command_runs() -> Result<()> {
    let mut cluster = Cluster::prepare(&sole_member())?;
    cluster.start_node("n1")?;
    understudy(&cluster, "put order paid").await?;
    understudy(&cluster, "config set archive_command=true").await?;
    restart_with(&mut cluster, &NO_CONSENTS).await?;

    understudy(&cluster, "put order shipped").await?;
    understudy(&cluster, "wal switch").await?;
    let has_archived = |view: &View| view.primary()?.archive.as_ref()?.last_archived_time;
    cluster.wait_for("the stored command", WAIT_MAX, has_archived).await?;

    is_refused(&cluster, "config set archive_command=false", "allow_shell_commands").await?;
    let subscribe = "subscription create a --from 127.0.0.1:1 --prefix a --from-user a --from-password-file /missing";
    is_refused(&cluster, subscribe, "allow_shell_commands").await?;
    understudy(&cluster, "config set archive_command=true").await?;
    understudy(&cluster, "config reset archive_command").await?;
    cluster.finish().await
}
