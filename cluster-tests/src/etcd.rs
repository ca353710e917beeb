//! Clusters that serve etcd's API, and real etcd servers to compare them with.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::Channel;

use crate::cluster::{Cluster, Options};
use crate::node_client::TUNING;
use crate::process::{Launch, Server, run};
use crate::{ports, requires, wait};

const LISTEN: &str = "--etcd-listen";

impl Options {
    /// Gives every node in [`Options::names`] an etcd port on loopback.
    pub fn etcd(mut self) -> Result<Self> {
        for (name, port) in self.names.clone().iter().zip(ports::free(self.names.len())?) {
            self = self.node(name, &[LISTEN, &format!("127.0.0.1:{port}")]);
        }
        Ok(self)
    }
}

impl Cluster {
    /// The `host:port` of a node's etcd port. Panics without [`Options::etcd`].
    pub fn etcd_address(&self, name: &str) -> &str {
        let mut from_flag = self.launch(name).arguments.iter().skip_while(|argument| *argument != LISTEN);
        from_flag.nth(1).unwrap_or_else(|| panic!("{name} has no etcd port"))
    }

    /// A channel to a node's etcd port, which connects on the first request and again after a restart.
    pub fn etcd_channel(&self, name: &str) -> Channel {
        self.dialer.channel(self.etcd_address(name), &TUNING).expect("the address is valid")
    }

    /// The `http://host:port` of a node's etcd port.
    pub fn etcd_url(&self, name: &str) -> String {
        format!("http://{}", self.etcd_address(name))
    }

    /// The `http://host:port` of the etcd ports of all nodes that store data, sorted by node name.
    pub fn etcd_urls(&self) -> Vec<String> {
        self.with_data().iter().map(|name| self.etcd_url(name)).collect()
    }

    /// Waits until every node lists these URLs. Each member publishes its own after the cluster has formed.
    pub async fn wait_for_etcd_urls(&self) -> Result<()> {
        for name in self.with_data() {
            wait::eventually("the URLs of all members", async || {
                let list = post(self.etcd_address(&name), "/v3/cluster/member/list", &json!({})).await?.to_string();
                ensure!(self.etcd_urls().iter().all(|url| list.contains(url)), "{list}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

/// Starts three nodes with etcd ports, and waits until the cluster is settled.
pub async fn cluster() -> Result<Cluster> {
    Cluster::start(&Options::default().etcd()?).await
}

/// A cluster of real etcd servers on loopback. Dropping it kills them.
#[derive(Debug)]
pub struct RealEtcd {
    /// The `host:port` of each server for clients.
    pub addresses: Vec<String>,
    /// In the same order as the addresses, as are the launches.
    pub servers: Vec<Server>,
    pub launches: Vec<Launch>,
}

impl RealEtcd {
    /// Fails if etcd is not installed.
    pub fn probe() -> Result<()> {
        run(Command::new("etcd").arg("--version")).map(drop)
    }

    /// Starts one server for a test.
    pub async fn for_test(dir: &Path) -> Result<RealEtcd> {
        requires::require("etcd", Self::probe)?;
        Self::start(dir, 1, &[]).await
    }

    /// Like [`Self::for_test`], with the version whose behavior the etcd port has.
    pub async fn reference(dir: &Path) -> Result<RealEtcd> {
        let binary = requires::tool("etcd 3.5", "UNDERSTUDY_ETCD_3_5")?;
        Self::start_binary(&binary, dir, 1, &["--bcrypt-cost=4"]).await
    }

    /// Starts `count` servers with their data and logs in `dir`, and waits until each answers a linearizable read.
    pub async fn start(dir: &Path, count: usize, more_arguments: &[&str]) -> Result<RealEtcd> {
        Self::start_binary(Path::new("etcd"), dir, count, more_arguments).await
    }

    /// Like [`Self::start`], with another version of etcd than the one in `PATH`.
    pub async fn start_binary(binary: &Path, dir: &Path, count: usize, more_arguments: &[&str]) -> Result<RealEtcd> {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let ports = ports::free(2 * count)?;
        let (clients, peers) = ports.split_at(count);
        let url = |port: &u16| format!("http://127.0.0.1:{port}");
        let members: Vec<String> =
            peers.iter().enumerate().map(|(index, port)| format!("e{index}={}", url(port))).collect();
        let launch = |(index, (client, peer))| {
            let name = format!("e{index}");
            let flags = [
                ("--name", name.clone()),
                ("--data-dir", dir.join(&name).display().to_string()),
                ("--listen-client-urls", url(client)),
                ("--advertise-client-urls", url(client)),
                ("--listen-peer-urls", url(peer)),
                ("--initial-advertise-peer-urls", url(peer)),
                ("--initial-cluster", members.join(",")),
                ("--log-level", "error".to_owned()),
            ];
            let arguments = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
            let arguments = arguments.chain(more_arguments.iter().map(|argument| (*argument).to_owned())).collect();
            Launch { binary: binary.to_owned(), arguments, log: dir.join(format!("{name}.log")) }
        };
        let launches: Vec<Launch> = clients.iter().zip(peers).enumerate().map(launch).collect();
        let servers = launches.iter().map(Server::start).collect::<Result<_>>()?;
        let addresses: Vec<String> = clients.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let read = json!({ "key": "AA==" });
        for address in &addresses {
            wait::eventually("etcd to answer", async || post(address, "/v3/kv/range", &read).await.map(drop)).await?;
        }
        Ok(RealEtcd { addresses, servers, launches })
    }

    /// The `http://host:port` of each server for clients.
    pub fn urls(&self) -> Vec<String> {
        self.addresses.iter().map(|address| format!("http://{address}")).collect()
    }
}

/// Sends one request to the JSON gateway at `host:port`, on a new connection. Any status but 200 is an error.
pub async fn post(address: &str, path: &str, body: &Value) -> Result<Value> {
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
