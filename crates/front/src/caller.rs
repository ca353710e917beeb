//! Finds out who sends a request to the client port.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body as AnyBody;
use bytes::Bytes;
use http::Request;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};
use understudy_admin::access::Logins;
use understudy_api::error::RpcError;
use understudy_api::pipeline::PIPELINE_PATH;
use understudy_database::activity::{Stage, note_caller, set_stage};
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_types::text::shown;

use crate::credentials::credentials;

/// The calls of Understudy and of etcd that need no user.
pub const OPEN_PATHS: [&str; 4] = [
    "/understudy.v1.Access/Login",
    "/understudy.v1.Access/WhoAmI",
    "/etcdserverpb.Auth/Authenticate",
    "/etcdserverpb.Cluster/MemberList",
];

/// The caller that the layer of the port has found. Without one, the call fails.
pub fn caller<T>(request: &tonic::Request<T>) -> Result<Caller, Status> {
    // Every handler begins here.
    set_stage(Stage::Run);
    let caller = request.extensions().get::<Caller>().cloned();
    Ok(caller.ok_or_else(undetermined)?)
}

pub fn undetermined() -> RpcError {
    RpcError::internal("the caller of the request was not determined")
}

/// Finds the caller of a pipeline anew for each message, because a token expires. An error ends the stream.
#[derive(Clone)]
pub struct Admission(Arc<dyn Fn() -> Result<Caller, RpcError> + Send + Sync>);

impl Admission {
    pub fn new(find: impl Fn() -> Result<Caller, RpcError> + Send + Sync + 'static) -> Self {
        Self(Arc::new(find))
    }

    pub fn caller(&self) -> Result<Caller, RpcError> {
        (self.0)()
    }
}

#[derive(Clone)]
pub enum CallerLayer {
    Clients(Arc<Logins>),
    /// The port itself lets only members in.
    Peers,
}

impl<S> Layer<S> for CallerLayer {
    type Service = WithCaller<S>;

    fn layer(&self, inner: S) -> WithCaller<S> {
        WithCaller { inner, port: self.clone() }
    }
}

#[derive(Clone)]
pub struct WithCaller<S> {
    inner: S,
    port: CallerLayer,
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for WithCaller<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> S::Future {
        let caller = match &self.port {
            CallerLayer::Peers => Some(Caller::Server),
            CallerLayer::Clients(logins) if request.uri().path() == PIPELINE_PATH => {
                let admission = admission(Arc::clone(logins), &mut request);
                request.extensions_mut().insert(admission);
                None
            }
            CallerLayer::Clients(logins) => client(logins, &mut request),
        };
        if let Some(caller) = caller {
            request.extensions_mut().insert(caller);
        }
        self.inner.call(request)
    }
}

fn client(logins: &Logins, request: &mut Request<Body>) -> Option<Caller> {
    let view = logins.view();
    let credentials = credentials(logins, &view, request)?;
    note_caller(&view.cluster.access, &credentials);
    let caller = Caller::Client(credentials);
    request.headers_mut().remove(http::header::AUTHORIZATION);
    if let Some(refusal) = early_refusal(&view, &caller, request.uri().path()) {
        *request.body_mut() = failing_body(refusal.into());
    }
    Some(caller)
}

/// Replaces the body of a refused request. The router still sees the request, so that made-up paths get no series in the metrics.
pub fn failing_body(refusal: Status) -> Body {
    Body::new(AnyBody::from_stream(futures::stream::iter([Err::<Bytes, _>(refusal)])))
}

fn admission(logins: Arc<Logins>, request: &mut Request<Body>) -> Admission {
    let mut head = Request::new(());
    (*head.headers_mut(), *head.extensions_mut()) = (request.headers().clone(), request.extensions().clone());
    request.headers_mut().remove(http::header::AUTHORIZATION);
    Admission::new(move || {
        let view = logins.view();
        let credentials = credentials(&logins, &view, &head).ok_or_else(undetermined)?;
        note_caller(&view.cluster.access, &credentials);
        let caller = Caller::Client(credentials);
        early_refusal(&view, &caller, PIPELINE_PATH).map_or(Ok(caller), Err)
    })
}

/// Refuses a caller who proves no user before the request takes any memory. The called method makes the full check.
fn early_refusal(view: &NodeView, caller: &Caller, path: &str) -> Option<RpcError> {
    let access = &view.cluster.access;
    let (true, Caller::Client(credentials)) = (access.enabled, caller) else { return None };
    let method = path.strip_prefix("/understudy.").filter(|_| !OPEN_PATHS.contains(&path))?;
    let denied = credentials.authenticate(access, false).err()?;
    // Another host rule may apply to calls that copy data.
    credentials.authenticate(access, true).err()?;
    Some(view.refuse(caller, &format!("the call {}", shown(method.trim_start_matches("v1."))), &denied))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use tokio::sync::watch;
    use understudy_api::error::Reason;
    use understudy_net::listen::Remote;
    use understudy_net::tls::Subject;
    use understudy_rules::access::{Access, User};
    use understudy_rules::state::ClusterState;
    use understudy_types::NodeId;

    use super::*;

    /// Why the service behind the layer cannot read the body; `None` if it can.
    async fn refusal(enabled: bool, path: &str, subject: Option<Subject>) -> Option<Reason> {
        let access = Access { enabled, users: [("app".parse().unwrap(), User::default())].into(), ..Access::default() };
        let cluster = Arc::new(ClusterState { access: Arc::new(access), ..ClusterState::default() });
        let view = watch::channel(Arc::new(NodeView { cluster, ..NodeView::starting(NodeId::new(1)) })).1;
        let layer = CallerLayer::Clients(Arc::new(Logins::new(view, Arc::new(understudy_engine::SystemClock))));
        let remote = Remote { address: "127.0.0.1:1".parse().unwrap(), is_tls: true, subject };
        let request = Request::builder().uri(path).header("authorization", "Other secret").extension(remote);
        let inner = tower::service_fn(async |request: Request<Body>| {
            assert!(request.headers().is_empty() && request.extensions().get::<Caller>().is_some());
            Ok::<_, Infallible>(axum::body::to_bytes(AnyBody::new(request.into_body()), 100).await)
        });
        let body = layer.layer(inner).call(request.body(Body::new("body".to_owned())).unwrap()).await.unwrap();
        Some(RpcError::from_status(&Status::from_error(body.err()?.into())).expect("a reason").reason)
    }

    #[tokio::test]
    async fn the_body_of_a_caller_without_a_user_is_not_read() {
        const COMMIT: &str = "/understudy.v1.Kv/Commit";
        assert_eq!(refusal(true, COMMIT, None).await, Some(Reason::Unauthenticated));
        let member = Subject::Member("app".parse::<understudy_types::NodeName>().unwrap().into());
        assert_eq!(refusal(true, COMMIT, Some(member)).await, Some(Reason::Unauthenticated));
        assert_eq!(refusal(true, COMMIT, Some(Subject::User("app".to_owned()))).await, None);
        assert_eq!(refusal(false, COMMIT, None).await, None);
        for path in OPEN_PATHS.into_iter().chain(["/grpc.health.v1.Health/Check"]) {
            assert_eq!(refusal(true, path, None).await, None, "{path}");
        }
    }

    #[test]
    fn a_request_that_passed_no_layer_fails() {
        assert!(caller(&tonic::Request::new(())).is_err());
    }
}
