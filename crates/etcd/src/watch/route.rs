//! Serves the stream of watches in place of the generated code, which would keep a buffer of the size of the largest message
//! until the stream ends. Here each batch is a frame of its own, which the budget of answers counts until it is sent.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::StreamExt;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Request, Response};
use hyper::body::{Body as HttpBody, Frame};
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::server::NamedService;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;
use tower::Service;
use understudy_etcd_api::etcdserverpb::{WatchResponse, watch_server};
use understudy_front::frames::encode;

use super::WatchService;
use crate::STREAM_BYTES_MAX;
use crate::answers::Answers;

impl NamedService for WatchService {
    const NAME: &'static str = watch_server::SERVICE_NAME;
}

impl Service<Request<Body>> for WatchService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        ready(Ok(respond(self, request).unwrap_or_else(Status::into_http)))
    }
}

fn respond(service: &WatchService, request: Request<Body>) -> Result<Response<Body>, Status> {
    if request.uri().path() != "/etcdserverpb.Watch/Watch" {
        return Err(Status::unimplemented(""));
    }
    let decode = |body: Body| Streaming::new_request(ProstDecoder::default(), body, None, Some(STREAM_BYTES_MAX));
    let batches = service.watch(tonic::Request::from_http(request).map(decode))?;

    let mut response = Response::new(Body::new(Batches(Some(batches))));
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    Ok(response)
}

/// `None` after the status has been sent.
struct Batches(Option<Answers<Vec<WatchResponse>>>);

impl HttpBody for Batches {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(batches) = &mut self.0 else { return Poll::Ready(None) };
        let status = match std::task::ready!(batches.poll_next_unpin(context)) {
            Some(Ok(batch)) if batch.is_empty() => {
                // Other tasks get their turn first.
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            Some(Ok(batch)) => return Poll::Ready(Some(Ok(Frame::data(encode(&batch))))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };

        self.0 = None;
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}
