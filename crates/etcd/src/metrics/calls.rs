//! Counts the calls of the port as etcd does. A stream is handled only when it ends: dashboards show the open ones as the
//! difference between started and handled calls.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use http::{HeaderMap, Request, Response};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tonic::body::Body;
use tonic::{Code, Status};
use understudy_front::admission::Admission;
use understudy_front::methods::Method;
use understudy_front::services::Reply;
use understudy_telemetry::exposition::Exposition;
use understudy_telemetry::instruments::{Counter, Histogram};

use super::{Metrics, table};
use crate::methods::{descriptor, is_etcds};

const CODES: usize = Code::Unauthenticated as usize + 1;

pub(crate) struct Calls {
    /// In the order of [`Method::all`].
    methods: Vec<MethodCounts>,
    received_bytes: Counter,
    sent_bytes: Counter,
}

#[derive(Default)]
struct MethodCounts {
    started: Counter,
    handled: [Counter; CODES],
    duration: Histogram,
}

impl Calls {
    pub(super) fn new() -> Self {
        let methods = Method::all().iter().map(|_| MethodCounts::default()).collect();
        Self { methods, received_bytes: Counter::default(), sent_bytes: Counter::default() }
    }

    pub(super) fn collect(&self, out: &mut Exposition) {
        let mut failed_writes = 0;
        for (method, counts) in Method::all().iter().zip(&self.methods).filter(|(method, _)| is_etcds(method)) {
            let descriptor = descriptor(method);
            let service = descriptor.parent_service().full_name();
            let name = descriptor.name();
            let kind = match (descriptor.is_client_streaming(), descriptor.is_server_streaming()) {
                (true, _) => "bidi_stream",
                (false, true) => "server_stream",
                (false, false) => "unary",
            };

            out.count(&table::STARTED, &[kind, service, name], counts.started.get());
            for (code, count) in (0..).map(Code::from_i32).zip(&counts.handled) {
                if code == Code::Ok || count.get() > 0 {
                    out.count(&table::HANDLED, &[kind, service, name, &name_in_go(code)], count.get());
                }
            }
            if !method.is_etcd_stream && counts.started.get() > 0 {
                out.histogram(&table::HANDLING, &[kind, service, name], &counts.duration);
            }
            if matches!(name, "Put" | "DeleteRange" | "Txn") {
                failed_writes += counts.handled[Code::Unavailable as usize].get();
            }
        }

        out.count(&table::FAILED, &[], failed_writes);
        out.count(&table::RECEIVED, &[], self.received_bytes.get());
        out.count(&table::SENT, &[], self.sent_bytes.get());
    }
}

fn name_in_go(code: Code) -> String {
    let spellings = [(Code::Ok, "OK"), (Code::Cancelled, "Canceled")];
    let special = spellings.into_iter().find(|(special, _)| *special == code);
    special.map_or_else(|| format!("{code:?}"), |(_, name)| name.to_owned())
}

/// Dropping it counts the call as handled.
struct RunningCall {
    metrics: Arc<Metrics>,
    index: usize,
    began: Instant,
    code: Code,
}

impl RunningCall {
    fn note_status(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get(Status::GRPC_STATUS) {
            self.code = Code::from_bytes(status.as_bytes());
        }
    }

    fn note_sent(&mut self, frame: &Frame<Bytes>) {
        match frame.trailers_ref() {
            Some(trailers) => self.note_status(trailers),
            None => self.metrics.calls.sent_bytes.add(data_bytes(frame)),
        }
    }
}

impl Drop for RunningCall {
    fn drop(&mut self) {
        let counts = &self.metrics.calls.methods[self.index];
        counts.handled[self.code as usize].increment();
        counts.duration.record(self.began.elapsed());
    }
}

fn data_bytes(frame: &Frame<Bytes>) -> u64 {
    frame.data_ref().map_or(0, |data| data.len() as u64)
}

impl Metrics {
    /// Passes the call on to the admission.
    pub fn count(
        self: &Arc<Self>,
        admission: &Arc<Admission>,
        method: &'static Method,
        request: Request<Body>,
    ) -> Reply {
        if !is_etcds(method) {
            return admission.call(method, request);
        }

        let index = method.index;
        let metrics = Arc::clone(self);
        metrics.calls.methods[index].started.increment();
        let mut call =
            RunningCall { metrics: Arc::clone(&metrics), index, began: Instant::now(), code: Code::Cancelled };

        let request =
            request.map(|body| inspected(body, move |frame| metrics.calls.received_bytes.add(data_bytes(frame))));
        let answer = admission.call(method, request).map_ok(move |response: Response<Body>| {
            // The gateway need not read the trailers of a single answer.
            if !method.streams_answers {
                call.code = Code::Ok;
            }
            call.note_status(response.headers());
            response.map(|body| inspected(body, move |frame| call.note_sent(frame)))
        });
        answer.boxed()
    }
}

fn inspected(inner: Body, inspect: impl FnMut(&Frame<Bytes>) + Unpin + Send + 'static) -> Body {
    Body::new(Inspected { inner, inspect })
}

struct Inspected<F> {
    inner: Body,
    inspect: F,
}

impl<F: FnMut(&Frame<Bytes>) + Unpin> HttpBody for Inspected<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { inner, inspect } = &mut *self;
        let frame = ready!(Pin::new(inner).poll_frame(context));
        if let Some(Ok(frame)) = &frame {
            inspect(frame);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
