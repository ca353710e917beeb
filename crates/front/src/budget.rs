//! The admission of all fronts: limits the memory that the requests of clients use on this node, over all connections. The
//! limits apply before a message is decoded.
//!
//! Five bytes before each message announce its length, and the decoder allocates that much at once. Therefore the
//! announced length is counted, from the moment it arrives until the request is answered. If a commit has many small
//! [`fields`], these are counted before they are decoded, because they then need more memory.
//!
//! | what | limit | if exceeded |
//! |---|---|---|
//! | requests in progress | [`RequestLimits`], for each kind of [`calls`] | waits |
//! | bytes of messages up to [`SMALL_BYTES_MAX`] | the same | waits |
//! | bytes of larger messages | [`Limits::large_bytes`] | waits |
//! | bytes of [`answers`] that are not sent yet | [`Limits::answer_bytes`] | waits |
//! | bytes of waiting requests | the [`queue`] of each kind | refused |
//! | time until a message has arrived | [`Limits::arrival`], plus [`ARRIVAL_BYTES_PER_SECOND`] | aborted |
//!
//! A request gets `NODE_BUSY` only if the queue is full or its deadline has passed, and keep-alives share no limit with other
//! requests (INV-WAIT). Small messages have limits of their own, so reads and ordinary commits continue while large messages
//! exhaust theirs. A client that announces a large message but does not send it loses its reservation when the time is over.
//! The sequencer counts commits again, because its queue has its own limit.
//!
//! Commits are counted separately from other requests because they may take long: without a standby, each of them waits
//! until it is released or `commit_deadline` has passed, so that even a moderate rate of commits would exhaust any
//! common limit. The number of reads that wait for a position is lower than the limit of the other requests
//! ([`limits::WAITING_READS_MAX`]), so there is always room for reads that can be answered at once. Only the limit of a
//! single connection is shared ([`limits::CONNECTION_REQUESTS_MAX`]): waiting commits count there, and the client holds
//! further requests back.

mod answers;
mod calls;
mod fields;
mod pipelines;
mod queue;
mod requests;
mod shares;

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
pub use shares::Reserved;
use shares::{Part, Share};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::server::TcpConnectInfo;
use tower::Service;
use understudy_api::error::RpcError;
use understudy_database::memory::{Account, AnswerPool, Grant, Room};
use understudy_net::listen::ConnectionInfo;
use understudy_rules::resources::memory::MemoryPlan;
use understudy_telemetry::instruments::Instruments;
use understudy_types::limits;

use crate::deadline::{Deadline, parse_timeout, wait_limit};
use crate::frames::HEADER_BYTES;

/// A message up to this size is small. A read with the largest key fits.
pub const SMALL_BYTES_MAX: usize = limits::SMALL_REQUEST_BYTES_MAX;
/// Allows for slow connections of 1 Mbit/s.
const ARRIVAL_BYTES_PER_SECOND: usize = 128 << 10;
/// What each request needs, whatever it contains.
const REQUEST_BYTES: usize = 16 << 10;
/// How long a request without a deadline waits for memory.
const WAIT_DEFAULT: Duration = Duration::from_secs(60);
/// The limits of keep-alives do not depend on the setting `memory`.
const KEEP_ALIVES: RequestLimits = RequestLimits { requests: 1_024, small_bytes: 1 << 20 };

/// The limits for one kind of requests.
#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    /// The number of requests. Each needs about [`REQUEST_BYTES`].
    pub requests: usize,
    /// The total size of small messages.
    pub small_bytes: usize,
}

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Commits and batches of commits.
    pub commits: RequestLimits,
    /// All other requests.
    pub others: RequestLimits,
    /// The total size of large messages of both kinds.
    pub large_bytes: usize,
    /// The total size of the answers to reads that are not sent yet.
    pub answer_bytes: usize,
    /// The time that each message may take to arrive, in addition to the time that its length needs.
    pub arrival: Duration,
    pub windows: Windows,
}

impl Limits {
    pub fn for_clients(plan: &MemoryPlan) -> Self {
        Self {
            commits: RequestLimits { requests: plan.commit_requests, small_bytes: plan.small_commit_bytes },
            others: RequestLimits { requests: plan.other_requests, small_bytes: plan.small_other_bytes },
            large_bytes: plan.large_request_bytes,
            answer_bytes: plan.answer_bytes,
            arrival: Duration::from_secs(10),
            windows: crate::http2::client_windows(plan.client_window_bytes),
        }
    }

    /// For the services of operators, which receive no commits.
    pub fn for_operators(plan: &MemoryPlan) -> Self {
        Self {
            commits: RequestLimits { requests: 0, small_bytes: 0 },
            others: RequestLimits { requests: 512, small_bytes: plan.small_other_bytes.min(8 << 20) },
            large_bytes: (plan.large_request_bytes / 2).min(32 << 20),
            ..Self::for_clients(plan)
        }
    }

    /// The calls that wait for a subscription have a lower limit, which leaves room for operators.
    pub fn for_subscriptions(plan: &MemoryPlan) -> Self {
        let operators = Self::for_operators(plan);
        let others = RequestLimits { requests: limits::SUBSCRIPTION_WAITS_MAX + 128, ..operators.others };
        Self { others, large_bytes: 4 << 20, answer_bytes: 16 << 20, ..operators }
    }

    /// For etcd's locks and elections, whose waiting calls must leave room for all others.
    pub fn for_etcd_locks(plan: &MemoryPlan) -> Self {
        let short = RequestLimits { requests: 1_024, small_bytes: 4 << 20 };
        let others = RequestLimits { requests: plan.etcd_streams + short.requests, ..short };
        Self { commits: short, others, large_bytes: 8 << 20, answer_bytes: 16 << 20, ..Self::for_clients(plan) }
    }

    /// For the small calls that need no user, so that strangers take nothing from the other budgets.
    pub fn for_logins(plan: &MemoryPlan) -> Self {
        Self {
            others: RequestLimits { requests: 2 * limits::WAITING_LOGINS_MAX, small_bytes: 4 << 20 },
            large_bytes: 0,
            arrival: Duration::from_secs(3),
            ..Self::for_operators(plan)
        }
    }
}

/// The kind of a request, which determines its limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Commit,
    KeepAlive,
    Other,
}

/// The shares of one kind of requests.
struct Lane {
    requests: Share,
    small: Share,
    queue: Share,
    /// For decoded fields that do not fit beside the messages. Requests that have filled a share with their messages must
    /// not wait for more of it.
    overflow: Share,
}

impl Lane {
    fn new(limits: RequestLimits, queue_bytes: usize, in_progress: &'static str) -> Self {
        Self {
            requests: Share::new(limits.requests, in_progress),
            small: Share::new(limits.small_bytes, "bytes of small requests are held"),
            overflow: Share::new(queue_bytes / 8, "bytes of decoded requests are held"),
            queue: Share::new(queue_bytes, "bytes of requests wait for memory"),
        }
    }
}

/// The use of all limits. The process has one budget each for clients, operators and logins.
pub struct Budget {
    commits: Lane,
    keep_alives: Lane,
    others: Lane,
    large: Share,
    pipelines: Share,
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
            commits: Lane::new(limits.commits, limits.large_bytes, "commits are in progress"),
            keep_alives: Lane::new(KEEP_ALIVES, limits.large_bytes / 2, "keep-alives are in progress"),
            others: Lane::new(limits.others, limits.large_bytes / 2, "requests are in progress"),
            large: Share::new(limits.large_bytes, "bytes of large requests are held"),
            pipelines: Share::new(
                limits::PIPELINES_MAX * limits.others.requests / limits::OTHER_REQUESTS_MAX,
                "pipelines are open",
            ),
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
        reserved.add(Part::Message, self.share_for(kind, bytes), bytes);
        if reserved.is_complete() {
            return Ok(reserved);
        }

        let buffered = bytes.min(self.windows.stream_bytes as usize);
        self.wait(kind, reserved, buffered, wait_deadline(None))?.await
    }

    fn lane(&self, kind: Kind) -> &Lane {
        match kind {
            Kind::Commit => &self.commits,
            Kind::KeepAlive => &self.keep_alives,
            Kind::Other => &self.others,
        }
    }

    fn share_for(&self, kind: Kind, bytes: usize) -> &Share {
        if bytes <= SMALL_BYTES_MAX { &self.lane(kind).small } else { &self.large }
    }

    /// Adds the memory of the decoded fields, if they are many.
    fn add_fields(&self, reserved: &mut Reserved, kind: Kind, bytes: usize) {
        if bytes > REQUEST_BYTES {
            reserved.add_fields(self.share_for(kind, bytes), &self.lane(kind).overflow, bytes);
        }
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
        let mut reserved = Reserved::default();
        reserved.add(Part::Slot, &budget.lane(call.kind).requests, 1);
        let queued = if reserved.is_complete() { None } else { Some(budget.enqueue(call.kind, &reserved, 0)?) };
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
