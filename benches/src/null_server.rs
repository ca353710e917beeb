//! A gRPC server that does nothing, for measuring the minimum cost of a call.
//!
//! It runs in its own process and implements the Mesh service with empty responses. The generated code, the transport
//! and the path over loopback are the same as for a real server.

use std::pin::Pin;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::Stream;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};
use understudy_api::internal::mesh_client::MeshClient;
use understudy_api::internal::mesh_server::{Mesh, MeshServer};
use understudy_api::internal::{IdentifyRequest, IdentifyResponse, MeshMessage};

/// The command line option that starts this program as the null server.
pub const OPTION: &str = "--null-server";
const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(10);

struct Null;

#[tonic::async_trait]
impl Mesh for Null {
    type BeatsStream = Pin<Box<dyn Stream<Item = Result<MeshMessage, Status>> + Send>>;

    async fn beats(&self, request: Request<Streaming<MeshMessage>>) -> Result<Response<Self::BeatsStream>, Status> {
        Ok(Response::new(Box::pin(request.into_inner())))
    }

    async fn identify(&self, _request: Request<IdentifyRequest>) -> Result<Response<IdentifyResponse>, Status> {
        Ok(Response::new(IdentifyResponse::default()))
    }
}

pub async fn serve(address: std::net::SocketAddr) -> Result<()> {
    let server = Server::builder().tcp_nodelay(true).add_service(MeshServer::new(Null));
    server.serve(address).await.with_context(|| format!("cannot serve on {address}"))
}

/// A running null server. Dropping it kills the process.
#[derive(Debug)]
pub struct NullServer {
    child: Child,
    address: String,
}

impl Drop for NullServer {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("bench: cannot kill the null server, process {}: {error}", self.child.id());
        }
    }
}

impl NullServer {
    /// Starts the null server and waits until it answers.
    pub async fn start() -> Result<NullServer> {
        let port = cluster_tests::ports::free(1)?.first().copied().context("no free port")?;
        let address = format!("127.0.0.1:{port}");
        let program = std::env::current_exe().context("cannot determine the path of this program")?;
        let child = Command::new(program).arg(OPTION).arg(&address).stdin(Stdio::null()).spawn();
        let server = NullServer { child: child.context("cannot start the null server")?, address };
        let deadline = Instant::now() + START_TIMEOUT;
        while server.client()?.identify(IdentifyRequest::default()).await.is_err() {
            if Instant::now() >= deadline {
                bail!("the null server has not answered within {} s", START_TIMEOUT.as_secs());
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(server)
    }

    /// Creates a client with its own connection.
    pub fn client(&self) -> Result<MeshClient<Channel>> {
        let endpoint =
            Endpoint::from_shared(format!("http://{}", self.address)).context("invalid address of the null server")?;
        Ok(MeshClient::new(endpoint.tcp_nodelay(true).connect_lazy()))
    }
}
