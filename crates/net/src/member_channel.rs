//! Channels that stay only with the member for which they are meant (INV-IDENTITY).
//!
//! An address may lead to another node for a while, for example when containers get each other's IP addresses and their
//! names follow later. That node answers pings, so an ordinary channel would stay with it permanently. Each request therefore
//! names its target, the peer port refuses requests for other nodes, and the channel then gives up its connection. The next
//! request looks the name up again.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, poll_fn};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::transport::{Channel, Error};
use tonic::{Code, Status};
use tower::Service;
use understudy_types::{NodeId, NodeName};

use crate::{DialError, Dialer, Tuning};

/// The node id of the intended receiver, in decimal.
const TARGET_HEADER: HeaderName = HeaderName::from_static("understudy-target-node");

/// Refuses a request that is meant for another node than `me`, whose name is `name`.
pub fn check_target(headers: &HeaderMap, me: NodeId, name: &NodeName) -> Result<(), Status> {
    let target = headers.get(TARGET_HEADER).and_then(|value| value.to_str().ok()?.parse().ok()).map(NodeId::new);
    match target {
        Some(target) if target != me => Err(wrong_node(target, me, name.as_str())),
        Some(_) | None => Ok(()),
    }
}

/// The answer of the node `me` to a request for `target`.
pub fn wrong_node(target: NodeId, me: NodeId, name: &str) -> Status {
    Status::failed_precondition(format!(
        "expected node {target} at this address, found {name} ({me}); if this lasts, check where the address leads"
    ))
}

/// Whether the other end has refused a request because of its sender or its target, or has no such service. Such a request had no
/// effect. The errors of the database itself have details.
pub fn is_turned_away(status: &Status) -> bool {
    status.details().is_empty()
        && matches!(status.code(), Code::FailedPrecondition | Code::PermissionDenied | Code::Unimplemented)
}

/// A channel to the node that its dialer [names](Dialer::to_member). Clones share the connection.
#[derive(Clone)]
pub struct MemberChannel(Arc<Shared>);

struct Shared {
    dialer: Dialer,
    address: String,
    tuning: Tuning,
    target: Option<HeaderValue>,
    /// The pointer tells a late refusal whether its channel is still the present one.
    channel: Mutex<Arc<Channel>>,
}

impl MemberChannel {
    /// Connects when it is first used.
    pub fn new(dialer: &Dialer, address: &str, tuning: &Tuning) -> Result<Self, DialError> {
        Ok(Self::over(dialer.channel(address, tuning)?, dialer, address, tuning))
    }

    /// Connects immediately.
    pub async fn connect(dialer: &Dialer, address: &str, tuning: &Tuning) -> Result<Self, DialError> {
        Ok(Self::over(dialer.connect(address, tuning).await?, dialer, address, tuning))
    }

    fn over(channel: Channel, dialer: &Dialer, address: &str, tuning: &Tuning) -> Self {
        Self(Arc::new(Shared {
            dialer: dialer.clone(),
            address: address.to_owned(),
            tuning: *tuning,
            target: dialer.target().map(|node| node.get().into()),
            channel: Mutex::new(Arc::new(channel)),
        }))
    }
}

impl Shared {
    async fn send(self: Arc<Self>, mut request: Request<Body>) -> Result<Response<Body>, Error> {
        if let Some(target) = &self.target {
            request.headers_mut().insert(TARGET_HEADER, target.clone());
        }

        let used = Arc::clone(&self.channel.lock());
        let mut channel = Channel::clone(&used);
        poll_fn(|context| channel.poll_ready(context)).await?;
        let response = channel.call(request).await?;

        // A call that fails before its first message has its status in the headers.
        if Status::from_header_map(response.headers()).is_some_and(|status| is_turned_away(&status)) {
            self.replace(&used);
        }
        Ok(response)
    }

    /// The old connection closes when its open requests have ended.
    fn replace(&self, used: &Arc<Channel>) {
        let mut present = self.channel.lock();
        if Arc::ptr_eq(&present, used)
            && let Ok(channel) = self.dialer.channel(&self.address, &self.tuning)
        {
            *present = Arc::new(channel);
        }
    }
}

impl Service<Request<Body>> for MemberChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Arc::clone(&self.0).send(request).boxed()
    }
}

#[cfg(test)]
mod tests {
    use understudy_api::error::{Reason, RpcError};

    use super::*;

    #[test]
    fn only_a_request_that_names_another_node_is_turned_away() {
        let check = |target: Option<u64>| {
            let headers: HeaderMap = target.map(|id| (TARGET_HEADER, HeaderValue::from(id))).into_iter().collect();
            check_target(&headers, NodeId::new(17), &"a".parse().unwrap())
        };
        assert!(check(Some(17)).is_ok());
        assert!(check(None).is_ok(), "a call to an address names no target");
        assert!(is_turned_away(&check(Some(18)).unwrap_err()));
    }

    #[test]
    fn no_error_of_the_database_costs_the_connection() {
        for reason in Reason::ALL {
            assert!(!is_turned_away(&RpcError::new(reason, "refused").into()), "{reason}");
        }
    }
}
