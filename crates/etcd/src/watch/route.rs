//! Serves the stream of watches in place of the generated code, which would keep a buffer of the size of the largest message
//! until the stream ends. Here each batch is a frame of its own, which the budget of answers counts until it is sent.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::StreamExt;
use http::{Request, Response};
use hyper::body::{Body as HttpBody, Frame};
use tonic::body::Body;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;
use understudy_etcd_api::etcdserverpb::WatchResponse;
use understudy_front::frames::{encode, response, trailers};
use understudy_front::methods::ETCD_STREAM_BYTES_MAX;
use understudy_front::services::Handler;

use super::WatchService;
use crate::answers::Answers;

impl WatchService {
    pub(crate) fn into_handler(self) -> Handler {
        Arc::new(move |request| Box::pin(ready(Ok(respond(&self, request).unwrap_or_else(Status::into_http)))))
    }
}

fn respond(service: &WatchService, request: Request<Body>) -> Result<Response<Body>, Status> {
    let decode = |body: Body| Streaming::new_request(ProstDecoder::default(), body, None, Some(ETCD_STREAM_BYTES_MAX));
    let batches = service.watch(tonic::Request::from_http(request).map(decode))?;
    Ok(response(Body::new(Batches(Some(batches)))))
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
        Poll::Ready(Some(trailers(&status)))
    }
}
