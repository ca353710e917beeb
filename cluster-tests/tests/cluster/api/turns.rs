//! INV-TURNS: the primary knows the connection of a write, also behind a forwarding node, and reports it.

use anyhow::Result;
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::wait::until;
use tokio::net::{TcpListener, TcpStream};
use understudy_api::v1;
use understudy_api::v1::kv_client::KvClient;
use understudy_net::Dialer;

use crate::steps;

fn put(bytes: usize) -> v1::CommitRequest {
    let request = put_request(random_request_id(), b"key", &vec![0; bytes]);
    v1::CommitRequest { durability: v1::Durability::Off.into(), ..request }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_write_waits_in_the_name_of_its_connection() -> Result<()> {
    let arguments = ["--forward-to-primary=on", "--memory=384MiB", "--primary-timeout=30s"].map(str::to_owned).into();
    let options = Options { arguments, ..Options::default() }.sync("ANY 2 (*)", "required");
    let mut cluster = Cluster::start(&options).await?;
    let name = cluster.wait_settled().await?;
    let primary = cluster.client(&name, WAIT_MAX);
    let standbys: Vec<String> = cluster.names().into_iter().filter(|other| *other != name).collect();

    // Without one standby, 21 MB of WAL fill the limit.
    cluster.kill9(&standbys[1])?;
    for _ in 0..21 {
        primary.commit(put(1_000_000)).await?;
    }

    // One large write is forwarded as a unary call. Most of many small ones go through a pipeline.
    let mut writes = tokio::task::JoinSet::new();
    for (count, bytes) in [(1, 150_000), (200, 1_000)] {
        // A relay lets the test know the address that the standby sees.
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let kv = KvClient::new(steps::channel(&Dialer::default(), &listener.local_addr()?.to_string())?);
        let mut outgoing = TcpStream::connect(cluster.address(&standbys[0])).await?;
        let address = outgoing.local_addr()?.to_string();
        tokio::spawn(
            async move { tokio::io::copy_bidirectional(&mut listener.accept().await?.0, &mut outgoing).await },
        );

        for mut kv in std::iter::repeat_n(kv, count) {
            writes.spawn(async move { kv.commit(put(bytes)).await });
        }
        let is_named = |queue: &v1::WriteQueueStatus| queue.heaviest_client == address;
        let queue = until("the client's writes", async || Ok(primary.status().await?.write_queue.filter(is_named)));
        assert_eq!(queue.await?.cause, "too much WAL waits for the disk or the sync standbys");
    }

    cluster.start_node(&standbys[1])?;
    for written in writes.join_all().await {
        written?;
    }
    cluster.finish().await
}
