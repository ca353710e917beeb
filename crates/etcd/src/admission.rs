//! What happens to a call before its service sees it, and how streams end.
//!
//! A call gets its [`Caller`], or is refused before its request takes any memory. A stream, or a call that waits for a lock,
//! holds one of a limited number of places, and ends when the port stops. With the metadata `hasleader`, a call is refused and
//! a stream ends while this node has no [leader](super::leader), so that its client turns to another node.

use std::convert::Infallible;
use std::future::{pending, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use http::header::AUTHORIZATION;
use http::{HeaderMap, Request, Response};
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower::Service;
use understudy_admin::access::Logins;
use understudy_api::error::RpcError;
use understudy_database::activity::note_caller;
use understudy_front::credentials::{authorization, credentials};
use understudy_member::view::NodeView;
use understudy_net::listen::keeps_alive;
use understudy_rules::access::{self, Caller, Denied, Need, Secret};
use understudy_types::WatchExt;

use crate::error::{EtcdError, translate, translate_status};
use crate::methods::{Kind, Method};

pub(crate) const TOKEN: &str = "token";
pub(crate) const HAS_LEADER: &str = "hasleader";

pub(crate) struct Gate {
    pub logins: Arc<Logins>,
    pub has_leader: watch::Receiver<bool>,
    /// One permit for each stream and waiting call.
    pub places: Arc<Semaphore>,
    /// The streams of keep-alives have places of their own.
    pub keep_alives: Arc<Semaphore>,
    pub stop: CancellationToken,
}

/// Holds the place of a call, and is ready when the call must end.
type End = BoxFuture<'static, Status>;

/// The token with which a stream began. What runs on the stream outlives the token, but nothing new begins (INV-RIGHTS).
#[derive(Clone)]
pub(crate) struct StreamToken {
    logins: Arc<Logins>,
    token: Secret,
}

impl StreamToken {
    /// Counts as a use of the token. An expired one stays expired.
    pub fn extend(&self) {
        self.logins.use_etcd_token(&self.logins.view(), self.token.expose()).ok();
    }

    /// The caller of the stream, as if it sent the token now.
    pub fn present(&self, caller: &Caller) -> Caller {
        let mut caller = caller.clone();
        if let Caller::Client(credentials) = &mut caller {
            credentials.login = Some(self.logins.use_etcd_token(&self.logins.view(), self.token.expose()));
        }
        caller
    }
}

impl Gate {
    /// Returns `None` for a call that needs no place.
    fn admit(&self, method: &Method, request: &mut Request<Body>) -> Result<Option<End>, Status> {
        let view = self.logins.view();
        let caller = self.caller(&view, method, request)?;
        if method.kind != Kind::Open {
            check_user(&view, &caller, method)?;
        }
        request.extensions_mut().insert(caller);
        let needs_leader = request.headers().get(HAS_LEADER).is_some_and(|value| value == "true");
        if needs_leader && !self.has_leader.get() {
            return Err(EtcdError::NoLeader.into());
        }
        if matches!(method.kind, Kind::Open | Kind::Plain) {
            return Ok(None);
        }
        let places = if keeps_alive(method.path) { &self.keep_alives } else { &self.places };
        let place = Arc::clone(places).try_acquire_owned().map_err(|_| EtcdError::TooManyRequests)?;
        let has_leader = (needs_leader && method.kind == Kind::Stream).then(|| self.has_leader.clone());
        Ok(Some(end(place, self.stop.child_token(), has_leader).boxed()))
    }

    fn caller(&self, view: &NodeView, method: &Method, request: &mut Request<Body>) -> Result<Caller, Status> {
        let unknown = || RpcError::internal("the connection of the request is unknown");
        let mut credentials = credentials(&self.logins, view, request).ok_or_else(unknown)?;
        let token = token_of(request);
        if let Some(token) = token {
            credentials.login = Some(self.logins.use_etcd_token(view, token));
        }

        if method.kind == Kind::Stream
            && let Some(token) = token
        {
            let token = StreamToken { logins: Arc::clone(&self.logins), token: Secret::new(token.to_owned()) };
            request.extensions_mut().insert(token);
        }
        request.headers_mut().remove(TOKEN);
        request.headers_mut().remove(AUTHORIZATION);
        note_caller(&view.cluster.access, &credentials);
        Ok(Caller::Client(credentials))
    }
}

/// gRPC clients send their token as `token`, and those of the gateway as `authorization` without a scheme.
pub(crate) fn token_of<B>(request: &Request<B>) -> Option<&str> {
    let given = [request.headers().get(TOKEN), request.headers().get(AUTHORIZATION)];
    let mut texts = given.into_iter().flatten().filter_map(|value| value.to_str().ok());
    texts.find(|text| !text.is_empty() && !text.contains(' ')).or_else(|| authorization(request, "Bearer"))
}

/// The called method makes the full check. After the errors for a missing or an invalid token, clients log in again.
fn check_user(view: &NodeView, caller: &Caller, method: &Method) -> Result<(), Status> {
    let Err(denied) = access::check(&view.cluster.access, caller, Need::User) else { return Ok(()) };
    let refusal = view.refuse(caller, &format!("the call {}", &method.path[1..]), &denied);
    Err(match denied {
        Denied::Anonymous => EtcdError::UserEmpty.into(),
        Denied::UnknownUser(_) | Denied::Unproved { .. } => EtcdError::PermissionDenied.into(),
        Denied::Token(_) | Denied::NoHostRule { .. } | Denied::Role { .. } | Denied::Keys { .. } => translate(refusal),
    })
}

async fn end(
    _place: OwnedSemaphorePermit,
    stop: CancellationToken,
    has_leader: Option<watch::Receiver<bool>>,
) -> Status {
    let leader_lost = async {
        match has_leader {
            Some(mut has_leader) => drop(has_leader.wait_for(|has_leader| !has_leader).await),
            None => pending().await,
        }
    };
    tokio::select! {
        biased;
        () = stop.cancelled() => EtcdError::Stopped.into(),
        () = leader_lost => EtcdError::NoLeader.into(),
    }
}

#[derive(Clone)]
pub(crate) struct Admission<S> {
    pub inner: S,
    pub gate: Arc<Gate>,
}

impl<S> Service<Request<Body>> for Admission<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // The health service needs no caller, and the router refuses all other paths.
        let Some(method) = Method::of_grpc(request.uri().path()) else { return self.inner.call(request).boxed() };
        let end = match self.gate.admit(method, &mut request) {
            Ok(end) => end,
            Err(refusal) => return ready(Ok(refusal.into_http())).boxed(),
        };
        let answer = self.inner.call(request).map_ok(translated).boxed();
        let Some(mut end) = end else { return answer };
        Box::pin(async move {
            let response = tokio::select! {
                biased;
                response = answer => response?,
                status = &mut end => return Ok(status.into_http()),
            };
            Ok(match method.kind {
                Kind::Stream => response.map(|inner| Body::new(StreamBody { inner, end: Some(end) })),
                Kind::Open | Kind::Plain | Kind::Waiting => response,
            })
        })
    }
}

/// The budgets refuse a request with one of our own errors.
fn translated(response: Response<Body>) -> Response<Body> {
    Status::from_header_map(response.headers()).map_or(response, |status| translate_status(status).into_http())
}

/// Each frame of `inner` has whole messages, so the stream can end after any frame.
struct StreamBody {
    inner: Body,
    /// `None` after the end.
    end: Option<End>,
}

impl HttpBody for StreamBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(Poll::Ready(status)) = self.end.as_mut().map(|end| end.poll_unpin(context)) else {
            return Pin::new(&mut self.inner).poll_frame(context);
        };
        *self = Self { inner: Body::empty(), end: None };
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use understudy_net::listen::Remote;
    use understudy_types::NodeId;

    use super::*;

    const WATCH: &str = "/etcdserverpb.Watch/Watch";
    const LOCK: &str = "/v3lockpb.Lock/Lock";
    const RANGE: &str = "/etcdserverpb.KV/Range";

    fn gate(has_leader: &watch::Sender<bool>) -> Arc<Gate> {
        let view = watch::channel(Arc::new(NodeView::starting(NodeId::new(1)))).1;
        Arc::new(Gate {
            logins: Arc::new(Logins::new(view, Arc::new(understudy_engine::SystemClock))),
            has_leader: has_leader.subscribe(),
            places: Arc::new(Semaphore::new(2)),
            keep_alives: Arc::new(Semaphore::new(1)),
            stop: CancellationToken::new(),
        })
    }

    /// No lock is ever granted, and no stream has a message.
    fn call(gate: &Arc<Gate>, path: &str, needs_leader: bool) -> BoxFuture<'static, Response<Body>> {
        let inner = tower::service_fn(|request: Request<Body>| async move {
            if request.uri().path() == LOCK {
                pending::<()>().await;
            }
            let silent = futures::stream::pending::<Result<Bytes, Status>>().boxed();
            Ok(Response::new(Body::new(axum::body::Body::from_stream(silent))))
        });
        let request = Request::post(path).header(HAS_LEADER, needs_leader.to_string());
        let request = request.extension(Remote::plain("127.0.0.1:1".parse().unwrap())).body(Body::empty()).unwrap();
        Admission { inner, gate: Arc::clone(gate) }.call(request).map(Result::unwrap).boxed()
    }

    /// The error in the headers or the trailers; `None` while the call goes on.
    fn error(response: &mut Response<Body>) -> Option<String> {
        let frame = std::future::poll_fn(|context| Pin::new(response.body_mut()).poll_frame(context)).now_or_never()?;
        let trailers = frame.map(|frame| frame.unwrap().into_trailers().unwrap());
        Some(Status::from_header_map(trailers.as_ref().unwrap_or(response.headers())).unwrap().message().to_owned())
    }

    #[tokio::test]
    async fn streams_and_waiting_calls_are_limited_and_end_with_the_port() {
        let gate = gate(&watch::Sender::new(true));
        let (first, lock) = (call(&gate, WATCH, false).await, call(&gate, LOCK, false));
        assert_eq!(error(&mut call(&gate, WATCH, false).await), Some(EtcdError::TooManyRequests.to_string()));
        assert_eq!(error(&mut call(&gate, RANGE, false).await), None);
        assert_eq!(error(&mut call(&gate, "/etcdserverpb.Lease/LeaseKeepAlive", false).await), None);
        drop(first);
        let mut second = call(&gate, WATCH, false).await;
        assert_eq!(error(&mut second), None);
        gate.stop.cancel();
        assert_eq!(
            [error(&mut second), error(&mut lock.await)],
            [(); 2].map(|()| Some(EtcdError::Stopped.to_string()))
        );
        assert_eq!(gate.places.available_permits(), 2);
    }

    #[tokio::test]
    async fn only_calls_that_need_a_leader_fail_without_one() {
        let has_leader = watch::Sender::new(true);
        let gate = gate(&has_leader);
        let (mut needing, mut other) = (call(&gate, WATCH, true).await, call(&gate, WATCH, false).await);
        assert_eq!(error(&mut needing), None);
        has_leader.send_replace(false);
        let no_leader = Some(EtcdError::NoLeader.to_string());
        assert_eq!([error(&mut needing), error(&mut other)], [no_leader.clone(), None]);
        assert_eq!(error(&mut call(&gate, RANGE, true).await), no_leader);
        assert_eq!(error(&mut call(&gate, RANGE, false).await), None);
    }
}
