//! etcd's JSON gateway. A POST with JSON becomes a gRPC call, which takes the same way as any other.
//!
//! [`requests`] turns the body into gRPC messages when the service asks for them, so a call that is refused takes no memory.
//! [`answers`] turns the messages back. All other plain HTTP requests are [`probes`](super::probes) or scrapes.

mod answers;
mod json;
mod requests;

use std::future::{poll_fn, ready};
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use http::header::{CONTENT_TYPE, ORIGIN};
use http::{HeaderValue, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;
use understudy_front::admission::Admission;
use understudy_front::budget::{Budget, FromGateway, SMALL_BYTES_MAX, SharedReserved};
use understudy_front::call::flow_of;
use understudy_front::frames::HEADER_BYTES;
use understudy_front::methods::Method;
use understudy_front::services::Reply;
use understudy_net::listen::ConnectionInfo;
use understudy_types::run_blocking;
use understudy_types::text::shown;

use crate::backend::Backend;
use crate::methods::of_json;
use crate::metrics::Metrics;
use crate::port::{HAS_LEADER, TOKEN};
use crate::probes;

pub(crate) use answers::json_response;

/// How many large messages are converted at once. Each needs a few times its size meanwhile.
const CONVERSIONS_MAX: usize = 2;

/// The memory and the threads for JSON.
pub(crate) struct Resources {
    budget: Arc<Budget>,
    conversions: Arc<Semaphore>,
}

impl Resources {
    pub fn new(budget: Arc<Budget>) -> Arc<Self> {
        Arc::new(Self { budget, conversions: Arc::new(Semaphore::new(CONVERSIONS_MAX)) })
    }

    /// A large message would block the runtime for long enough to delay the heartbeats.
    async fn convert<T: Send + 'static>(&self, bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> T {
        if bytes <= SMALL_BYTES_MAX {
            return work();
        }
        let permit = Arc::clone(&self.conversions).acquire_owned().await.expect("the semaphore is never closed");
        run_blocking(move || (work(), permit)).await.0
    }
}

pub(crate) struct Gateway {
    pub admission: Arc<Admission>,
    pub backend: Backend,
    pub metrics: Arc<Metrics>,
    pub resources: Arc<Resources>,
}

impl Gateway {
    pub fn call(&self, mut request: Request<Body>) -> Reply {
        if is_grpc(&request) {
            return self.metrics.count(&self.admission, self.admission.method(request.uri().path()), request);
        }
        let Some(method) = of_json(request.uri().path()) else { return self.probe(request) };
        if let Some(refusal) = refusal(&request) {
            return ready(Ok(refusal)).boxed();
        }

        // Strangers take nothing from the budget of clients. Their calls are small and few.
        let text = method.needs_user.then(SharedReserved::default);
        let account = self.resources.budget.account(request.extensions());
        request.extensions_mut().insert(FromGateway { account: account.clone(), text: text.clone() });

        let resources = Arc::clone(&self.resources);
        let answer = self.metrics.count(&self.admission, method, as_grpc(request, method, &resources, text));
        Box::pin(async move { Ok(answers::to_json(answer.await?, method, resources, account).await) })
    }

    /// Probes and scrapes may use the reserve of connections: an orchestrator must not restart a node because it is busy.
    fn probe(&self, request: Request<Body>) -> Reply {
        if let Some(Err(refusal)) = request.extensions().get().map(|it: &ConnectionInfo| it.admit(true)) {
            return ready(Ok(answers::error(&refusal.into()))).boxed();
        }
        if request.uri().path() == "/metrics" {
            return Arc::clone(&self.metrics).answer(request.map(drop)).map(Ok).boxed();
        }

        let unknown = || {
            let path = shown(request.uri().path());
            answers::error(&Status::not_found(format!(
                "{path} does not exist; this port has /v3, /version, /health, /livez, /readyz and /metrics"
            )))
        };
        ready(Ok(probes::answer(&self.backend, request.uri()).unwrap_or_else(unknown))).boxed()
    }
}

/// False for a request in JSON, also after its conversion.
pub(crate) fn is_grpc(request: &Request<Body>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    request.version() == Version::HTTP_2 && content_type.starts_with(b"application/grpc")
}

fn refusal(request: &Request<Body>) -> Option<Response<Body>> {
    if request.method() != http::Method::POST {
        let mut response = answers::error(&Status::unimplemented("the calls of the gateway need the method POST"));
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        return Some(response);
    }
    // Any web page could otherwise write through the browser of its visitor, with that visitor's address and certificate.
    let from_page =
        || Status::permission_denied("the gateway takes no requests of web pages; leave out the header Origin");
    request.headers().contains_key(ORIGIN).then(|| answers::error(&from_page()))
}

fn as_grpc(
    mut request: Request<Body>,
    method: &'static Method,
    resources: &Arc<Resources>,
    text: Option<SharedReserved>,
) -> Request<Body> {
    *request.uri_mut() = Uri::from_static(method.path);
    let headers = request.headers_mut();
    for name in [TOKEN, HAS_LEADER] {
        if let Some(value) = headers.remove(format!("grpc-metadata-{name}")) {
            headers.insert(name, value);
        }
    }
    let flow = flow_of(request.extensions());
    request.map(|body| requests::from_json(body, method, flow, Arc::clone(resources), text))
}

async fn next_frame(body: &mut Body) -> Result<Option<Frame<Bytes>>, Status> {
    poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await.transpose()
}
