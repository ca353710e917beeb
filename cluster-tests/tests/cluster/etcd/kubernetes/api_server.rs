//! A kube-apiserver on loopback, and kubectl to talk to it.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cluster_tests::certificates::Certificates;
use cluster_tests::cluster::Cluster;
use cluster_tests::ports;
use cluster_tests::process::{Launch, Server, tail};
use cluster_tests::wait::eventually;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::etcd::program::{Running, run};

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    ConfigMap,
    Secret,
    Event,
}

impl Kind {
    pub fn resource(self) -> &'static str {
        match self {
            Self::ConfigMap => "configmaps",
            Self::Secret => "secrets",
            Self::Event => "events",
        }
    }

    pub fn object(self, name: &str) -> Value {
        json!({ "apiVersion": "v1", "kind": format!("{self:?}"), "metadata": { "name": name } })
    }

    fn path(self, query: &str) -> String {
        format!("/api/v1/namespaces/default/{}?{query}", self.resource())
    }
}

pub struct ApiServer {
    server: Server,
    launch: Launch,
    port: u16,
    kubectl: PathBuf,
    /// The home directory of kubectl.
    dir: PathBuf,
}

impl ApiServer {
    /// kubectl must be next to `binary`.
    pub async fn start(binary: &Path, cluster: &Cluster) -> Result<Self> {
        Self::start_on(binary, cluster.dir().join("kubernetes"), &cluster.etcd_urls()).await
    }

    pub async fn start_on(binary: &Path, dir: PathBuf, etcd_urls: &[String]) -> Result<Self> {
        let certificates = Certificates::create(dir.clone())?;
        certificates.issue_node("api")?;
        let (own, ca, (cert, key)) = (certificates.node_file("api"), certificates.ca_file(), certificates.user("ann")?);
        let port = ports::free(1)?[0];
        let url = format!("https://127.0.0.1:{port}");
        let config = json!({
            "clusters": [{ "name": "test", "cluster": { "server": url, "certificate-authority": ca } }],
            "users": [{ "name": "ann", "user": { "client-certificate": cert, "client-key": key } }],
            "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "ann" } }],
            "current-context": "test",
        });
        std::fs::write(dir.join("config"), config.to_string())?;
        let flags = format!(
            "--etcd-servers={} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}
             --endpoint-reconciler-type=none --service-cluster-ip-range=10.0.0.0/24 --service-account-issuer={url}
             --watch-cache-sizes=secrets#0 --etcd-compaction-interval=15s --event-ttl=2s --lease-reuse-duration-seconds=1",
            etcd_urls.join(",")
        );
        let mut arguments: Vec<String> = flags.split_whitespace().map(str::to_owned).collect();
        arguments.push(format!("--client-ca-file={}", ca.display()));
        for flag in ["tls-cert", "tls-private-key", "service-account-key", "service-account-signing-key"] {
            arguments.push(format!("--{flag}-file={}", own.display()));
        }
        let log = dir.join("kube-apiserver.log");
        let launch = Launch { binary: binary.to_owned(), arguments, log };
        let server = Server::start(&launch)?;
        let api = Self { server, launch, port, kubectl: binary.with_file_name("kubectl"), dir };
        api.wait_ready().await?;
        Ok(api)
    }

    /// The new process also caches secrets, as by default, so it reads them all before it is ready.
    pub async fn restart_with_all_caches(&mut self) -> Result<()> {
        self.server.kill9()?;
        self.launch.arguments.retain(|argument| !argument.starts_with("--watch-cache-sizes"));
        self.server = Server::start(&self.launch)?;
        self.wait_ready().await
    }

    async fn wait_ready(&self) -> Result<()> {
        let is_ready = async || {
            tokio::net::TcpStream::connect(("127.0.0.1", self.port)).await?;
            self.kubectl(&["get", "--raw", "/readyz"]).await?;
            self.kubectl(&["get", "namespace", "default"]).await.map(drop)
        };
        eventually("kube-apiserver to be ready", is_ready).await.with_context(|| tail(&self.launch.log, 20))
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.kubectl);
        command.args(arguments).env_clear().env("HOME", &self.dir).env("KUBECONFIG", self.dir.join("config"));
        command
    }

    pub async fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        run(self.command(arguments), "").await
    }

    /// Returns a list with the parameters in `query`.
    pub async fn get(&self, kind: Kind, query: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.kubectl(&["get", "--raw", &kind.path(query)]).await?)?)
    }

    /// Creates or replaces an object, and returns it as it is stored.
    pub async fn send(&self, verb: &str, object: &Value) -> Result<Value> {
        let command = self.command(&[verb, "--validate=false", "--output=json", "--filename=-"]);
        Ok(serde_json::from_str(&run(command, &object.to_string()).await?)?)
    }

    pub async fn create_all(&self, kind: Kind, names: &[String]) -> Result<()> {
        self.create_objects(names.iter().map(|name| kind.object(name))).await
    }

    pub async fn create_objects(&self, objects: impl Iterator<Item = Value>) -> Result<()> {
        let objects: String = objects.map(|object| object.to_string()).collect();
        run(self.command(&["create", "--validate=false", "--filename=-"]), &objects).await.map(drop)
    }

    /// Tries until the object exists. The API server sends some attempts to a frozen node, so most are short.
    pub async fn create_persistently(&self, kind: Kind, name: &str) -> Result<()> {
        let mut timeouts = ["1s", "1s", "2s", "5s"].into_iter().cycle();
        let attempt = async || {
            let timeout = timeouts.next().context("a timeout")?;
            let command = self.command(&["create", "--validate=false", "--request-timeout", timeout, "--filename=-"]);
            match run(command, &kind.object(name).to_string()).await {
                Err(error) if !error.to_string().contains("(AlreadyExists)") => Err(error),
                Ok(_) | Err(_) => Ok(()),
            }
        };
        eventually("an object to be created", attempt).await
    }

    /// Watches everything after this call. The watch is never resumed.
    pub async fn watch(&self, kind: Kind) -> Result<Watcher> {
        let last = resource_version(&self.get(kind, "").await?)?;
        let path = kind.path(&format!("watch=true&resourceVersion={last}"));
        Ok(Watcher { kubectl: Running::start(self.command(&["get", "--raw", &path]))?, last })
    }
}

pub struct Watcher {
    kubectl: Running,
    /// The resource version of the last event.
    last: u64,
}

impl Watcher {
    /// Checks the next event, and returns its object.
    pub async fn expect(&mut self, change: &str, of: &str) -> Result<Value> {
        let line = self.kubectl.line().await.with_context(|| format!("a watcher waits for {change} {of}"))?;
        let mut event: Value = serde_json::from_str(&line)?;
        ensure!(event["type"] == change && name(&event["object"]) == of, "expected {change} {of}, got {event}");
        let version = resource_version(&event["object"])?;
        ensure!(version > self.last, "{event} after {}", self.last);
        self.last = version;
        Ok(event["object"].take())
    }
}

pub fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

pub fn names(list: &Value) -> Vec<String> {
    list["items"].as_array().into_iter().flatten().map(|object| name(object).to_owned()).collect()
}

pub fn resource_version(object: &Value) -> Result<u64> {
    Ok(object["metadata"]["resourceVersion"].as_str().with_context(|| format!("no version: {object}"))?.parse()?)
}
