//! The connection to one node. It adds the credentials to every request.
//!
//! A request that is refused as `UNAUTHENTICATED` had no effect. It is sent again after a new login, so no caller has to know
//! about tokens.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::{BoxError, Service, ServiceExt};
use understudy_api::error::{Reason, RpcError};
use understudy_api::forwarding::{MEMBER_HEADER, NO_FORWARD_HEADER, THE_PRIMARY};
use understudy_api::pipeline::PIPELINE_PATH;
use understudy_net::pipeline::Pipeline;
use understudy_types::text::{one_line, shown};

use crate::error::ClientError;
use crate::options::Options;
use crate::security::{Identity, Security};
use crate::transport::detour::Detour;
use crate::transport::login::{Account, Login, bearer};
use crate::transport::pipeline::NodePipeline;

const USER_HEADER: &str = "understudy-user";
const SLOTS_PATH: &str = "/understudy.v1.Slots/";
const HEALTH_PATH: &str = "/grpc.health.v1.Health/Check";
/// Only the header of a gRPC message: no compression, and the length zero.
const EMPTY_MESSAGE: Bytes = Bytes::from_static(&[0; 5]);

/// The status of a failed login, because of which the request itself was not carried out.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message())]
pub(crate) struct NotSent(#[source] Status);

/// What all links of a client know about its user.
#[derive(Default)]
pub(crate) struct Credentials {
    /// Sent while there is no token.
    name: Option<HeaderValue>,
    given_token: Option<HeaderValue>,
    pub(crate) account: Option<Arc<Account>>,
    /// Secrets may be sent to every address.
    is_private: bool,
}

impl Credentials {
    pub(crate) fn new(security: Security, options: &Options) -> Result<Self, ClientError> {
        let name = |user: &str| {
            let header = HeaderValue::from_str(user).ok().filter(|_| !user.is_empty() && user.is_ascii());
            header.ok_or_else(|| ClientError::invalid(format!("\"{}\" is not a user name", one_line(&shown(user)))))
        };
        let mut credentials = Self { is_private: security.is_tls() || security.allows_cleartext, ..Self::default() };
        match security.identity {
            None => {}
            Some(Identity::Claimed(user)) => credentials.name = Some(name(&user)?),
            Some(Identity::Token(token)) => {
                let malformed = || ClientError::invalid("the token is malformed; `understudy login` prints one");
                credentials.given_token = Some(bearer(&token).ok_or_else(malformed)?);
            }
            Some(Identity::Password { user, password, file }) => {
                credentials.name = Some(name(&user)?);
                credentials.account = Some(Arc::new(Account::new(user, password, file, options)));
            }
        }
        Ok(credentials)
    }

    /// Fails if others could read a password or a token on its way to `address`.
    pub(crate) fn check_private(&self, address: &str) -> Result<(), Status> {
        if self.is_private || understudy_types::address::is_loopback(address) {
            return Ok(());
        }
        let message = "a password or token is not sent over the network without TLS; give the cluster's CA (--tls-ca), or \
                       accept the risk (--allow-cleartext-password)";
        Err(RpcError::new(Reason::Unauthenticated, message).into())
    }
}

/// These calls have a connection of their own, because writes that wait for them may have taken all streams of the other one.
const URGENT_PATHS: [&str; 5] = [
    "/understudy.v1.Leases/KeepAlive",
    "/understudy.v1.Leases/KeepAliveMany",
    "/understudy.v1.Slots/AdvanceSlot",
    "/understudy.v1.TwoPhase/CommitPrepared",
    "/understudy.v1.TwoPhase/RollbackPrepared",
];

/// Every call clones it.
#[derive(Clone)]
pub(crate) struct Link(Arc<Inner>);

struct Inner {
    address: String,
    channel: Channel,
    /// For [`URGENT_PATHS`]; `None` if the link makes no such calls.
    urgent: Option<Channel>,
    name: Option<HeaderValue>,
    proof: Proof,
    pipeline: NodePipeline,
    /// `None` for a given endpoint.
    detour: Option<Detour>,
    /// The node may pass requests on to the primary.
    may_forward: bool,
}

/// The secret that proves the user to one node.
enum Proof {
    None,
    Token(HeaderValue),
    Login(Login),
    /// There is one, but the connection is not private. The status says so, if the node turns out to need a user.
    Withheld(Status),
}

impl Link {
    pub(crate) fn new(
        channel: Channel,
        urgent: Option<Channel>,
        address: &str,
        credentials: &Credentials,
        detour: Option<Detour>,
        may_forward: bool,
    ) -> Self {
        let login = |account: &Arc<Account>| Proof::Login(Login::new(Arc::clone(account), channel.clone()));
        let proof = credentials.account.as_ref().map(login).or(credentials.given_token.clone().map(Proof::Token));
        let proof = proof.map_or(Proof::None, |proof| match credentials.check_private(address) {
            Ok(()) => proof,
            Err(status) => Proof::Withheld(status),
        });
        let (name, pipeline) = (credentials.name.clone(), NodePipeline::new());
        Self(Arc::new(Inner {
            address: address.to_owned(),
            channel,
            urgent,
            name,
            proof,
            pipeline,
            detour,
            may_forward,
        }))
    }

    pub(crate) fn address(&self) -> &str {
        &self.0.address
    }

    pub(crate) fn node_pipeline(&self) -> &NodePipeline {
        &self.0.pipeline
    }

    pub(crate) fn pipeline(&self) -> &Pipeline {
        let token = match &self.0.proof {
            Proof::Login(login) => login.present_token(),
            Proof::None | Proof::Token(_) | Proof::Withheld(_) => None,
        };
        self.0.pipeline.with_token(token)
    }

    /// Logs in if that is due. A password takes long to check, which a short time limit of a request must not include.
    pub(crate) async fn prepare(&self) -> Result<(), Status> {
        let detour = self.detour().await;
        let link = detour.as_ref().map_or(self, |(gateway, _)| gateway);
        match &link.0.proof {
            Proof::Login(login) => login.token().await.map(drop),
            Proof::None | Proof::Token(_) | Proof::Withheld(_) => Ok(()),
        }
    }

    /// Succeeds if the process answers anything. The request needs no login, and waits behind no large message.
    pub(crate) async fn probe(&self) -> Result<(), Status> {
        Self::check_health(self.0.urgent.as_ref().unwrap_or(&self.0.channel).clone()).await
    }

    /// Like [`Self::probe`], over the connection for ordinary requests.
    pub(crate) async fn connect(&self) -> Result<(), Status> {
        Self::check_health(self.0.channel.clone()).await
    }

    async fn check_health(channel: Channel) -> Result<(), Status> {
        let request = Request::post(HEALTH_PATH).header(CONTENT_TYPE, "application/grpc");
        let request = request.body(Body::new(Full::new(EMPTY_MESSAGE))).expect("the request is well-formed");
        let response = channel.oneshot(request).await.map_err(|error| Status::from_error(error.into()))?;
        response.into_body().collect().await.map(drop)
    }

    async fn detour(&self) -> Option<(Self, HeaderValue)> {
        self.0.detour.as_ref()?.instead_of(self).await
    }

    async fn send(mut self, mut request: Request<Body>) -> Result<Response<Body>, BoxError> {
        if let Some((gateway, member)) = self.detour().await {
            request.headers_mut().insert(MEMBER_HEADER, member);
            self = gateway;
        }
        self.send_with_proof(request).await
    }

    async fn send_with_proof(self, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        match &self.0.proof {
            Proof::None => self.send_with(None, request).await,
            Proof::Token(token) => self.send_with(Some(token.clone()), request).await,
            Proof::Withheld(why) => match self.send_with(None, request).await? {
                response if is_unauthenticated(&response) => Err(NotSent(why.clone()).into()),
                response => Ok(response),
            },
            Proof::Login(login) if request.uri().path() == PIPELINE_PATH => {
                self.send_with(login.present_token(), request).await
            }
            Proof::Login(login) => {
                // Every other request of the API is one message.
                let (head, body) = request.into_parts();
                let message = body.collect().await?.to_bytes();
                let request = |head| Request::from_parts(head, Body::new(Full::new(message.clone())));
                let token = login.token().await.map_err(NotSent)?;
                let response = self.send_with(token.clone(), request(head.clone())).await?;
                if !is_unauthenticated(&response) {
                    return Ok(response);
                }

                let token = login.replace(token).await.map_err(NotSent)?;
                let response = self.send_with(token.clone(), request(head.clone())).await?;
                if !is_unauthenticated(&response) {
                    return Ok(response);
                }

                let own = login.own_token().await.map_err(NotSent)?;
                if own == token { Ok(response) } else { self.send_with(own, request(head)).await }
            }
        }
    }

    async fn send_with(
        &self,
        token: Option<HeaderValue>,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, BoxError> {
        match (token, &self.0.name) {
            (Some(token), _) => request.headers_mut().insert(AUTHORIZATION, token),
            (None, Some(name)) => request.headers_mut().insert(USER_HEADER, name.clone()),
            (None, None) => None,
        };
        if !self.0.may_forward {
            // A former primary would pass requests on forever. Its refusal leads this client to the new one.
            request.headers_mut().insert(NO_FORWARD_HEADER, HeaderValue::from_static("1"));
        } else if request.uri().path().starts_with(SLOTS_PATH) {
            // A node passes these calls on only if it is asked to.
            request.headers_mut().insert(MEMBER_HEADER, HeaderValue::from_static(THE_PRIMARY));
        }
        let urgent = self.0.urgent.as_ref().filter(|_| URGENT_PATHS.contains(&request.uri().path()));
        Ok(urgent.unwrap_or(&self.0.channel).clone().oneshot(request).await?)
    }
}

/// A call that fails before its first message has its status in the headers.
fn is_unauthenticated(response: &Response<Body>) -> bool {
    let code = response.headers().get(Status::GRPC_STATUS);
    code.is_some_and(|code| Code::from_bytes(code.as_bytes()) == Code::Unauthenticated)
}

impl Service<Request<Body>> for Link {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.clone().send(request).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(security: Security) -> Result<Credentials, ClientError> {
        Credentials::new(security, &Options::default())
    }

    #[test]
    fn secrets_go_beyond_loopback_only_with_tls_or_by_consent() {
        let plain = credentials(Security::new()).unwrap();
        for address in ["127.0.0.1:1", "127.1.2.3:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "LocalHost:1"] {
            plain.check_private(address).expect(address);
        }
        for address in ["192.0.2.1:1", "db:1", "127.0.0.1.example:1", "localhost.example:1", "[::]:1"] {
            plain.check_private(address).expect_err(address);
            for security in [Security::new().tls(), Security::new().allow_cleartext_password()] {
                credentials(security).unwrap().check_private(address).expect(address);
            }
        }
    }

    #[test]
    fn a_malformed_name_or_token_is_refused_at_once() {
        for security in [Security::new().user(""), Security::new().password("a\nb", "x"), Security::new().token("x\ny")]
        {
            assert!(matches!(credentials(security), Err(ClientError::Invalid { .. })));
        }
    }
}
