//! Turns the answer of a gRPC call into JSON. A stream has one line and one HTTP chunk for each message.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures::{StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use prost_reflect::MessageDescriptor;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};
use understudy_database::memory::{Account, COUNTED_BYTES_MIN};
use understudy_front::methods::Method;

use super::{HEADER_BYTES, Resources, json, next_frame};
use crate::methods::descriptor;

/// Waits for the first message, because an error in its place decides the HTTP status.
pub(super) async fn to_json(
    response: Response<Body>,
    method: &Method,
    resources: Arc<Resources>,
    account: Account,
) -> Response<Body> {
    let (is_stream, output) = (method.streams_answers, descriptor(method).output());
    let (head, body) = response.into_parts();
    let mut texts = Texts { body, rest: Bytes::new(), is_stream, output, resources, account };
    let first = match check(&head.headers) {
        Ok(()) => texts.next().await,
        Err(status) => Err(status),
    };
    match first {
        Err(status) if is_stream => respond(http_status(status.code()), stream_error(&status).into()),
        Err(status) => error(&status),
        Ok(Some(first)) if is_stream => {
            let others = stream::unfold(Some(texts), |texts| async move {
                let mut texts = texts?;
                match texts.next().await {
                    Ok(text) => Some((text?, Some(texts))),
                    Err(status) => Some((stream_error(&status), None)),
                }
            });
            let lines = stream::iter([first]).chain(others).map(Ok::<_, Status>);
            respond(StatusCode::OK, axum::body::Body::from_stream(lines))
        }
        Ok(only) => respond(StatusCode::OK, only.unwrap_or_default().into()),
    }
}

struct Texts {
    body: Body,
    /// The part of the last frame that is not converted yet.
    rest: Bytes,
    is_stream: bool,
    output: MessageDescriptor,
    resources: Arc<Resources>,
    account: Account,
}

impl Texts {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(message) = self.message().await? else { return Ok(None) };
        let (before, after) = if self.is_stream { ("{\"result\":", "}\n") } else { ("", "") };
        let (output, bytes) = (self.output.clone(), message.len());
        // The message stays counted until its text is.
        let _counted = message.clone();
        let convert = move || {
            let mut text = Vec::from(before);
            json::write_message(output, message, &mut text)?;
            text.extend_from_slice(after.as_bytes());
            text.shrink_to_fit();
            Ok::<_, Status>(Bytes::from(text))
        };
        let text = self.resources.convert(bytes, convert).await?;
        if !self.is_stream && text.len() < COUNTED_BYTES_MIN {
            return Ok(Some(text));
        }
        Ok(Some(self.account.send_converted(text)))
    }

    async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(([_, length @ ..], arrived)) = self.rest.split_first_chunk::<HEADER_BYTES>() {
                let length = u32::from_be_bytes(*length) as usize;
                if arrived.len() >= length {
                    self.rest.advance(HEADER_BYTES);
                    return Ok(Some(self.rest.split_to(length)));
                }
            }
            let Some(frame) = next_frame(&mut self.body).await? else { return Ok(None) };
            match frame.into_data() {
                Ok(data) if self.rest.is_empty() => self.rest = data,
                Ok(data) => self.rest = [&self.rest[..], &data[..]].concat().into(),
                Err(frame) => return frame.trailers_ref().map_or(Ok(()), check).map(|()| None),
            }
        }
    }
}

fn check(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

pub(super) fn error(status: &Status) -> Response<Body> {
    let (code, message) = (i32::from(status.code()), status.message());
    json_response(http_status(status.code()), &json!({ "error": message, "code": code, "message": message }))
}

fn stream_error(status: &Status) -> Bytes {
    let http = http_status(status.code());
    let error = json!({
        "grpc_code": i32::from(status.code()),
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason(),
    });
    format!("{}\n", json!({ "error": error })).into()
}

pub(crate) fn json_response(status: StatusCode, value: &Value) -> Response<Body> {
    respond(status, value.to_string().into())
}

fn respond(status: StatusCode, body: axum::body::Body) -> Response<Body> {
    let mut response = Response::new(Body::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
