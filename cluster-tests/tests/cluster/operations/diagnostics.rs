//! `understudy activity` and `understudy debug bundle`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::certificates::Certificates;
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::process::server_binary;
use cluster_tests::{etcd, wait};
use serde_json::json;
use tokio::process::Command;
use understudy_api::v1;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::two_phase_client::TwoPhaseClient;
use understudy_client::{Client, Security};
use understudy_net::Dialer;

use crate::steps;

async fn activity(client: &Client) -> Result<v1::ActivityResponse> {
    Ok(client.activity(v1::ActivityRequest { limit: 100, ..Default::default() }).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn short_connections_are_added_up_and_an_open_one_can_be_ended() -> Result<()> {
    let cluster = Cluster::start(&Options::default().etcd()?).await?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let client = Client::connect(cluster.endpoints(), Default::default()).await?;

    client.grant_lease(Duration::from_secs(600)).await?;
    let mut kv = KvClient::new(steps::channel(&Dialer::default(), cluster.address(&standby))?);
    let mut watch =
        kv.watch(v1::WatchRequest { keys: vec![steps::key("w")], ..Default::default() }).await?.into_inner();
    for _ in 0..30 {
        // In base64, the key is `hot`.
        etcd::post(cluster.etcd_address(&standby), "/v3/kv/put", &json!({ "key": "aG90" })).await?;
    }

    let answer = activity(&client).await?;
    let writers: Vec<_> = answer.clients.iter().filter(|client| client.writes_per_second > 0.0).collect();
    ensure!(writers.len() == 1, "a forwarded write counts once: {answer:?}");
    assert_eq!((&writers[0].node, writers[0].api.as_str()), (&standby, "etcd"));
    assert_eq!(writers[0].busiest_prefix.as_ref().context("a prefix")?.text, "hot");
    assert_eq!(answer.clients.iter().map(|client| client.leases).sum::<u64>(), 1);

    let watcher = answer.connections.iter().find(|connection| connection.watches == 1).context("the watcher")?;
    ensure!(!client.end_connection(&standby, "127.0.0.1:1").await?);
    ensure!(client.end_connection(&watcher.node, &watcher.address).await?);
    wait::until("the end of the watch", async || Ok(watch.message().await.err())).await?;
    wait::eventually("no watch is listed", async || {
        ensure!(activity(&client).await?.clients.iter().all(|client| client.watches == 0));
        Ok(())
    })
    .await?;
    cluster.finish().await
}

async fn connect(cluster: &Cluster, certificates: &Certificates, user: &str) -> Result<Client> {
    let (cert, key) = certificates.user(user)?;
    let security = Security::new().ca(certificates.ca_file()).certificate(cert, key);
    Ok(Client::connect_with(cluster.endpoints(), Default::default(), security).await?)
}

/// Besides `admin`, there is `app`, a monitor who may use the keys below `planted/`.
async fn add_users(admin: &Client) -> Result<()> {
    let grants = vec![v1::Grant { start: "planted/".into(), end: "planted0".into(), read: true, write: true }];
    admin.add_role(v1::AddRoleRequest { name: "app".into(), grants }).await?;
    for name in ["admin", "app"] {
        let roles = vec![name.into(), "monitor".into()];
        let password = "a planted password".into();
        admin.add_user(v1::AddUserRequest { name: name.into(), password, roles, ..Default::default() }).await?;
    }
    Ok(admin.enable_access(true).await.map(drop)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_call_shows_its_stage_to_monitors_and_its_key_only_to_readers() -> Result<()> {
    let options =
        Options { names: vec!["n1".to_owned()], ..Options::default() }.node("n1", &["--slow-call-time", "200ms"]);
    let (cluster, certificates) = Cluster::start_with_tls(&options).await?;
    let admin = connect(&cluster, &certificates, "admin").await?;
    add_users(&admin).await?;
    let app = connect(&cluster, &certificates, "app").await?;

    let mut two_phase =
        TwoPhaseClient::new(steps::channel(&certificates.dialer(Some("admin"))?, cluster.address("n1"))?);
    admin.put("salaries", "0").await?;
    two_phase.prepare(steps::prepare("blocker", steps::then([steps::put("salaries", "1")]))).await?;
    let is_locked = |call: &v1::CallActivity| {
        call.stages.iter().any(|stage| stage.name == "lock" && stage.duration.is_some_and(|time| time.seconds > 0))
    };
    let release = async {
        wait::until("a call that waits for the lock", async || {
            Ok(activity(&app).await?.clients.into_iter().filter_map(|client| client.oldest_call).find(is_locked))
        })
        .await?;
        anyhow::Ok(two_phase.rollback_prepared(steps::finish("blocker")).await?)
    };
    let (written, released) = tokio::join!(admin.put("salaries", "2"), release);
    written?;
    released?;

    let mut slow_calls = activity(&admin).await?.slow_calls.into_iter();
    let slow = slow_calls.find(|slow| slow.call.as_ref().is_some_and(is_locked)).context("the slow call")?;
    assert_eq!(slow.user, "admin");
    assert_eq!(slow.call.and_then(|call| call.keys).context("its key")?.text, "salaries");
    cluster.wait_for_log("n1", "slow call").await?;
    ensure!(!cluster.log("n1").contains("salaries"));

    app.put("planted/own", "1").await?;
    let seen = format!("{:?}", activity(&app).await?);
    ensure!(seen.contains("planted/own"), "{seen}");
    ensure!(!seen.contains("salaries"), "{seen}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_has_the_nodes_that_answer_and_nothing_that_was_planted() -> Result<()> {
    const COMMAND: &str = "echo planted output of https://me:planted@127.0.0.1/ >&2; false";
    let mut options = Options::default();
    for name in options.names.clone() {
        options = options.node(&name, &["--on-role-change", COMMAND, "--archive-command", &format!("{COMMAND} %p %f")]);
    }
    let (mut cluster, certificates) = Cluster::start_with_tls(&options).await?;
    let primary = cluster.wait_settled().await?;
    let admin = connect(&cluster, &certificates, "admin").await?;
    add_users(&admin).await?;

    let (cert, key) = certificates.user("admin")?;
    let address = cluster.address(&primary).to_owned();
    let folder = tempfile::tempdir()?;
    let understudy = async |line: &str| {
        let mut command = Command::new(server_binary()?);
        command.args(["--endpoints", &address]).arg("--tls-ca").arg(certificates.ca_file());
        command.arg("--tls-cert").arg(&cert).arg("--tls-key").arg(&key);
        let output = command.args(line.split(' ')).current_dir(folder.path()).output().await?;
        ensure!(output.status.success(), "{line}: {output:?}");
        anyhow::Ok(output.stdout)
    };
    for line in
        ["put planted/key planted-value", "slot create feed --prefix planted/", "restore-point planted", "wal switch"]
    {
        understudy(line).await?;
    }
    let mut two_phase = TwoPhaseClient::new(steps::channel(&certificates.dialer(Some("admin"))?, &address)?);
    two_phase.prepare(steps::prepare("planted", steps::then([steps::put("planted/locked", "planted")]))).await?;
    ensure!(admin.login("planted-as-a-name", "planted and wrong").await.is_err());
    ensure!(connect(&cluster, &certificates, "app").await?.put("forbidden/planted", "planted").await.is_err());
    cluster.wait_for_log(&primary, "planted").await?;

    let lost = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    cluster.kill9(&lost)?;
    let summary: serde_json::Value = serde_json::from_slice(&understudy("debug bundle out.tar.gz -o json").await?)?;
    assert_eq!(summary["nodes"].as_array().map(Vec::len), Some(2));
    assert_eq!(summary["missing"][0]["name"], lost);

    let unpacked = Command::new("tar").args(["-xzOf", "out.tar.gz"]).current_dir(folder.path()).output().await?;
    let text = String::from_utf8(unpacked.stdout)?;
    for expected in
        ["starting understudy", "understudy_role", "history_retention", "switch_lsn", "try the command by hand"]
    {
        ensure!(text.contains(expected), "no {expected} in {text}");
    }
    for secret in ["planted", "PRIVATE KEY", "argon2"] {
        assert_eq!(text.lines().find(|line| line.contains(secret)), None);
    }
    cluster.start_node(&lost)?;
    cluster.wait_settled().await?;
    cluster.finish().await
}
