//! The framing of gRPC messages, for streams that are served without the generated code.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes};
use futures::{FutureExt, Stream, StreamExt};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Response};
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use tonic::body::Body;
use tonic::codec::Codec as _;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Status, Streaming};
use understudy_api::codec::Codec;
use understudy_api::error::RpcError;

use crate::services::Handler;

/// Precede each message: a compression flag, and the length in four bytes.
pub const HEADER_BYTES: usize = 5;

pub fn encode(batch: &[impl Message]) -> Bytes {
    let mut frame = Vec::with_capacity(batch.iter().map(|message| HEADER_BYTES + message.encoded_len()).sum());
    for message in batch {
        frame.put_u8(0);
        frame.put_u32(u32::try_from(message.encoded_len()).expect("a commit and its previous entries are limited"));
        message.encode(&mut frame).expect("a vector grows");
    }
    frame.into()
}

pub fn response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// The last frame of an answer.
pub fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
}

/// Reads a request that has one message. The admission has checked its length.
pub async fn decode<M>(request: http::Request<Body>) -> Result<tonic::Request<M>, Status>
where
    M: Message + Default + 'static,
{
    let (metadata, extensions, body) = tonic::Request::from_http(request).into_parts();
    let mut messages = Streaming::new_request(Codec::<M, M>::default().decoder(), body, None, Some(usize::MAX));
    let missing = || RpcError::invalid_argument("the request has no message; send one");
    let message = messages.message().await?.ok_or_else(missing)?;
    messages.trailers().await?;
    Ok(tonic::Request::from_parts(metadata, extensions, message))
}

/// Serves a stream of pages, each in a frame of its own, which the budget counts until it is sent. The generated code would also keep
/// a buffer as large as the largest page, until the stream ends.
pub fn in_own_frames<Q, A, S, F>(serve: impl Fn(tonic::Request<Q>) -> F + Send + Sync + 'static) -> Handler
where
    Q: Message + Default + 'static,
    A: Message,
    S: Stream<Item = Result<A, Status>> + Send + Unpin + 'static,
    F: Future<Output = Result<tonic::Response<S>, Status>> + Send,
{
    let serve = Arc::new(serve);
    Arc::new(move |request| {
        let serve = Arc::clone(&serve);
        let answer = async move {
            let request = decode(request).await?;
            let pages = serve(request).await?.into_inner();
            Ok(response(Body::new(PageFrames(Some(pages)))))
        };
        answer.map(|answer| Ok(answer.unwrap_or_else(Status::into_http))).boxed()
    })
}

/// `None` after the status has been sent.
struct PageFrames<S>(Option<S>);

impl<A: Message, S: Stream<Item = Result<A, Status>> + Unpin> HttpBody for PageFrames<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(pages) = &mut self.0 else { return Poll::Ready(None) };
        let status = match ready!(pages.poll_next_unpin(context)) {
            Some(Ok(page)) => return Poll::Ready(Some(Ok(Frame::data(encode(&[page]))))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.0 = None;
        Poll::Ready(Some(trailers(&status)))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}
