//! HAProxy in front of a cluster, with the configuration in `docker/haproxy.cfg`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::compose::workspace;
use cluster_tests::node_client::{NodeClient, put_request, random_request_id};
use cluster_tests::process::{Launch, Server};
use cluster_tests::{ports, requires};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;
use understudy_api::v1::Consistency;
use understudy_net::Dialer;

use crate::membership::members::at;

const NAMES: [&str; 3] = ["a", "b", "c"];
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs HAProxy"]
async fn haproxy_leads_to_the_next_primary_after_a_failover() -> Result<()> {
    requires::program("haproxy", "-v")?;
    let mut options = Options { names: NAMES.map(str::to_owned).to_vec(), ..Options::default() };
    let free = ports::free(NAMES.len() + 2)?;
    let ([writes, reads], probes) = ([free[0], free[1]].map(|port| format!("127.0.0.1:{port}")), &free[2..]);
    for (name, port) in NAMES.iter().zip(probes) {
        options = options.node(name, &["--http-listen", &format!("127.0.0.1:{port}")]);
    }
    let mut cluster = Cluster::start(&options).await?;

    let text = std::fs::read_to_string(workspace().join("docker/haproxy.cfg"))?;
    let text = text.replace("bind :7400", &format!("bind {writes}")).replace("bind :7401", &format!("bind {reads}"));
    let here = |text: String, (name, port): (&&str, &u16)| {
        let address = cluster.address(name);
        text.replace(&format!("server {name} {name}:7400"), &format!("server {name} {address} port {port}"))
    };
    let text = NAMES.iter().zip(probes).fold(text, here);
    let file = cluster.dir().join("haproxy.cfg");
    std::fs::write(&file, text)?;
    let arguments = vec!["-db".to_owned(), "-f".to_owned(), file.display().to_string()];
    let log = cluster.dir().join("haproxy.log");
    let _haproxy = Server::start(&Launch { binary: "haproxy".into(), arguments, log: log.clone() })?;

    let writer = client(&writes)?;
    write(&writer, b"before").await?;
    let primary = cluster.wait_settled().await?;
    cluster.kill9(&primary)?;
    write(&writer, b"after").await?;
    cluster.start_node(&primary)?;
    cluster.wait_settled().await?;
    at(&cluster, &["pause"]).await?;
    let primary = cluster.wait_settled().await?;
    let standbys: Vec<&str> = NAMES.into_iter().filter(|name| *name != primary).collect();
    // HAProxy notices a changed role only at its next probes.
    wait_up(&log, "current_standbys", &standbys).await?;
    wait_up(&log, "any_reader", &NAMES).await?;
    let (reader, began) = (client(&reads)?, Instant::now());
    while reader.get(b"key", Consistency::Eventual).await?.value.as_deref() != Some(b"after") {
        ensure!(began.elapsed() < WAIT_MAX, "the standby does not get the commit");
    }
    let commit = reader.commit(put_request(random_request_id(), b"other", b"value")).await;
    ensure!(commit.is_err(), "the port for reads does not lead to a standby");

    // Without a primary, an open connection stays, and a new one finds a node.
    let mut open = TcpStream::connect(&reads).await?;
    open.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await?;
    ensure!(open.read(&mut [0; 1024]).await? > 0, "no node has answered");
    cluster.kill9(&primary)?;
    wait_up(&log, "current_standbys", &[]).await?;
    wait_up(&log, "any_reader", &standbys).await?;
    client(&reads)?.get(b"key", Consistency::Eventual).await.context("a new reader")?;
    // The node answers a ping with the same bytes.
    open.write_all(b"\0\0\x08\x06\0\0\0\0\0still up").await?;
    let mut received = Vec::new();
    while !received.windows(8).any(|bytes| bytes == b"still up") {
        ensure!(open.read_buf(&mut received).await? > 0, "the connection of a reader was closed");
    }
    drop((open, reader));

    // A dead node still counts as up for two probes. The readers that are sent to it meanwhile must reach the other one.
    cluster.kill9(standbys[0])?;
    let readers = [client(&reads)?, client(&reads)?, client(&reads)?];
    for reader in &readers {
        reader.get(b"key", Consistency::Eventual).await.context("a reader just after the death of a node")?;
    }
    drop(readers);
    cluster.finish().await
}

/// Waits until HAProxy's log says that exactly these nodes of a backend are up. At first, all are.
async fn wait_up(log: &Path, backend: &str, expected: &[&str]) -> Result<()> {
    let began = Instant::now();
    loop {
        let text = std::fs::read_to_string(log)?;
        let last = |name: &str, state: &str| text.rfind(&format!("Server {backend}/{name} is {state}"));
        let up: Vec<&str> = NAMES.into_iter().filter(|name| last(name, "UP") >= last(name, "DOWN")).collect();
        if up == expected {
            return Ok(());
        }
        ensure!(began.elapsed() < WAIT_MAX, "{backend} has {up:?} instead of {expected:?}\n{text}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn client(address: &str) -> Result<NodeClient> {
    NodeClient::new(&Dialer::default(), address, ANSWER_TIMEOUT)
}

/// Repeats a commit until it succeeds.
async fn write(client: &NodeClient, value: &[u8]) -> Result<()> {
    let (request, began) = (put_request(random_request_id(), b"key", value), Instant::now());
    loop {
        match client.commit(request.clone()).await {
            Ok(_) => return Ok(()),
            Err(error) if began.elapsed() > WAIT_MAX => return Err(error).context("no commit"),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}
