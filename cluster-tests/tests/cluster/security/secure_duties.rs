//! What goes on in a cluster with TLS and users: limits of a user, scheduled backups, and the audit log.

use std::time::Duration;

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::wait::until;
use serde_json::Value;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1::kv_client::KvClient;
use understudy_net::Tuning;

use crate::backup::archive::Archive;
use crate::backup::recovery::understudy;

#[tokio::test(flavor = "multi_thread")]
async fn a_secure_cluster_limits_a_user_makes_backups_and_audits_each_call_once() -> Result<()> {
    let (cluster, certificates) = Cluster::start_with_tls(&Options::default()).await?;
    let (cert, key) = certificates.user("admin")?;
    let files = [certificates.ca_file(), cert, key].map(|file| file.display().to_string());
    let endpoints = cluster.endpoints().join(",");
    let admin = async |line: &str| {
        let flags = ["--endpoints", &endpoints, "--tls-ca", &files[0], "--tls-cert", &files[1], "--tls-key", &files[2]];
        understudy(&flags.into_iter().chain(["--timeout", "60s"]).chain(line.split(' ')).collect::<Vec<_>>()).await
    };
    admin("user add admin --role admin --no-password").await?;
    admin("user add app --role readwrite --no-password").await?;
    admin("access enable").await?;

    // The first commit overdraws the limit for many minutes.
    admin("user limit app --bytes 100B").await?;
    let primary = cluster.wait_settled().await?;
    let tuning = Tuning { connect_timeout: WAIT_MAX, ping_timeout: WAIT_MAX, ..Tuning::PEER };
    let app = KvClient::new(certificates.dialer(Some("app"))?.connect(cluster.address(&primary), &tuning).await?);
    let put = async || app.clone().commit(put_request(random_request_id(), b"key", &[0; 100_000])).await;
    put().await?;
    let refusal = put().await.err().as_ref().and_then(RpcError::from_status);
    ensure!(refusal.as_ref().is_some_and(|error| error.reason == Reason::RateLimited), "{refusal:?}");
    admin("put key value").await?;
    admin("user limit app --bytes 0").await?;
    put().await?;

    // The primary asks a standby for the backup, through the peer port.
    Archive::begin(&cluster).await?;
    cluster.client(&primary, Duration::from_secs(10)).set_settings(&[("backup_schedule", "0 0 1 1 *")]).await?;
    let first =
        async || Ok(serde_json::from_str::<Value>(&admin("backup list -o json").await?)?["backups"].get(0).cloned());
    let backup = until("a backup", first).await?;
    ensure!(backup["label"] == "scheduled" && backup["node"].as_str().is_some_and(|node| node != primary), "{backup}");

    admin("restore-point before").await?;
    let lines = |outcome: &str| {
        let is_wanted = |line: &&str| line.contains("\"a restore point\"") && line.contains(outcome);
        cluster.log(&primary).lines().filter(is_wanted).count()
    };
    cluster.wait_for("the outcome in the audit log", WAIT_MAX, |_| (lines("done") > 0).then_some(())).await?;
    ensure!(lines("admitted") == lines("done") + lines("failed"), "{}", cluster.log(&primary));
    cluster.finish().await
}
