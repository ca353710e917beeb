//! The admission of all fronts: limits the memory that the requests of clients use on this node, over all connections. The
//! limits apply before a message is decoded.
//!
//! Five bytes before each message announce its length, and the decoder allocates that much at once. Therefore the
//! announced length is counted, from the moment it arrives until the request is answered. If a commit has many small
//! fields, these are counted before they are decoded, because they then need more memory.
//!
//! | what | limit | if exceeded |
//! |---|---|---|
//! | requests in progress | in the [`RequestPool`], for each kind of calls | waits |
//! | bytes of messages up to [`SMALL_BYTES_MAX`] | the same | waits |
//! | bytes of larger messages | [`Limits::large_bytes`] | waits |
//! | bytes of answers that are not sent yet | [`Limits::answer_bytes`] | waits |
//! | bytes of waiting requests | a queue for each kind | refused |
//! | time until a message has arrived | [`Limits::arrival`], plus `ARRIVAL_BYTES_PER_SECOND` | aborted |
//!
//! A request gets `NODE_BUSY` only if the queue is full or its deadline has passed, and keep-alives share no limit with other
//! requests (INV-WAIT). Small messages have limits of their own, so reads and ordinary commits continue while large messages
//! exhaust theirs. A client that announces a large message but does not send it loses its reservation when the time is over.
//! The sequencer counts commits again, because its queue has its own limit.
//!
//! Commits are counted separately from other requests because they may take long: without a standby, each of them waits
//! until it is released or `commit_deadline` has passed, so that even a moderate rate of commits would exhaust any
//! common limit. The number of reads that wait for a position is lower than the limit of the other requests
//! (`WAITING_READS_MAX`), so there is always room for reads that can be answered at once. Only the limit of a
//! single connection is shared (`CONNECTION_REQUESTS_MAX`): waiting commits count there, and the client holds
//! further requests back.

mod answers;
mod calls;
mod fields;
mod pipelines;
mod queue;
mod requests;
mod sizes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use answers::{AnswerBody, Counting};
use calls::{Answer, Call};
use fields::Fields;
use futures::FutureExt;
use futures::future::{BoxFuture, Either, Ready, ready};
use http::{Extensions, HeaderMap, Request, Response};
use parking_lot::Mutex;
pub use queue::Windows;
use requests::{Counted, CountedBody, Progress};
pub use sizes::Limits;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::server::TcpConnectInfo;
use tower::Service;
use understudy_api::error::RpcError;
pub use understudy_database::memory::Reserved;
pub use understudy_database::memory::requests::SMALL_BYTES_MAX;
use understudy_database::memory::requests::{Kind, RequestPool, Waiting};
use understudy_database::memory::{Account, AnswerPool, Grant, Room};
use understudy_net::listen::ConnectionInfo;
use understudy_telemetry::instruments::Instruments;

use crate::deadline::{Deadline, parse_timeout, wait_limit};
use crate::frames::HEADER_BYTES;

/// Allows for slow connections of 1 Mbit/s.
const ARRIVAL_BYTES_PER_SECOND: usize = 128 << 10;
/// How long a request without a deadline waits for memory.
const WAIT_DEFAULT: Duration = Duration::from_secs(60);

/// The use of all limits. The process has one budget each for clients, operators and logins.
pub struct Budget {
    requests: RequestPool,
    /// By connection: see [`queue`].
    unread: Mutex<BTreeMap<Option<SocketAddr>, usize>>,
    answers: Arc<AnswerPool>,
    arrival: Duration,
    windows: Windows,
    instruments: Arc<Instruments>,
}

impl Budget {
    pub fn new(limits: Limits, instruments: &Arc<Instruments>) -> Arc<Self> {
        Arc::new(Self {
            requests: RequestPool::new(limits.commits, limits.others, limits.large_bytes),
            unread: Mutex::default(),
            answers: AnswerPool::new(limits.answer_bytes),
            arrival: limits.arrival,
            windows: limits.windows,
            instruments: Arc::clone(instruments),
        })
    }

    /// Waits for the memory of a request to `path` that is not a gRPC message yet. The caller must hold no other reservation.
    pub async fn reserve_text(&self, path: &str, bytes: usize) -> Result<Reserved, RpcError> {
        let kind = Call::of(path).kind;
        let mut reserved = Reserved::default();
        self.requests.add_message(&mut reserved, kind, bytes, None);
        if reserved.is_complete() {
            return Ok(reserved);
        }

        let buffered = bytes.min(self.windows.stream_bytes as usize);
        self.requests.wait(kind, reserved, buffered, wait_deadline(None))?.await
    }
}

/// Among the extensions of a request of the JSON gateway.
#[derive(Clone)]
pub struct FromGateway {
    /// The gateway counts the converted answer here.
    pub account: Account,
    /// `None` if the body reserves nothing, and therefore never waits.
    pub text: Option<SharedReserved>,
}

/// What the body of a request has reserved so far.
pub type SharedReserved = Arc<Mutex<Reserved>>;

/// The memory for the answer to a request.
pub fn room<T>(request: &tonic::Request<T>) -> Room {
    request.extensions().get::<Room>().cloned().unwrap_or_default()
}

/// Until when a request that arrives now waits for memory.
pub fn wait_deadline(timeout: Option<Duration>) -> Instant {
    Instant::now() + wait_limit(timeout, timeout.unwrap_or(WAIT_DEFAULT))
}

fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get("grpc-timeout")?.to_str().ok()?)
}

fn remote_address(extensions: &Extensions) -> Option<SocketAddr> {
    match extensions.get::<ConnectionInfo>() {
        Some(connection) => Some(connection.remote().address),
        None => extensions.get::<TcpConnectInfo>()?.remote_addr(),
    }
}

/// A service whose unary requests are counted.
#[derive(Clone)]
pub struct Budgeted<S> {
    inner: S,
    budget: Arc<Budget>,
    /// The decoder refuses longer messages without allocating memory, so they are not counted.
    message_bytes_max: usize,
    /// Replaces the error of the decoder.
    too_large: Option<fn() -> Status>,
}

impl<S> Budgeted<S> {
    /// `message_bytes_max` is the limit of the decoder of `inner`.
    pub fn new(inner: S, budget: &Arc<Budget>, message_bytes_max: usize) -> Self {
        Self { inner, budget: Arc::clone(budget), message_bytes_max, too_large: None }
    }

    /// Answers a message above the limit with this error.
    pub fn refusing_larger(self, too_large: fn() -> Status) -> Self {
        Self { too_large: Some(too_large), ..self }
    }

    /// Lets the body of the request fill the result, which the caller empties when the request is answered.
    fn count_request(
        &self,
        request: &mut Request<Body>,
        call: &Call,
        deadline: Instant,
    ) -> Result<SharedReserved, RpcError> {
        if calls::has_many_requests(request.uri().path()) {
            return Ok(Arc::default());
        }

        let budget = &self.budget;
        let reserved = budget.requests.reserve_slot(call.kind);
        let queued =
            if reserved.is_complete() { None } else { Some(budget.requests.enqueue(call.kind, &reserved, 0)?) };
        let held = Arc::new(Mutex::new(reserved));

        let extensions = request.extensions();
        let text = extensions.get::<FromGateway>().and_then(|gateway| gateway.text.clone());
        let begins = if text.is_some() { wait_deadline(None) } else { Instant::now() };
        let counted = Counted {
            budget: Arc::clone(budget),
            kind: call.kind,
            fields: call.shape.map(Fields::new),
            held: Arc::clone(&held),
            text,
            queued,
            connection: remote_address(extensions),
            windows: extensions.get().copied().unwrap_or(budget.windows),
            message_bytes: 0,
            message_bytes_max: self.message_bytes_max,
            too_large: self.too_large,
            progress: Progress::Header { seen: 0, length: 0 },
            deadline,
            until: begins + budget.arrival,
        };
        let inner = std::mem::take(request.body_mut());
        *request.body_mut() = Body::new(CountedBody::new(inner, counted));
        Ok(held)
    }

    /// Gives the request the room for its answer.
    fn count_answer(&self, extensions: &mut Extensions, answer: Answer, deadline: Instant) -> Counting {
        let gateway = extensions.remove::<FromGateway>();
        let pass_on = if gateway.is_some() { Grant::attach } else { Grant::send };
        let account = gateway.map_or_else(|| self.budget.account(extensions), |gateway| gateway.account);

        let room = Room::new(account.clone(), (answer != Answer::Stream).then_some(deadline));
        extensions.insert(room.clone());
        Counting { budget: Arc::clone(&self.budget), account, room, answer, pass_on }
    }
}

impl<S: NamedService> NamedService for Budgeted<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Budgeted<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<BoxFuture<'static, Result<S::Response, S::Error>>, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let call = Call::of(request.uri().path());
        let timeout = timeout_of(request.headers());
        let deadline = wait_deadline(timeout);
        if timeout.is_some() {
            request.extensions_mut().insert(Deadline(deadline));
        }

        let held = match self.count_request(&mut request, &call, deadline) {
            Ok(held) => held,
            Err(refusal) => return Either::Right(ready(Ok(Status::from(refusal).into_http()))),
        };
        let counting =
            (call.answer != Answer::Small).then(|| self.count_answer(request.extensions_mut(), call.answer, deadline));

        let answer = self.inner.call(request);
        let answered = async move {
            let answer = answer.await;
            *held.lock() = Reserved::default();
            let Some(counting) = counting else { return answer };
            answer.map(|answer| answer.map(|inner| Body::new(AnswerBody::new(inner, counting))))
        };
        Either::Left(answered.boxed())
    }
}

#[cfg(test)]
mod tests;
