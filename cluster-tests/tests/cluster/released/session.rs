//! What scripts see of a running cluster: exit codes, JSON output, probes, and the labels of metrics.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::ports;
use cluster_tests::process::server_binary;
use cluster_tests::view::View;
use serde_json::Value;
use tokio::process::Command;

use super::{Facts, check};
use crate::archive::Archive;
use crate::tracing::http;

/// Fields whose values follow from the commands of the session. Of the others, only the type is recorded.
const EXACT: [&str; 18] = [
    "acknowledged",
    "alive",
    "already_done",
    "cancelled",
    "existed",
    "key",
    "key_base64",
    "label",
    "ok",
    "operation",
    "outcome",
    "problems",
    "ready",
    "records_read",
    "required",
    "role",
    "value",
    "writable",
];
/// Whether these fields have a value depends on timing.
const SOMETIMES_NULL: [&str; 5] = ["flush_stuck_ms", "flush_time_ms", "lag_bytes", "oldest_waiting_ms", "reply_time"];
const PROBES: [&str; 11] = [
    "/liveness",
    "/health",
    "/readiness",
    "/primary",
    "/leader",
    "/read-write",
    "/replica",
    "/replica?lag=16MB",
    "/replica?lag=much",
    "/read-only",
    "/read-only?lag=16777216",
];
/// Labels that have the same values in every run.
const LABELS: [&str; 8] = ["consistency", "level", "port", "position", "reason", "role", "state", "sync_state"];

struct Session {
    cluster: Cluster,
    /// The HTTP address of each node.
    http: BTreeMap<String, String>,
    /// What the capitalized words in commands stand for.
    words: BTreeMap<&'static str, String>,
    facts: Facts,
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_codes_json_fields_and_probes_stay_the_same() -> Result<()> {
    let mut session = Session::start().await?;
    let archive = Archive::begin(&session.cluster).await?;
    session.words.insert("URL", archive.url());
    session.use_keys().await?;
    session.back_up(&archive).await?;
    session.monitor().await?;
    session.operate().await?;
    session.lose_the_majority().await?;
    check("session.txt", &session.facts)?;
    session.cluster.finish().await
}

impl Session {
    async fn start() -> Result<Self> {
        let mut cluster = Cluster::prepare(&Options::default())?;
        let mut http = BTreeMap::new();
        for (name, port) in cluster.names().into_iter().zip(ports::free(3)?) {
            let address = format!("127.0.0.1:{port}");
            let launch = cluster.launch_mut(&name);
            launch.set_flag("--http-listen", &address);
            // On a busy machine, an election must not change the roles between two commands.
            launch.set_flag("--primary-timeout", "5s");
            http.insert(name, address);
        }
        cluster.start_all()?;
        Ok(Self { cluster, http, words: BTreeMap::new(), facts: Facts::new() })
    }

    async fn use_keys(&mut self) -> Result<()> {
        std::fs::write(self.cluster.dir().join("keys.jsonl"), "{\"key\": \"loaded\", \"value\": \"1\"}\n")?;
        self.run(&[
            "put greeting hello --request-id 00000000000000000000000000000001",
            "put greeting hello --request-id 00000000000000000000000000000001 --durability on",
            "put greeting other --request-id 00000000000000000000000000000001",
            "put greeting other --if-absent",
            "put --hex-key ff00 binary",
            "put greeting",
            "get greeting",
            "get missing",
            "load keys.jsonl",
            "load missing.jsonl",
            "scan",
            "dump",
            "delete loaded",
            "delete loaded --durability remote_apply",
        ])
        .await
    }

    async fn back_up(&mut self, archive: &Archive) -> Result<()> {
        self.run(&["backup create --label weekly", "put later 1", "restore-point here", "wal switch"]).await?;
        archive.wait_complete(&self.cluster).await?;
        self.run(&[
            "backup list",
            "backup list --from URL",
            "backup verify",
            "backup expire --keep 1",
            "restore --from URL --data-dir restored --to-name here",
            "restore --from URL --data-dir unknown --to-name nowhere",
            "wal dump n1 --kind commit --kind restore-point --values",
            "wal dump n1 --stats",
        ])
        .await
    }

    async fn monitor(&mut self) -> Result<()> {
        let (primary, standby) = self.find_roles().await?;
        self.run(&["status", "history", "events", "why", "replication", "sync", "sync waiting"]).await?;
        for (role, name) in [("primary", primary), ("standby", standby)] {
            self.probe(role, &name).await?;
            let (_, metrics) = self.request(&name, "GET", "/metrics").await?;
            for (metric, labels) in metrics.lines().filter_map(|line| line.rsplit_once('}')?.0.split_once('{')) {
                let is_fixed = |pair: &&str| pair.split_once('=').is_some_and(|(label, _)| LABELS.contains(&label));
                let pairs = labels
                    .split(',')
                    .filter(is_fixed)
                    .filter(|_| role == "primary" && !metric.ends_with("lag_seconds"));
                self.facts.extend(pairs.map(|pair| format!("/metrics | {metric}{{{pair}}}")));
            }
        }
        Ok(())
    }

    async fn operate(&mut self) -> Result<()> {
        std::fs::write(self.cluster.dir().join("good.toml"), "name = \"a\"\n[cluster]\nsync_mode = \"required\"\n")?;
        std::fs::write(self.cluster.dir().join("bad.toml"), "nmae = \"a\"\n")?;
        self.run(&[
            "config check good.toml",
            "config check bad.toml",
            "server --config bad.toml",
            "config show sync_mode",
            "config set backup_keep=3",
            "config set backup_keep=many",
            "config reset backup_keep",
            "pause",
            "resume",
            "sync cancel --all",
            "members remove nobody",
            "promote",
            "switchover",
        ])
        .await?;
        self.find_roles().await?;
        self.run(&["failover --to STANDBY"]).await?;
        self.find_roles().await?;
        self.run(&["restart STANDBY"]).await
    }

    async fn lose_the_majority(&mut self) -> Result<()> {
        let (primary, standby) = self.find_roles().await?;
        self.run(&["config set primary_timeout=1s", "stop STANDBY"]).await?;
        self.cluster.wait_exit(&standby).await?;
        for name in self.cluster.names().iter().filter(|name| ![&primary, &standby].contains(name)) {
            self.cluster.kill9(name)?;
        }
        let is_read_only = |view: &View| (!view.answer(&primary)?.writable).then_some(());
        self.cluster.wait_for("the primary to accept no writes", WAIT_MAX, is_read_only).await?;
        let (code, _) = self.output("status --timeout 1s").await?;
        self.facts.insert(format!("status without a majority | exit {code}"));
        let (code, _) = self.request(&primary, "GET", "/primary").await?;
        self.facts.insert(format!("/primary without a majority | GET {code}"));
        self.cluster.kill9(&primary)?;
        self.run(&["get unreachable", "recover --data-dir PRIMARY", "recover --data-dir PRIMARY --yes"]).await
    }

    /// Waits until the cluster is settled, and returns the primary and a standby.
    async fn find_roles(&mut self) -> Result<(String, String)> {
        let primary = self.cluster.wait_settled().await?;
        let standby = self.cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
        self.words.extend([("PRIMARY", primary.clone()), ("STANDBY", standby.clone())]);
        Ok((primary, standby))
    }

    async fn run(&mut self, commands: &[&str]) -> Result<()> {
        for command in commands {
            let (code, output) = self.output(command).await?;
            self.facts.insert(format!("{command} | exit {code}"));
            for line in output.lines() {
                let json = serde_json::from_str(line).with_context(|| format!("{command} printed {line}"))?;
                add_fields(&mut self.facts, &format!("{command} | "), &json);
            }
        }
        Ok(())
    }

    /// Returns the exit code and the standard output.
    async fn output(&self, command: &str) -> Result<(i32, String)> {
        let arguments = command.split(' ').map(|word| self.words.get(word).map_or(word, String::as_str));
        let mut process = Command::new(server_binary()?);
        process.args(arguments).args(["-o", "json"]).current_dir(self.cluster.dir());
        let output = process.env("UNDERSTUDY_ENDPOINTS", self.cluster.endpoints().join(",")).output().await?;
        println!("{command}: {} {}", output.status, String::from_utf8_lossy(&output.stderr));
        Ok((output.status.code().context("ended by a signal")?, String::from_utf8(output.stdout)?))
    }

    async fn probe(&mut self, role: &str, name: &str) -> Result<()> {
        for path in PROBES {
            let (code, body) = self.request(name, "GET", path).await?;
            for method in ["HEAD", "OPTIONS"] {
                ensure!(self.request(name, method, path).await?.0 == code, "{method} {path} differs from GET");
            }
            self.facts.insert(format!("{path} of a {role} | GET {code}"));
            add_fields(&mut self.facts, &format!("{path} of a {role} | "), &serde_json::from_str(&body)?);
        }
        Ok(())
    }

    async fn request(&self, name: &str, method: &str, path: &str) -> Result<(u16, String)> {
        let address = &self.http[name];
        http(address, &format!("{method} {path} HTTP/1.1\r\nhost: {address}\r\n\r\n")).await
    }
}

/// Adds a fact for each value within `json`, whose own path is `path`.
fn add_fields(facts: &mut Facts, path: &str, json: &Value) {
    let field = path.rsplit('.').next().unwrap_or_default();
    if field.ends_with("_lag_us") || SOMETIMES_NULL.contains(&field) {
        facts.insert(format!("{path} exists"));
        return;
    }
    let what = match json {
        Value::Object(fields) => {
            return fields.iter().for_each(|(name, value)| add_fields(facts, &format!("{path}.{name}"), value));
        }
        Value::Array(items) => {
            items.iter().for_each(|item| add_fields(facts, &format!("{path}[]"), item));
            "is an array".to_owned()
        }
        Value::Null => "is null".to_owned(),
        exact if EXACT.contains(&field) => format!("= {exact}"),
        Value::Bool(_) => "is a boolean".to_owned(),
        Value::Number(_) => "is a number".to_owned(),
        Value::String(_) => "is a string".to_owned(),
    };
    facts.insert(format!("{path} {what}"));
}
