//! Prometheus beside a cluster, with the configuration in `docker/observability`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::compose::workspace;
use cluster_tests::process::{Launch, Server, run};
use cluster_tests::{ports, requires};
use tokio::time::{Duration, Instant, sleep};
use understudy_api::v1::Consistency;

use crate::backup::archive::{Archive, block_backups};
use crate::membership::members::at;
use crate::replication::seeding::fill;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Prometheus"]
async fn the_alerts_and_the_dashboard_show_the_state_of_a_cluster() -> Result<()> {
    requires::program("prometheus", "--version")?;
    let names = ["a", "b", "c"];
    let free = ports::free(names.len())?;
    let mut options = Options { names: names.map(str::to_owned).to_vec(), ..Options::default() };
    let from = workspace().join("docker/observability");
    let mut text = std::fs::read_to_string(from.join("prometheus.yml"))?.replace("15s", "500ms");
    for (name, port) in names.iter().zip(&free) {
        options = options.node(name, &["--http-listen", &format!("127.0.0.1:{port}")]);
        text = text.replace(&format!("{name}:7480"), &format!("127.0.0.1:{port}"));
    }
    let mut cluster = Cluster::start(&options).await?;
    let dir = cluster.dir().join("prometheus");
    std::fs::create_dir(&dir)?;
    std::fs::write(dir.join("prometheus.yml"), text)?;
    std::fs::copy(from.join("alerts.yml"), dir.join("alerts.yml"))?;
    let (_prometheus, url) = start_prometheus(&dir)?;

    fill(&cluster, "observed", 3).await?;
    let primary = cluster.wait_settled().await?;
    cluster.client(&primary, ANSWER_TIMEOUT).get(b"any", Consistency::Linearizable).await?;
    let dashboard: serde_json::Value = serde_json::from_slice(&std::fs::read(from.join("dashboard.json"))?)?;
    let panels = dashboard["panels"].as_array().context("panels")?;
    for target in panels.iter().flat_map(|panel| panel["targets"].as_array().into_iter().flatten()) {
        let expression = target["expr"].as_str().context("an expression")?;
        // The chart sets no label `cluster`, because many sites name their Kubernetes with it.
        let one_cluster = r#"{cluster="$cluster", namespace="$namespace", service="$service""#;
        let metrics = expression.matches("understudy_").count();
        ensure!(expression.matches(one_cluster).count() >= metrics.max(1), "{expression} mixes clusters");
        let expression = expression.replace("$cluster", "main").replace("$namespace", "").replace("$service", "");
        wait_for(&url, &expression).await?;
    }
    let alerts = query(&url, "ALERTS")?;
    ensure!(alerts.trim().is_empty(), "a healthy cluster has alerts: {alerts}");

    let standby = names.into_iter().find(|name| *name != primary).context("a standby")?;
    cluster.kill9(standby)?;
    wait_for(&url, &format!(r#"ALERTS{{alertname="UnderstudyMemberOut",member="{standby}"}}"#)).await?;
    wait_for(&url, r#"ALERTS{alertname="UnderstudyNodeDown"}"#).await?;
    cluster.start_node(standby)?;
    cluster.wait_settled().await?;
    at(&cluster, &["pause"]).await?;
    wait_for(&url, r#"ALERTS{alertname="UnderstudyFailoverPaused"}"#).await?;
    let obstacle = block_backups(&cluster, &cluster.dir().join("archive")).await?;
    Archive::set_up(&cluster).await?;
    wait_for(&url, r#"ALERTS{alertname="UnderstudyNoRecentBackup"}"#).await?;
    std::fs::remove_file(obstacle)?;
    // The primary looks for backups again when a setting changes.
    at(&cluster, &["resume"]).await?;
    wait_for(&url, r#"absent(ALERTS{alertname="UnderstudyNoRecentBackup"})"#).await?;
    cluster.finish().await
}

#[test]
#[ignore = "needs Prometheus"]
fn a_healthy_cluster_silences_no_alert_of_another() -> Result<()> {
    requires::program("promtool", "--version")?;
    let dir = workspace().join("docker/observability");
    run(Command::new("promtool").args(["test", "rules", "alerts.test.yml"]).current_dir(&dir))?;

    let rules = std::fs::read_to_string(dir.join("alerts.yml"))?;
    for mixing in ["max(", "min(", "sum(", "avg(", "count("] {
        ensure!(!rules.contains(mixing), "a rule has {mixing} without the label cluster");
    }
    for labels in rules.split(" by (").skip(1).chain(rules.split(" on (").skip(1)) {
        ensure!(labels.starts_with("cluster"), "a rule mixes clusters: {:?}", labels.lines().next());
    }
    Ok(())
}

/// Uses `prometheus.yml` in `dir`. Returns the server and its URL.
pub fn start_prometheus(dir: &Path) -> Result<(Server, String)> {
    let url = format!("http://127.0.0.1:{}", ports::free(1)?[0]);
    let arguments = vec![
        format!("--config.file={}", dir.join("prometheus.yml").display()),
        format!("--storage.tsdb.path={}", dir.join("data").display()),
        format!("--web.listen-address={}", url.trim_start_matches("http://")),
    ];
    let log = dir.join("log");
    let server = Server::start(&Launch { binary: "prometheus".into(), arguments, log })?;
    Ok((server, url))
}

/// Returns a line for each series.
fn query(url: &str, expression: &str) -> Result<String> {
    run(Command::new("promtool").args(["query", "instant", url, expression]))
}

/// Waits until the expression has a result.
pub async fn wait_for(url: &str, expression: &str) -> Result<()> {
    let began = Instant::now();
    loop {
        match query(url, expression) {
            Ok(found) if !found.trim().is_empty() => return Ok(()),
            last => ensure!(began.elapsed() < WAIT_MAX, "no result of {expression}: {last:?}"),
        }
        sleep(POLL).await;
    }
}
