//! Links that are thin, that pass only small packets, or that are cut.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::network::{Fault, Network};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::wait::until;
use understudy_api::codec::Codec;
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_client::Client;
use understudy_net::Dialer;

use crate::steps::{channel, expect_refusal};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Also returns the primary and the standbys.
async fn start(mode: &str, primary_timeout: &str) -> Result<(Cluster, String, Vec<&'static str>)> {
    let arguments = ["--sync-mode", mode, "--primary-timeout", primary_timeout].map(str::to_owned).into();
    let options = Options { arguments, ..Options::default() }.network(&Network::for_test(&NODES)?);
    let cluster = Cluster::start(&options).await?;
    let primary = cluster.wait_settled().await?;
    let standbys = NODES.into_iter().filter(|name| *name != primary).collect();
    Ok((cluster, primary, standbys))
}

async fn client(cluster: &Cluster) -> Result<Client> {
    Ok(Client::connect(cluster.endpoints(), understudy_client::Options { deadline: WAIT_MAX, ..Default::default() })
        .await?)
}

/// Asks the health service, whose messages have the encoding of a wrapped string and number.
async fn is_serving(cluster: &Cluster, node: &str, service: &str) -> Result<bool> {
    const SERVING: i32 = 1;
    let mut grpc = tonic::client::Grpc::new(channel(&Dialer::default(), cluster.address(node))?);
    grpc.ready().await?;
    let request = tonic::Request::new(service.to_owned());
    let answer = grpc.unary(request, "/grpc.health.v1.Health/Check".parse()?, Codec::<String, i32>::default()).await?;
    Ok(answer.into_inner() == SERVING)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_node_that_is_cut_off_says_so_and_refuses_writes() -> Result<()> {
    let (cluster, primary, standbys) = start("preferred", "1s").await?;
    let becomes = async |node: &str, wanted: bool| {
        until("kv.connected", async || Ok((is_serving(&cluster, node, "kv.connected").await? == wanted).then_some(())))
            .await
    };
    becomes(&primary, true).await?;

    let cut = Fault::isolated(&primary, &standbys);
    cluster.network().apply(&cut)?;
    becomes(&primary, false).await?;
    ensure!(is_serving(&cluster, &primary, "kv.read").await?);
    let answer =
        cluster.client(&primary, WAIT_MAX).forwarded().commit(put_request(random_request_id(), b"k", b"v")).await;
    expect_refusal("a write", answer, Reason::NotConfirmed)?;
    for standby in &standbys {
        becomes(standby, true).await?;
    }

    cluster.network().heal(&cut)?;
    becomes(&primary, true).await?;

    // The former primary is a standby now. It sends nothing, so the outcome of the write is known.
    cluster.network().apply(&cut)?;
    becomes(&primary, false).await?;
    let client = cluster.client(&primary, std::time::Duration::from_secs(3)).forwarded();
    let answer = client.commit(put_request(random_request_id(), b"k", b"v")).await;
    expect_refusal("a write", answer, Reason::NotPrimary).map(drop)
}

mod long {
    use super::*;

    /// This needs 15 s, which is more than any timeout on the way.
    const LARGE_BYTES: usize = 900_000;
    const KBIT_PER_S: u32 = 500;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs root"]
    async fn writes_resume_if_only_small_packets_leave_the_primary() -> Result<()> {
        for mode in ["required", "preferred"] {
            // Standbys reconnect sooner than this timeout.
            let (cluster, primary, standbys) = start(mode, "6s").await?;
            for standby in standbys {
                cluster.network().apply(&Fault::only_small_packets(&primary, &[standby]))?;
            }
            client(&cluster).await?.put("k", vec![7; 3_000]).await.context(mode)?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs root"]
    async fn a_large_commit_is_forwarded_and_replicated_over_thin_links() -> Result<()> {
        let (cluster, primary, standbys) = start("required", "5s").await?;
        let timeline = cluster.view().await.timeline();
        for (node, links) in [(standbys[0], 1), (primary.as_str(), 2)] {
            let thin = Fault::narrow(&[node], links * KBIT_PER_S);
            cluster.network().apply(&thin)?;
            let request = put_request(random_request_id(), b"k", &vec![7; LARGE_BYTES]);
            cluster.client(node, WAIT_MAX).forwarded().commit(request).await?;
            cluster.network().heal(&thin)?;
        }
        ensure!(cluster.view().await.timeline() == timeline, "a slow link has deposed the primary");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs root"]
    async fn a_large_commit_reaches_the_readers_of_streams_over_a_thin_link() -> Result<()> {
        let (cluster, ..) = start("required", "5s").await?;
        let client = client(&cluster).await?;
        let name = || "slot".to_owned();
        let (kind, keys) = (v1::SlotKind::Logical.into(), vec![crate::steps::key("k")]);
        client.create_slot(v1::CreateSlotRequest { name: name(), kind, keys, ..Default::default() }).await?;
        client.put("k", vec![7; LARGE_BYTES]).await?;
        cluster.network().apply(&Fault::narrow(&NODES, KBIT_PER_S))?;

        let page = client.copy_slot_once(v1::CopySlotRequest { name: name(), ..Default::default() }).await?;
        ensure!(page.changes.len() == 1);

        let mut commits = client.consume_once(v1::ConsumeRequest { name: name(), ..Default::default() }).await?;
        until("the commit", async || Ok(commits.next().await?.commits.pop())).await?;

        let entry = client.scan(understudy_client::Scan::all()).await?.next().await.context("no entry")??;
        ensure!(entry.value.len() == LARGE_BYTES);

        let mut wal = client.receive_wal_with(v1::ReceiveWalRequest::default(), None).await?;
        loop {
            let event = wal.next().await?.context("the WAL ends before the commit")?.event;
            if matches!(event, Some(v1::receive_wal_response::Event::Records(it)) if it.records.len() > LARGE_BYTES) {
                return Ok(());
            }
        }
    }
}
