//! A cluster of an earlier release rises to the oldest supported version before it writes, and never beside an old server.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::view::View;
use futures::stream::BoxStream;
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};
use understudy_api::internal::mesh_server::{Mesh, MeshServer};
use understudy_api::internal::{IdentifyRequest, IdentifyResponse, MeshMessage};
use understudy_types::ClusterVersion;

use super::{entries, scan};
use crate::compatibility::released::fixture::Fixture;
use crate::membership::members::at;

const ADVICE: &str = "c runs a release before 0.7.0";
const PEER_ADDRESS_OF_C: &str = "127.0.74.1:9503";

for_releases!(two_of_three_members_open_whole: check_two_of_three, "2710920"..);

async fn check_two_of_three(commit: &str) -> Result<()> {
    let fixture = Fixture::unpack(commit)?;
    let cluster = fixture.start(&["a", "b"])?;
    let password = fixture.path("password");
    let has_users = std::fs::exists(&password)?;
    let login = if has_users { vec!["--user", "admin", "--password-file", &password] } else { vec![] };
    let flags = [&login[..], &["--timeout", "60s"]].concat();

    at(&cluster, &[&["put", "brief/updated", "1"], &flags[..]].concat()).await?;
    let status = at(&cluster, &[&["status", "-o", "json"], &flags[..]].concat()).await?;
    let version = serde_json::from_str::<serde_json::Value>(&status)?["cluster_version"].as_u64();
    ensure!(version == Some(ClusterVersion::OLDEST.get().into()), "{status}");

    // The stored key `brief` expires at any moment.
    let mut found = scan(&cluster, &flags).await?;
    found.retain(|entry| !entry["key"].as_str().is_some_and(|key| key.starts_with("brief")));
    ensure!(found == entries(&fixture, "at-end.jsonl")?, "the data differs");
    cluster.finish().await
}

/// Says who it is, as a server of 0.6.0 does.
struct OldServer;

#[tonic::async_trait]
impl Mesh for OldServer {
    type BeatsStream = BoxStream<'static, Result<MeshMessage, Status>>;

    async fn beats(&self, _: Request<Streaming<MeshMessage>>) -> Result<Response<Self::BeatsStream>, Status> {
        Err(Status::unavailable("it only answers who it is"))
    }

    async fn identify(&self, _: Request<IdentifyRequest>) -> Result<Response<IdentifyResponse>, Status> {
        Ok(Response::new(IdentifyResponse { name: "c".to_owned(), newest_version: 12, ..Default::default() }))
    }
}

/// Returns its address. It runs until the test ends.
async fn start_old_server(address: &str) -> Result<String> {
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?.to_string();
    let server = tonic::transport::Server::builder().add_service(MeshServer::new(OldServer));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    Ok(address)
}

async fn check_ends_with_advice(cluster: &mut Cluster, name: &str) -> Result<()> {
    ensure!(!cluster.wait_exit(name).await?.success());
    let log = cluster.log(name);
    ensure!(log.contains(ADVICE), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_starts_beside_an_old_member_ends_and_leaves_the_version() -> Result<()> {
    let fixture = Fixture::unpack("279232d")?;
    start_old_server(PEER_ADDRESS_OF_C).await?;
    let mut cluster = fixture.start(&["a", "b"])?;

    for name in ["a", "b"] {
        check_ends_with_advice(&mut cluster, name).await?;
        ensure!(super::replay::replay(cluster.data_dir(name))?.version.get() == 12);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_member_that_comes_later_stops_no_server_of_a_risen_cluster() -> Result<()> {
    let fixture = Fixture::unpack("b976c22")?;
    let mut cluster = fixture.prepare(&["a", "b"], &[])?;
    cluster.start_node("a")?;
    let waits = |view: &View| view.answer("a").map(|status| status.not_writable_reason.clone());
    let is_waiting = |view: &View| waits(view).filter(|why| why.contains("start it on a majority of the voters"));
    cluster.wait_for("the advice of a single server", WAIT_MAX, is_waiting).await?;

    cluster.start_node("b")?;
    at(&cluster, &["put", "updated", "1", "--timeout", "60s"]).await?;
    start_old_server(PEER_ADDRESS_OF_C).await?;
    cluster.stop_node("b").await?;
    cluster.start_node("b")?;
    at(&cluster, &["put", "updated", "2", "--timeout", "60s"]).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_server_neither_joins_nor_founds_a_cluster_with_an_old_one() -> Result<()> {
    let old = start_old_server("127.0.0.1:0").await?;
    let mut cluster = Cluster::prepare(&Options { names: vec!["a".to_owned(), "b".to_owned()], ..Options::default() })?;
    let own = cluster.peer_address("a").to_owned();
    cluster.launch_mut("a").set_flag("--initial-cluster", &format!("a={own},c={old}"));
    cluster.launch_mut("b").remove_flag("--initial-cluster");
    cluster.launch_mut("b").set_flag("--join", &old);

    for name in ["a", "b"] {
        cluster.start_node(name)?;
        check_ends_with_advice(&mut cluster, name).await.context(name)?;
    }
    Ok(())
}
