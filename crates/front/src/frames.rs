//! The framing of gRPC messages, for streams that are served without the generated code.

use bytes::{BufMut, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Response};
use hyper::body::Frame;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;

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
