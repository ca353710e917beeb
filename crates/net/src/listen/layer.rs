//! Tells each request of a gRPC port about its connection.

use std::task::{Context, Poll};

use futures::future::{Either, Ready, ready};
use http::{Request, Response};
use tonic::Status;
use tonic::transport::server::TcpConnectInfo;
use tower::{Layer, Service};
use understudy_api::error::{Reason, RpcError};

use super::ConnectionInfo;

/// Services for operators and their tools, and for the health probes of orchestrators and load balancers.
const OPERATORS_SERVICES: &[&str] = &[
    "/understudy.v1.Access/",
    "/understudy.v1.Cluster/",
    "/understudy.v1.Diagnostics/",
    "/understudy.v1.Members/",
    "/understudy.v1.Sites/",
    "/understudy.v1.Backup/",
    "/understudy.v1.Verification/",
    "/grpc.health.v1.Health/",
    "/health",
];
const NEEDS_TLS: &str =
    "this port requires TLS; give a client the CA with --tls-ca, and a member its certificate with --tls-cert";

/// Whether the call at `path` is small and keeps a lease or a slot alive. No limit of other calls applies to it (INV-WAIT).
pub fn keeps_alive(path: &str) -> bool {
    matches!(
        path,
        "/understudy.v1.Leases/KeepAlive" | "/understudy.v1.Slots/AdvanceSlot" | "/etcdserverpb.Lease/LeaseKeepAlive"
    )
}

/// Refuses requests for which the connection has no place, or lacks TLS. The others get a [`Remote`](super::Remote).
#[derive(Clone, Copy)]
pub struct PlacedLayer;

impl<S> Layer<S> for PlacedLayer {
    type Service = Placed<S>;

    fn layer(&self, inner: S) -> Placed<S> {
        Placed { inner }
    }
}

/// The service that [`PlacedLayer`] creates.
#[derive(Clone)]
pub struct Placed<S> {
    inner: S,
}

impl<S, B, R> Service<Request<B>> for Placed<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    R: Default,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        if let Some(connection) = request.extensions().get::<ConnectionInfo>() {
            if connection.lacks_tls {
                let refusal = RpcError::new(Reason::Unauthenticated, NEEDS_TLS);
                return Either::Right(ready(Ok(Status::from(refusal).into_http())));
            }
            let path = request.uri().path();
            let is_operators = OPERATORS_SERVICES.iter().any(|service| path.starts_with(service));
            if !connection.shared.places.request(&connection.place, is_operators || keeps_alive(path)) {
                let max = connection.shared.places.max();
                let refusal = RpcError::node_busy("the request", max, "connections are open");
                return Either::Right(ready(Ok(Status::from(refusal).into_http())));
            }
            let remote = connection.remote.clone();
            // For `Request::remote_addr`.
            request.extensions_mut().insert(TcpConnectInfo { local_addr: None, remote_addr: Some(remote.address) });
            request.extensions_mut().insert(remote);
        }
        Either::Left(self.inner.call(request))
    }
}
