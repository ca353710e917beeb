//! The call `Doctor`, and what servers say and refuse when their ports are not protected.

use std::process::Output;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::network::Network;
use cluster_tests::process::server_binary;
use tokio::process::Command;
use understudy_api::v1;
use understudy_client::{Client, Options as ClientOptions};

use crate::membership::members::at;

async fn doctor(client: &Client) -> Result<v1::DoctorResponse> {
    let mut answer = client.doctor().await?.context("the server lacks the call")?;
    answer.examined.sort_unstable();
    Ok(answer)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_asks_the_other_members_and_does_without_a_frozen_one() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    let client = Client::connect(cluster.endpoints(), ClientOptions::default()).await?;
    let answer = doctor(&client).await?;
    ensure!(answer.examined == cluster.names(), "{answer:?}");
    ensure!(answer.findings.iter().all(|finding| !finding.problem.contains("loopback")), "{answer:?}");

    let json: serde_json::Value = serde_json::from_str(&at(&cluster, &["doctor", "-o", "json"]).await?)?;
    let kinds: Vec<_> = json.as_array().context("a list")?.iter().map(|finding| &finding["kind"]).collect();
    ensure!(["one_host", "no_archive"].iter().all(|kind| kinds.iter().any(|found| *found == kind)), "{json}");

    let frozen = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    cluster.freeze(&frozen)?;
    let answer = doctor(&client).await?;
    ensure!(answer.examined.len() == 2 && !answer.examined.contains(&frozen), "{answer:?}");
    cluster.thaw(&frozen)?;
    cluster.finish().await
}

/// Runs the command line with the password of the user root.
async fn understudy(cluster: &Cluster, line: &str) -> Result<Output> {
    let mut command = Command::new(server_binary()?);
    command.args(["--endpoints", cluster.address("n1"), "--allow-cleartext-password"]).args(line.split(' '));
    command.envs(["UNDERSTUDY_PASSWORD", "UNDERSTUDY_NEW_PASSWORD"].map(|name| (name, "a password for one test")));
    Ok(command.output().await?)
}

/// Checks that `understudy doctor` examines a cluster on loopback, whichever versions its servers have.
pub async fn gives_findings(cluster: &Cluster) -> Result<()> {
    let output = understudy(cluster, "doctor").await?;
    ensure!(String::from_utf8_lossy(&output.stdout).contains("all nodes run on 127.0.0.1"), "{output:?}");
    Ok(())
}

async fn succeeds(cluster: &Cluster, line: &str) -> Result<String> {
    let output = understudy(cluster, line).await?;
    let (out, error) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    ensure!(output.status.success(), "{line}: {out}{error}");
    Ok(out)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_open_peer_port_is_reported_and_with_users_needs_the_operator_to_insist() -> Result<()> {
    const REFUSAL: &str = "--allow-open-peer-port";
    let network = Network::for_test(&["n1", "n2"])?;
    let dir = tempfile::tempdir()?;
    let [config, hosts] = ["n1.toml", "hosts"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&config, "")?;
    std::fs::write(&hosts, "host all,+admin all password")?;
    let names = vec!["n1".to_owned(), "n2".to_owned()];
    let options = Options { names, joining: vec!["n2".to_owned()], ..Options::default() };
    let mut cluster = Cluster::prepare(&options.network(&network).node("n1", &["--config", &config]))?;
    for name in ["n1", "n2"] {
        // The variable would override the file.
        let launch = cluster.launch_mut(name);
        let binary = std::mem::replace(&mut launch.binary, "env".into()).display().to_string();
        launch.arguments.splice(..0, ["--unset=UNDERSTUDY_ALLOW_OPEN_PEER_PORT".to_owned(), binary]);
    }
    cluster.start_node("n1")?;
    cluster.wait_settled().await?;

    let warning = "listens beyond loopback without TLS and without users";
    for command in ["status", "status --output json", "doctor"] {
        let out = succeeds(&cluster, command).await?;
        ensure!(out.contains(&format!("n1 {warning}")), "{command}: {out}");
    }
    ensure!(cluster.log("n1").matches(warning).count() == 1, "{}", cluster.log("n1"));

    succeeds(&cluster, "user add root --role admin").await?;
    succeeds(&cluster, &format!("access set-hosts {hosts}")).await?;
    let refused = String::from_utf8(understudy(&cluster, "--user root access enable").await?.stderr)?;
    ensure!(refused.contains("the peer port of n1") && refused.contains(REFUSAL), "{refused}");
    std::fs::write(&config, "allow_open_peer_port = true")?;
    cluster.stop_node("n1").await?;
    cluster.start_node("n1")?;
    cluster.wait_settled().await?;
    succeeds(&cluster, "--user root access enable").await?;
    let out = succeeds(&cluster, "--user root doctor").await?;
    ensure!(out.contains("the peer port is open on n1"), "{out}");
    ensure!(!understudy(&cluster, "doctor").await?.status.success(), "a stranger gets the findings");

    cluster.start_node("n2")?;
    ensure!(cluster.wait_exit("n2").await?.code() == Some(1) && cluster.log("n2").contains(REFUSAL));
    ensure!(!succeeds(&cluster, "--user root status").await?.contains("n2"), "n2 has become a member");

    std::fs::write(&config, "")?;
    let refused = String::from_utf8(understudy(&cluster, "--user root restart --rolling").await?.stderr)?;
    ensure!(refused.contains("would not start again") && refused.contains(REFUSAL), "{refused}");
    ensure!(cluster.stop_node("n1").await?.success());
    cluster.start_node("n1")?;
    ensure!(cluster.wait_exit("n1").await?.code() == Some(1) && cluster.log("n1").contains(REFUSAL));
    cluster.finish().await
}
