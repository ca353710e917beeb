//! `Pipeline.Run`: many calls of `Kv` on one stream.
//!
//! ```text
//! messages -> session: one task for the stream -> commits: queued together -> outbox -> frames
//!                                              -> plain reads: one confirmation ->
//!                                              -> all others: their own handler  ->
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | [`session`] | reads the messages, drives the calls, and decides when the stream ends |
//! | [`wire`] | decodes a message, but not yet the requests in it |
//! | [`dispatch`] | counts and decodes each call, and begins its work |
//! | [`outbox`] | collects the answers into messages, and limits those that are not sent yet |
//!
//! The work has a task of its own, because it must go on while the client does not read.

mod dispatch;
mod outbox;
mod session;
mod wire;

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use dispatch::Dispatcher;
use futures::future::{Ready, ready};
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use hyper::body::{Body as HttpBody, Frame};
use outbox::Outbox;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::server::NamedService;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;
use tower::Service;
use understudy_api::pipeline::PIPELINE_PATH;
use understudy_api::v1::pipeline_server::SERVICE_NAME;
use understudy_database::activity::current_session;
use understudy_database::forward::Forwarding;
use understudy_front::budget::Budget;
use understudy_front::call::forwarding;
use understudy_front::caller::{Admission, undetermined};
use understudy_types::limits::PIPELINE_MESSAGE_BYTES_MAX;

use super::data::DataService;

/// What the pipelines of one port share.
pub struct Port {
    pub service: Arc<DataService>,
    pub budget: Arc<Budget>,
    /// Of the port, which waits for its calls to end.
    pub stop: CancellationToken,
}

#[derive(Clone)]
pub struct PipelineService(Arc<Port>);

impl PipelineService {
    pub fn new(port: Port) -> Self {
        Self(Arc::new(port))
    }

    fn open(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        if request.uri().path() != PIPELINE_PATH {
            return Err(Status::unimplemented(""));
        }
        let (metadata, mut extensions, body) = tonic::Request::from_http(request).into_parts();
        let admission = extensions.remove::<Admission>().ok_or_else(undetermined)?;
        admission.caller()?;
        let port = Arc::clone(&self.0);
        let reserved = port.budget.reserve_pipeline()?;
        let forwarding = forwarding(&metadata, port.service.forwarding);
        let messages = Streaming::new_request(ProstDecoder::default(), body, None, Some(PIPELINE_MESSAGE_BYTES_MAX));

        // The node of the client has counted the calls that come over the peer port.
        let is_metered = forwarding != Forwarding::Never && port.service.telemetry.is_on();
        let instruments = is_metered.then(|| Arc::clone(port.service.telemetry.instruments()));
        let account = port.budget.account(&extensions);
        let (outbox, frames) = Outbox::new(Arc::clone(&port.budget), account, instruments, reserved);
        let dispatcher = Dispatcher { port, forwarding, outbox, session: current_session() };
        let task = tokio::spawn(session::run(dispatcher, admission, messages)).abort_handle();
        let mut response = Response::new(Body::new(Frames { frames, task }));
        response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        Ok(response)
    }
}

impl NamedService for PipelineService {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<Request<Body>> for PipelineService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        ready(Ok(self.open(request).unwrap_or_else(Status::into_http)))
    }
}

/// The body of the response. It is dropped when the client has gone, which ends all waits of its calls.
struct Frames {
    frames: mpsc::UnboundedReceiver<Result<Frame<Bytes>, Status>>,
    task: AbortHandle,
}

impl HttpBody for Frames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.frames.poll_recv(context)
    }
}

impl Drop for Frames {
    fn drop(&mut self) {
        self.task.abort();
    }
}
