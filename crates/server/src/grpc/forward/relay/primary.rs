//! Calls of operators that need the primary, arrive at a standby, and name no member.

use std::sync::Arc;

use futures::FutureExt;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use understudy_api::error::{Reason, RpcError};
use understudy_api::forwarding::{MEMBER_HEADER, NO_FORWARD_HEADER, THE_PRIMARY};
use understudy_api::v1;
use understudy_api::v1::cluster_client::ClusterClient;
use understudy_front::admission::Entry;
use understudy_front::methods::{Method, ToPrimary};
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_types::{NodeId, WatchExt};

use super::{Relay, Route, peer_request, route};

/// The way of one call to the primary. With [`ToPrimary::ByRequest`], the handler finds it in the extensions of the request.
#[derive(Clone)]
pub struct PrimaryRelay {
    relay: Arc<Relay>,
    view: Arc<NodeView>,
    primary: NodeId,
    caller: Caller,
}

impl PrimaryRelay {
    async fn send(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let request = peer_request(&self.view, &self.caller, request)?;
        self.relay.send(&self.view, self.primary, request).await
    }

    pub async fn switchover(
        self,
        request: tonic::Request<v1::SwitchoverRequest>,
    ) -> Result<v1::SwitchoverResponse, Status> {
        let mut client = ClusterClient::new(tower::service_fn(move |request| self.clone().send(request).boxed()));
        Ok(client.switchover(request).await?.into_inner())
    }
}

impl Relay {
    pub(super) fn enter_unnamed(
        self: &Arc<Self>,
        method: &Method,
        caller: Caller,
        request: &mut Request<Body>,
    ) -> Entry {
        if method.to_primary == ToPrimary::Never || request.headers().contains_key(NO_FORWARD_HEADER) {
            return Entry::Serve(caller);
        }
        let view = self.view.get();
        let Route::Relay(primary) = route(&view, THE_PRIMARY, method) else { return Entry::Serve(caller) };

        let relay = PrimaryRelay { relay: Arc::clone(self), view, primary, caller: caller.clone() };
        if method.to_primary == ToPrimary::Always {
            return Entry::Relay(relay.send(std::mem::take(request)).boxed());
        }
        request.extensions_mut().insert(relay);
        Entry::Serve(caller)
    }

    /// Adds the way through this node to `NOT_PRIMARY`, because the client may not reach the address of the primary.
    pub fn advise(&self, response: &mut Response<Body>) {
        if let Some(mut error) = Status::from_header_map(response.headers()).as_ref().and_then(RpcError::from_status)
            && error.reason == Reason::NotPrimary
            && self.view.with(|view| view.forwards())
        {
            error.message += &format!(", or add the metadata '{MEMBER_HEADER}: {THE_PRIMARY}'");
            *response = Status::from(error).into_http();
        }
    }
}
