//! Three etcd servers on this machine, for comparison. They are used through their JSON gateway, with a new connection for each
//! request.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::ports;
use cluster_tests::process::{Launch, Server, run};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const SERVERS: usize = 3;

pub struct Etcd {
    /// The `host:port` of each server for clients.
    addresses: Vec<String>,
    _servers: Vec<Server>,
}

impl Etcd {
    /// Returns `None` if etcd is not installed.
    pub async fn start(dir: &Path) -> Result<Option<Etcd>> {
        if run(std::process::Command::new("etcd").arg("--version")).is_err() {
            eprintln!("bench: etcd is not installed (apt install etcd-server), so there is no comparison");
            return Ok(None);
        }
        std::fs::create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let ports = ports::free(2 * SERVERS)?;
        let (clients, peers) = ports.split_at(SERVERS);
        let url = |port: &u16| format!("http://127.0.0.1:{port}");
        let members: Vec<String> =
            peers.iter().enumerate().map(|(index, port)| format!("e{index}={}", url(port))).collect();
        let mut servers = Vec::new();
        for (index, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let name = format!("e{index}");
            let data_dir = dir.join(&name).display().to_string();
            let arguments = [
                ("--name", name.clone()),
                ("--data-dir", data_dir),
                ("--listen-client-urls", url(client)),
                ("--advertise-client-urls", url(client)),
                ("--listen-peer-urls", url(peer)),
                ("--initial-advertise-peer-urls", url(peer)),
                ("--initial-cluster", members.join(",")),
                ("--log-level", "error".to_owned()),
            ];
            let arguments = arguments.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect();
            let log = dir.join(format!("{name}.log"));
            servers.push(Server::start(&Launch { binary: "etcd".into(), arguments, log })?);
        }
        let addresses = clients.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let etcd = Etcd { addresses, _servers: servers };
        let began = Instant::now();
        while let Err(error) = etcd.put("ready", "yes").await {
            ensure!(began.elapsed() < WAIT_MAX, "etcd is not ready: {error:#}");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        Ok(Some(etcd))
    }

    /// Asks one server after the other until one accepts the value.
    pub async fn put(&self, key: &str, value: &str) -> Result<()> {
        let request = json!({ "key": BASE64_STANDARD.encode(key), "value": BASE64_STANDARD.encode(value) });
        let mut last = None;
        for address in &self.addresses {
            match post(address, "/v3/kv/put", &request).await {
                Ok(_) => return Ok(()),
                Err(error) => last = Some(error),
            }
        }
        Err(last.context("no server")?)
    }

    /// Makes the next server the leader.
    pub async fn move_leader(&self) -> Result<()> {
        let mut ids = Vec::new();
        let mut leader = Value::Null;
        for address in &self.addresses {
            let status = post(address, "/v3/maintenance/status", &json!({})).await?;
            leader = status["leader"].clone();
            ids.push(status["header"]["member_id"].clone());
        }
        let at = ids.iter().position(|id| *id == leader).context("no leader")?;
        let next = &ids[(at + 1) % ids.len()];
        post(&self.addresses[at], "/v3/maintenance/transfer-leadership", &json!({ "targetID": next })).await.map(drop)
    }
}

async fn post(address: &str, path: &str, body: &Value) -> Result<Value> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let body = body.to_string();
    let length = body.len();
    let head = format!("POST {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n");
    stream.write_all(format!("{head}{body}").as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    let (head, content) = answer.split_once("\r\n\r\n").context("not an HTTP answer")?;
    if !head.starts_with("HTTP/1.0 200") && !head.starts_with("HTTP/1.1 200") {
        bail!("{path}: {content}");
    }
    serde_json::from_str(content.trim()).with_context(|| format!("{path}: {content}"))
}
