//! The side of the named member: hands a relayed call from the peer port to the services of the client port.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use http::{Request, Response, Uri};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;
use tower::{Layer, Service};
use understudy_api::internal::Forwarded;
use understudy_front::starting::{Starting, StartingLayer};
use understudy_member::node::NodeHandles;
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_types::WatchExt;

use super::{SERVICE_NAME, is_relayable};
use crate::grpc::PEER_WINDOWS;
use crate::grpc::forward::peer::{check_member, credentials_from_wire};

#[derive(Clone)]
pub struct Relayed {
    services: Starting<Routes>,
    view: watch::Receiver<Arc<NodeView>>,
    stop: CancellationToken,
}

impl Relayed {
    /// The last three arguments are those of the client port.
    pub fn new(node: &NodeHandles, starting: &StartingLayer, services: &Routes, stop: &CancellationToken) -> Self {
        Self { services: starting.layer(services.clone()), view: node.view.subscribe(), stop: stop.clone() }
    }

    /// Restores the request of the client. Its caller is never the member itself.
    fn admit(&self, request: Request<Body>) -> Result<Request<Body>, Status> {
        let (mut head, body) = request.into_parts();
        let unknown = || Status::unimplemented("this is the peer port; send this call to the port for clients");
        let path = head.uri.path().trim_start_matches('/').strip_prefix(SERVICE_NAME).filter(|path| is_relayable(path));
        head.uri = path.and_then(|path| path.parse::<Uri>().ok()).ok_or_else(unknown)?;

        let view = self.view.get();
        let sent = tonic::Request::from_http(Request::from_parts(head.clone(), ()));
        let forwarded = Forwarded::from_metadata(sent.metadata()).ok_or_else(unknown)?;
        check_member(&view, &sent, forwarded.forwarder)?;
        if self.stop.is_cancelled() {
            return Err(Status::failed_precondition("its port for clients is closed"));
        }
        if !view.cluster.settings.forward_to_primary {
            return Err(Status::failed_precondition("forward_to_primary is off there"));
        }

        head.extensions.insert(Caller::Client(credentials_from_wire(forwarded).ok_or_else(unknown)?));
        head.extensions.insert(PEER_WINDOWS);
        Ok(Request::from_parts(head, body))
    }
}

impl NamedService for Relayed {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<Request<Body>> for Relayed {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.admit(request) {
            Ok(request) => self.services.call(request).boxed(),
            Err(refusal) => ready(Ok(refusal.into_http())).boxed(),
        }
    }
}
