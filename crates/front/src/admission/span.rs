//! Begins and ends the [span of a call](understudy_telemetry::calls).

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use hyper::body::{Body as HttpBody, Frame};
use tonic::body::Body;
use tonic::{Code, Status};
use understudy_telemetry::Telemetry;
use understudy_telemetry::calls::CallSpan;

use crate::call::trace_of;
use crate::methods::Method;

/// The span takes the place of the caller in `headers`, for the handler and for a member to which the call is relayed.
pub(super) fn begin(telemetry: &Telemetry, method: &Method, headers: &mut HeaderMap) -> CallSpan {
    if !telemetry.has_traces() {
        return CallSpan::default();
    }

    let mut parent = trace_of(headers);
    let span = CallSpan::begin(telemetry, method.path, method.traced, &mut parent);
    if let Some(own) = parent.and_then(|parent| HeaderValue::try_from(&parent.traceparent).ok()) {
        headers.insert("traceparent", own);
    }
    span
}

/// The span of a stream ends with it. That of an endless one ends now, because only spans that have ended are exported.
pub(super) fn end(mut span: CallSpan, is_finite_stream: bool, response: &mut Response<Body>) {
    if !span.is_sampled() {
        return;
    }

    match code_in(response.headers()) {
        None if is_finite_stream => {
            let inner = std::mem::take(response.body_mut());
            *response.body_mut() = Body::new(TracedBody { inner, span });
        }
        code => span.end(code.unwrap_or(Code::Ok)),
    }
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|status| Code::from_bytes(status.as_bytes()))
}

struct TracedBody {
    inner: Body,
    span: CallSpan,
}

impl HttpBody for TracedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        let code = match &frame {
            Some(Ok(frame)) => frame.trailers_ref().and_then(code_in),
            Some(Err(status)) => Some(status.code()),
            None => Some(Code::Ok),
        };
        if let Some(code) = code {
            self.span.end(code);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}
