//! What clients get from a node that has just started.
//!
//! Such a node has the cluster state of its last run, and has not heard of the primary. Its "no leader" or "permission denied" may
//! be wrong, and clients take both as final. So until the node has caught up, a request waits, or gets an error that clients retry.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::sync::{Semaphore, SetOnce, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};
use understudy_api::error::RpcError;
use understudy_api::forwarding::NO_FORWARD_HEADER;
use understudy_member::view::NodeView;
use understudy_types::WatchExt;

use crate::deadline::parse_timeout;

/// How long a node with open data waits to hear of a primary. Without one, it then answers from what it has.
const PRIMARY_WAIT: Duration = Duration::from_secs(3);
/// The further time for Raft to deliver a cluster state that another node has.
const STATE_WAIT: Duration = Duration::from_secs(10);
/// No request waits beyond this time after the start. A node that needs longer must not hold up clients that know other nodes.
const HOLD_MAX: Duration = Duration::from_secs(30);

const TIMEOUT_HEADER: &str = "grpc-timeout";
/// The header has at most eight digits.
const TIMEOUT_MS_MAX: u128 = 99_999_999;
/// The calls of applications. Those of operators never wait, because they tell why a node does not start.
pub const APPLICATION_CALLS: [&str; 5] = ["Kv/", "Pipeline/", "Leases/", "TwoPhase/", "Revisions/"];
const OPERATION: &str = "the request";

/// Whether this process has caught up with its cluster. That happens once.
pub struct Startup {
    views: watch::Receiver<Arc<NodeView>>,
    complete: SetOnce<()>,
    hold_until: Instant,
    /// One permit for each waiting request. Its body stays unread.
    places: Semaphore,
    stop: CancellationToken,
}

impl Startup {
    pub fn begin(views: watch::Receiver<Arc<NodeView>>, waiting_max: usize, stop: &CancellationToken) -> Arc<Self> {
        let startup = Arc::new(Self {
            views,
            complete: SetOnce::new(),
            hold_until: Instant::now() + HOLD_MAX,
            places: Semaphore::new(waiting_max),
            stop: stop.clone(),
        });
        tokio::spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&startup).follow()));
        startup
    }

    pub async fn completed(&self) {
        self.complete.wait().await;
    }

    async fn follow(self: Arc<Self>) {
        let mut views = self.views.clone();
        drop(views.wait_for(|view| is_open(view)).await);
        if timeout(PRIMARY_WAIT, views.wait_for(|view| has_caught_up(view))).await.is_err() {
            drop(timeout(STATE_WAIT, views.wait_for(|view| !is_behind(view))).await);
        }
        self.complete.set(()).ok();
    }

    /// Also reads the view, because a client may see that in `status` before [`Self::follow`] does.
    fn is_complete(&self) -> bool {
        self.complete.initialized() || self.views.with(|view| has_caught_up(view))
    }

    /// Uses at most half of the request's timeout, so that the client can still ask another node. Leaves the rest in `headers`.
    async fn hold(&self, headers: &mut HeaderMap) {
        let Ok(_place) = self.places.try_acquire() else { return };
        let began = Instant::now();
        let given = headers.get(TIMEOUT_HEADER).and_then(|value| parse_timeout(value.to_str().ok()?));
        let until = given.map_or(self.hold_until, |given| self.hold_until.min(began + given / 2));

        self.stop.run_until_cancelled(timeout_at(until, self.completed())).await;

        if let Some(given) = given {
            let left_ms = given.saturating_sub(began.elapsed()).as_millis().min(TIMEOUT_MS_MAX);
            headers.insert(TIMEOUT_HEADER, HeaderValue::try_from(format!("{left_ms}m")).expect("the text is ASCII"));
        }
    }

    fn refusal(&self) -> Response<Body> {
        let why = self.views.with(|view| view.waiting_for.clone());
        not_ready(why.as_deref().unwrap_or("it is starting"))
    }
}

/// A witness has no data to open, and only begins to report.
fn is_open(view: &NodeView) -> bool {
    view.engine.is_some() || view.nodes.contains_key(&view.me)
}

fn is_behind(view: &NodeView) -> bool {
    view.nodes.values().any(|node| node.report.generation > view.cluster.generation)
}

fn has_caught_up(view: &NodeView) -> bool {
    is_open(view) && (view.recovery.is_some() || (view.open_primary().is_some() && !is_behind(view)))
}

fn not_ready(why: &str) -> Response<Body> {
    Status::from(RpcError::not_ready(OPERATION, why)).into_http()
}

/// The user, the password or the grant may have been added while this node was down.
fn with_retryable_denial(response: Response<Body>) -> Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
            not_ready(&format!("it is starting, and its users may be outdated ({})", status.message()))
        }
        Some(_) | None => response,
    }
}

#[derive(Clone, Copy)]
pub enum Front {
    /// Requests wait only with `forward_to_primary`. Other clients look for a working node themselves.
    Native { forwards: bool },
    /// Every request waits, and none is served early.
    Etcd,
}

impl Front {
    fn holds(self, request: &Request<Body>) -> bool {
        let Self::Native { forwards } = self else { return true };
        let call = request.uri().path().strip_prefix("/understudy.v1.").unwrap_or_default();
        forwards
            && !request.headers().contains_key(NO_FORWARD_HEADER)
            && APPLICATION_CALLS.iter().any(|start| call.starts_with(start))
    }
}

/// The refusal of `WhoAmI` only makes a client log in.
fn is_exempt(path: &str) -> bool {
    path.starts_with("/grpc.") || path == "/understudy.v1.Access/WhoAmI"
}

/// Belongs outside the layer that finds the caller, which already needs the users.
#[derive(Clone)]
pub struct StartingLayer {
    pub startup: Arc<Startup>,
    pub front: Front,
}

impl<S> Layer<S> for StartingLayer {
    type Service = Starting<S>;

    fn layer(&self, inner: S) -> Starting<S> {
        Starting { inner, layer: self.clone() }
    }
}

#[derive(Clone)]
pub struct Starting<S> {
    inner: S,
    layer: StartingLayer,
}

impl<S> Service<Request<Body>> for Starting<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if self.layer.startup.is_complete() || is_exempt(request.uri().path()) {
            return Either::Left(self.inner.call(request));
        }

        let StartingLayer { startup, front } = self.layer.clone();
        let unpolled = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, unpolled);
        let is_held = front.holds(&request);
        let answer = async move {
            if is_held {
                startup.hold(request.headers_mut()).await;
            }
            match front {
                _ if startup.is_complete() => inner.call(request).await,
                Front::Native { .. } => inner.call(request).await.map(with_retryable_denial),
                Front::Etcd => Ok(startup.refusal()),
            }
        };
        Either::Right(answer.boxed())
    }
}

#[cfg(test)]
mod tests;
