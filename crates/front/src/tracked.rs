//! A layer that enters each connection and each call into the [activity](understudy_database::activity) of the node.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use http::header::USER_AGENT;
use http::{HeaderMap, Request, Response};
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use prost_types::FileDescriptorSet;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};
use understudy_database::activity::{Activity, CallKind, OpenCall, Socket, Stage, set_stage};
use understudy_net::listen::{ConnectionInfo, Outflow};
use understudy_types::text::cut;

const AGENT_CHARS_MAX: usize = 32;
/// The services for applications, of both APIs.
const SHORT_SERVICES: [&str; 5] = ["Kv", "Leases", "TwoPhase", "KV", "Lease"];
/// So are all calls with a stream of requests. The last one would always list itself.
const ENDLESS_CALLS: [&str; 5] =
    ["Kv/Watch", "Slots/Consume", "Backup/ReceiveWal", "Election/Observe", "Diagnostics/Activity"];

struct Method {
    name: String,
    kind: CallKind,
    is_stream: bool,
}

/// The methods of an API, by path. Other paths, such as those of health checks, are only counted.
pub struct Api {
    name: &'static str,
    methods: BTreeMap<String, Method>,
}

impl Api {
    pub fn new(name: &'static str, descriptors: &[u8]) -> Self {
        let mut methods = BTreeMap::new();
        for file in FileDescriptorSet::decode(descriptors).expect("the compiled descriptors are well-formed").file {
            for service in &file.service {
                for method in &service.method {
                    let name = format!("{}/{}", service.name(), method.name());
                    let kind = if method.client_streaming() || ENDLESS_CALLS.contains(&name.as_str()) {
                        CallKind::Endless
                    } else if SHORT_SERVICES.contains(&service.name()) {
                        CallKind::Short
                    } else {
                        CallKind::Long
                    };
                    let path = format!("/{}.{name}", file.package());
                    methods.insert(path, Method { name, kind, is_stream: method.server_streaming() });
                }
            }
        }
        Self { name, methods }
    }
}

struct ClientSocket(Outflow);

impl Socket for ClientSocket {
    fn received_bytes(&self) -> u64 {
        self.0.received_bytes()
    }

    fn sent_bytes(&self) -> u64 {
        self.0.sent_bytes()
    }

    fn close(&self) {
        self.0.abort();
    }
}

/// Belongs outside the layers that hold or refuse a request, so that those requests are seen, too.
#[derive(Clone)]
pub struct TrackedLayer {
    pub activity: Arc<Activity>,
    pub api: &'static Api,
}

impl TrackedLayer {
    fn begin(&self, request: &Request<Body>, method: Option<&'static Method>) -> Option<OpenCall> {
        let connection = request.extensions().get::<ConnectionInfo>()?;
        let session = connection.attachment(|| {
            let socket = Box::new(ClientSocket(connection.outflow()));
            self.activity.open(self.api.name, connection.remote().address, agent(request.headers()), socket)
        })?;

        let (name, kind) = method.map_or(("", CallKind::Endless), |method| (method.name.as_str(), method.kind));
        Some(OpenCall::begin(Arc::clone(session), name, kind, Stage::Admission, Instant::now()))
    }
}

fn agent(headers: &HeaderMap) -> String {
    let word = headers.get(USER_AGENT).and_then(|value| value.to_str().ok()?.split_whitespace().next());
    cut(word.unwrap_or_default(), AGENT_CHARS_MAX)
}

impl<S> Layer<S> for TrackedLayer {
    type Service = Tracked<S>;

    fn layer(&self, inner: S) -> Tracked<S> {
        Tracked { inner, layer: self.clone() }
    }
}

#[derive(Clone)]
pub struct Tracked<S> {
    inner: S,
    layer: TrackedLayer,
}

impl<S: Service<Request<Body>, Response = Response<Body>, Future: Unpin>> Service<Request<Body>> for Tracked<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = TrackedAnswer<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let method = self.layer.api.methods.get(request.uri().path());
        let mut call = self.layer.begin(&request, method).unwrap_or_default();
        let inner = call.enter(|| self.inner.call(request));
        TrackedAnswer { inner, call, is_stream: method.is_some_and(|method| method.is_stream) }
    }
}

pub struct TrackedAnswer<F> {
    inner: F,
    call: OpenCall,
    is_stream: bool,
}

impl<F: Future<Output = Result<Response<Body>, E>> + Unpin, E> Future for TrackedAnswer<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { inner, call, is_stream } = &mut *self;
        let response = ready!(call.enter(|| inner.poll_unpin(context)))?;

        let call = std::mem::take(call);
        Poll::Ready(Ok(if *is_stream {
            response.map(|inner| Body::new(TrackedBody { inner, call }))
        } else {
            response
        }))
    }
}

/// A call with a stream of answers lasts as long as its body.
struct TrackedBody {
    inner: Body,
    call: OpenCall,
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { inner, call } = &mut *self;
        call.enter(|| {
            let frame = Pin::new(inner).poll_frame(context);
            set_stage(if frame.is_ready() { Stage::Send } else { Stage::Read });
            frame
        })
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_should_be_quick_can_be_slow() {
        let mut methods = Api::new("native", understudy_api::v1::FILE_DESCRIPTOR_SET).methods;
        methods.extend(Api::new("etcd", understudy_etcd_api::FILE_DESCRIPTOR_SET).methods);
        let kind = |name: &str| methods.values().find(|method| method.name == name).expect(name).kind;

        for name in ENDLESS_CALLS.into_iter().chain(["Pipeline/Run", "Watch/Watch", "Lease/LeaseKeepAlive"]) {
            assert_eq!(kind(name), CallKind::Endless, "{name}");
        }
        assert_eq!(["Kv/Scan", "KV/Put"].map(kind), [CallKind::Short; 2]);
        assert_eq!(["Lock/Lock", "Backup/CreateBackup"].map(kind), [CallKind::Long; 2]);
    }
}
