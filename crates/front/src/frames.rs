//! The framing of gRPC messages, for calls that are served without the generated code.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes};
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt, TryFutureExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Response};
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use tonic::body::Body;
use tonic::codec::Codec as _;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataValue};
use tonic::{Status, Streaming};
use understudy_api::codec::Codec;
use understudy_api::error::RpcError;
use understudy_database::memory::MemoryReservation;

use crate::call::Call;
use crate::pieces::Pieces;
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
    if metadata.get("grpc-encoding").is_some_and(|encoding| encoding != "identity") {
        let mut refusal = Status::unimplemented("the request is compressed; turn compression off");
        refusal.metadata_mut().insert("grpc-accept-encoding", MetadataValue::from_static("identity"));
        return Err(refusal);
    }

    let mut messages = Streaming::new_request(Codec::<M, M>::default().decoder(), body, None, Some(usize::MAX));
    let missing = || RpcError::invalid_argument("the request has no message; send one");
    let message = messages.message().await?.ok_or_else(missing)?;
    messages.trailers().await?;
    Ok(tonic::Request::from_parts(metadata, extensions, message))
}

/// Makes the frames of one answer, which the budget counts until they are sent.
#[derive(Default)]
pub struct Framer(pub(crate) MemoryReservation);

impl Framer {
    /// A frame has one piece, so the others wait in the call's reservation, and the budget sends them first. A call that is not
    /// counted has no such place.
    pub fn frame(&self, Pieces { leading, last }: Pieces) -> Frame<Bytes> {
        let leading = self.0.keep_pieces(leading).err().unwrap_or_default();
        Frame::data(Pieces { leading, last }.joined())
    }

    pub fn single<A: Message + Unpin + 'static>(self, message: A) -> Response<Body> {
        self.stream(stream::iter([Ok(message)]))
    }

    fn stream<A: Message>(
        self,
        messages: impl Stream<Item = Result<A, Status>> + Send + Unpin + 'static,
    ) -> Response<Body> {
        response(Body::new(MessageFrames { messages: Some(messages), framer: self }))
    }
}

/// Serves a call that can return large values. The generated code would copy them, and a stream would keep a buffer as large as
/// its largest message.
pub fn handler<Q, F>(serve: impl Fn(tonic::Request<Q>, Framer) -> F + Send + Sync + 'static) -> Handler
where
    Q: Message + Default + 'static,
    F: Future<Output = Result<Response<Body>, Status>> + Send,
{
    let serve = Arc::new(serve);
    Arc::new(move |request| {
        let serve = Arc::clone(&serve);
        let answer = async move {
            let reservation = request.extensions().get::<Call>().map(|call| call.reservation.clone());
            let request = decode(request).await?;
            serve(request, Framer(reservation.unwrap_or_default())).await
        };
        answer.map(|answer| Ok(answer.unwrap_or_else(Status::into_http))).boxed()
    })
}

/// A [`handler`] for a method of a generated trait that has a single answer.
pub fn unary<T, Q, A>(service: Arc<T>, method: Method<T, Q, A>) -> Handler
where
    T: Send + Sync + 'static,
    Q: Message + Default + 'static,
    A: Message + Unpin + 'static,
{
    handler(move |request, framer| {
        let service = Arc::clone(&service);
        async move { method(&service, request).map_ok(|answer| framer.single(answer.into_inner())).await }
    })
}

/// A [`handler`] for a method of a generated trait that answers with a stream.
pub fn streaming<T, Q, A, S>(service: Arc<T>, method: Method<T, Q, S>) -> Handler
where
    T: Send + Sync + 'static,
    Q: Message + Default + 'static,
    A: Message,
    S: Stream<Item = Result<A, Status>> + Send + Unpin + 'static,
{
    handler(move |request, framer| {
        let service = Arc::clone(&service);
        async move { method(&service, request).map_ok(|answer| framer.stream(answer.into_inner())).await }
    })
}

type Method<T, Q, A> = for<'a> fn(&'a T, tonic::Request<Q>) -> BoxFuture<'a, Result<tonic::Response<A>, Status>>;

struct MessageFrames<S> {
    /// `None` after the status has been sent.
    messages: Option<S>,
    framer: Framer,
}

impl<A: Message, S: Stream<Item = Result<A, Status>> + Unpin> HttpBody for MessageFrames<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(messages) = &mut self.messages else { return Poll::Ready(None) };
        let status = match ready!(messages.poll_next_unpin(context)) {
            Some(Ok(message)) => return Poll::Ready(Some(Ok(self.framer.frame(Pieces::framed(&message))))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.messages = None;
        Poll::Ready(Some(trailers(&status)))
    }

    fn is_end_stream(&self) -> bool {
        self.messages.is_none()
    }
}

#[cfg(test)]
mod tests {
    use understudy_api::v1::GetRequest;

    use super::*;

    #[tokio::test]
    async fn a_compressed_request_is_refused_as_by_the_generated_code() {
        let request = |encoding| {
            let body = Body::new(axum::body::Body::from(encode(&[GetRequest::default()])));
            http::Request::builder().header("grpc-encoding", encoding).body(body).unwrap()
        };
        decode::<GetRequest>(request("identity")).await.unwrap();

        let refusal = decode::<GetRequest>(request("gzip")).await.unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::Unimplemented);
        assert_eq!(refusal.metadata().get("grpc-accept-encoding").unwrap(), "identity");
    }
}
