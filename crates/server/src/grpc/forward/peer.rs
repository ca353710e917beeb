//! The primary's side: accepts the requests that members pass on.
//!
//! A member has verified the token and the certificate of its client, and reports the result. The services then
//! check that caller as if it had connected here (INV-ACCESS). Only the peer port believes such a report, and with TLS
//! only from a certificate of the member that it names.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{Either, Ready, ready};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Request, Response, Status};
use tower::Service;
use understudy_api::error::RpcError;
use understudy_api::internal::forwarded::Token;
use understudy_api::internal::{self, ConfirmPositionRequest, ConfirmPositionResponse, Forwarded};
use understudy_api::pipeline::PIPELINE_PATH;
use understudy_database::reads::Includes;
use understudy_database::{Database, READ_DEADLINE};
use understudy_front::caller::{Admission, caller};
use understudy_front::deadline::deadline;
use understudy_member::view::NodeView;
use understudy_net::speaker::Speaker;
use understudy_rules::access::{Caller, Credentials, Login, Name, TokenProblem};
use understudy_types::{NodeId, TimelineId, WatchExt};

use crate::grpc::PEER_WINDOWS;

const OPERATION: &str = "the request";

pub(super) fn credentials_to_wire(forwarder: internal::Forwarder, from: &Credentials) -> Forwarded {
    let token = from.login.as_ref().map(|login| match login {
        Ok(Login { user, password_epoch }) => {
            Token::Verified(internal::VerifiedToken { user: user.to_string(), password_epoch: *password_epoch })
        }
        Err(TokenProblem::Invalid) => Token::Problem(internal::TokenProblem::Invalid.into()),
        Err(TokenProblem::Expired) => Token::Problem(internal::TokenProblem::Expired.into()),
        Err(TokenProblem::Revoked) => Token::Problem(internal::TokenProblem::Revoked.into()),
    });
    let text = |name: &Option<Name>| name.as_ref().map(Name::to_string).unwrap_or_default();
    Forwarded {
        forwarder: Some(forwarder),
        address: from.address.to_string(),
        is_tls: from.is_tls,
        token,
        certified: text(&from.certified),
        claimed: text(&from.claimed),
    }
}

/// `None` if the address is malformed. Anything else that is malformed proves nothing.
pub(super) fn credentials_from_wire(wire: Forwarded) -> Option<Credentials> {
    let login = wire.token.map(|token| match token {
        Token::Verified(internal::VerifiedToken { user, password_epoch }) => {
            user.parse().map(|user| Login { user, password_epoch }).map_err(|_| TokenProblem::Invalid)
        }
        Token::Problem(problem) => Err(match problem.try_into().unwrap_or_default() {
            internal::TokenProblem::Invalid => TokenProblem::Invalid,
            internal::TokenProblem::Expired => TokenProblem::Expired,
            internal::TokenProblem::Revoked => TokenProblem::Revoked,
        }),
    });
    Some(Credentials {
        login,
        certified: wire.certified.parse().ok(),
        claimed: wire.claimed.parse().ok(),
        ..Credentials::anonymous(wire.address.parse().ok()?, wire.is_tls)
    })
}

/// Checks that the sender is a member of this cluster.
pub(super) fn check_member<T>(
    view: &NodeView,
    request: &Request<T>,
    from: Option<internal::Forwarder>,
) -> Result<(), Status> {
    let internal::Forwarder { system_id, node_id, .. } = from.unwrap_or_default();
    let node = NodeId::new(node_id);
    if system_id != view.cluster.system_id.get() || !view.cluster.members.contains_key(&node) {
        return Err(Status::permission_denied("the sender is not a member as far as the receiver knows"));
    }
    Speaker::of(request)?.check(node)
}

/// Also checks that this node is the primary which the sender means.
fn check_forwarder<T>(view: &NodeView, request: &Request<T>, from: Option<internal::Forwarder>) -> Result<(), Status> {
    check_member(view, request, from)?;
    if view.primary_of != Some(TimelineId::new(from.unwrap_or_default().timeline)) {
        return Err(view.refusal(OPERATION).into());
    }
    Ok(())
}

/// A public service on the peer port. Its caller is always a client of a member, and never the member itself.
#[derive(Clone)]
pub struct FromMember<S> {
    pub inner: S,
    pub view: watch::Receiver<Arc<NodeView>>,
}

impl<S> FromMember<S> {
    fn admit(&self, request: http::Request<Body>) -> Result<http::Request<Body>, Status> {
        let (mut head, body) = request.into_parts();
        let metadata = tonic::metadata::MetadataMap::from_headers(head.headers);
        let request = Request::from_parts(metadata, head.extensions, ());
        let misdirected = || Status::unimplemented("this is the peer port; send this call to the port for clients");
        let forwarded = Forwarded::from_metadata(request.metadata()).ok_or_else(misdirected)?;
        let forwarder = forwarded.forwarder;
        check_forwarder(&self.view.get(), &request, forwarder)?;
        let malformed = || RpcError::invalid_argument("the forwarded request has no address of its client");
        let credentials = credentials_from_wire(forwarded).ok_or_else(malformed)?;
        let (metadata, extensions, ()) = request.into_parts();
        (head.headers, head.extensions) = (metadata.into_headers(), extensions);
        let caller = Caller::Client(credentials);
        if head.uri.path() == PIPELINE_PATH {
            let request = Request::from_parts(Default::default(), head.extensions.clone(), ());
            head.extensions.insert(self.admission(request, forwarder, caller.clone()));
        }
        head.extensions.insert(caller);
        head.extensions.insert(PEER_WINDOWS);
        Ok(http::Request::from_parts(head, body))
    }

    /// A pipeline must not outlast the timeline that its sender means, or the membership of its sender.
    fn admission(&self, request: Request<()>, forwarder: Option<internal::Forwarder>, caller: Caller) -> Admission {
        let view = self.view.clone();
        Admission::new(move || match check_forwarder(&view.get(), &request, forwarder) {
            Ok(()) => Ok(caller.clone()),
            Err(status) => {
                Err(RpcError::from_status(&status).unwrap_or_else(|| RpcError::not_ready(OPERATION, status.message())))
            }
        })
    }
}

impl<S: NamedService> NamedService for FromMember<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<http::Request<Body>, Response = http::Response<Body>>> Service<http::Request<Body>> for FromMember<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match self.admit(request) {
            Ok(request) => Either::Left(self.inner.call(request)),
            Err(refusal) => Either::Right(ready(Ok(refusal.into_http()))),
        }
    }
}

pub struct PositionService(pub Arc<Database>);

#[understudy_macros::grpc_service]
impl internal::forwarding_server::Forwarding for PositionService {
    async fn confirm_position(
        &self,
        request: Request<ConfirmPositionRequest>,
    ) -> Result<Response<ConfirmPositionResponse>, Status> {
        check_forwarder(&self.0.view(), &request, request.get_ref().forwarder)?;
        let includes = if request.get_ref().includes_events { Includes::Events } else { Includes::Commits };
        let position =
            self.0.confirmed_position(&caller(&request)?, includes, deadline(&request, READ_DEADLINE)).await?;
        Ok(Response::new(ConfirmPositionResponse { timeline: position.timeline.get(), lsn: position.lsn.get() }))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tonic::metadata::MetadataMap;
    use understudy_net::speaker::Claims;
    use understudy_net::tls::MemberNames;
    use understudy_rules::state::{ClusterState, Member, Tags};
    use understudy_types::{NodeName, SystemId};

    use super::*;

    const MEMBER: internal::Forwarder = internal::Forwarder { system_id: 7, node_id: 2, timeline: 3 };

    fn client() -> Credentials {
        Credentials {
            login: Some(Ok(Login { user: "ann".parse().unwrap(), password_epoch: 5 })),
            certified: Some("bob".parse().unwrap()),
            claimed: Some("cy".parse().unwrap()),
            ..Credentials::anonymous("2001:db8::1".parse().unwrap(), true)
        }
    }

    /// Only the certificate `b` speaks for a node.
    struct OnlyB;

    impl Claims for OnlyB {
        fn check(&self, certified: &MemberNames, _: NodeId) -> Result<(), Status> {
            certified.matches("b").then_some(()).ok_or_else(|| Status::permission_denied("another member"))
        }
    }

    /// The caller that the service gets on the primary of timeline 3.
    fn admit(forwarder: Option<internal::Forwarder>, certified: &str) -> Result<Caller, Code> {
        let name = "b".parse().unwrap();
        let member = Member { name, address: "b:1".into(), voter: true, witness: false, tags: Tags::default() };
        let members = [(NodeId::new(2), member)].into();
        let cluster = Arc::new(ClusterState { system_id: SystemId::new(7), members, ..ClusterState::default() });
        let view = NodeView { cluster, primary_of: Some(TimelineId::new(3)), ..NodeView::starting(NodeId::new(1)) };
        let mut metadata = MetadataMap::new();
        if let Some(forwarder) = forwarder {
            credentials_to_wire(forwarder, &client()).insert_into(&mut metadata);
        }
        let mut request = http::Request::new(Body::empty());
        *request.headers_mut() = metadata.into_headers();
        request.extensions_mut().insert(Caller::Server);
        request
            .extensions_mut()
            .insert(Speaker::certified(certified.parse::<NodeName>().unwrap().into(), Arc::new(OnlyB)));
        let admitted = FromMember { inner: (), view: watch::channel(Arc::new(view)).1 }.admit(request);
        admitted.map(|request| request.extensions().get::<Caller>().unwrap().clone()).map_err(|status| status.code())
    }

    #[test]
    fn only_a_member_may_name_a_caller_and_only_to_the_primary_that_it_means() {
        assert_eq!(admit(Some(MEMBER), "b"), Ok(Caller::Client(client())));
        assert_eq!(admit(None, "b"), Err(Code::Unimplemented));
        assert_eq!(admit(Some(MEMBER), "c"), Err(Code::PermissionDenied));
        assert_eq!(admit(Some(internal::Forwarder { node_id: 9, ..MEMBER }), "b"), Err(Code::PermissionDenied));
        assert_eq!(admit(Some(internal::Forwarder { system_id: 8, ..MEMBER }), "b"), Err(Code::PermissionDenied));
        assert_eq!(admit(Some(internal::Forwarder { timeline: 2, ..MEMBER }), "b"), Err(Code::Unavailable));
    }

    #[test]
    fn credentials_arrive_unchanged() {
        let problems = [TokenProblem::Invalid, TokenProblem::Expired, TokenProblem::Revoked];
        let refused = problems.map(|problem| Credentials { login: Some(Err(problem)), ..client() });
        for sent in refused.into_iter().chain([client(), Credentials::anonymous([10, 0, 0, 1].into(), false)]) {
            assert_eq!(credentials_from_wire(credentials_to_wire(MEMBER, &sent)), Some(sent));
        }
    }
}
