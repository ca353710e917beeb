//! Limits the memory that the requests of clients use on this node, over all connections. The limits apply before a
//! message is decoded.
//!
//! Five bytes before each message announce its length, and the decoder allocates that much at once. Therefore the
//! announced length is counted, from the moment it arrives until the request is answered. If a commit has many small
//! [`fields`], these are counted before they are decoded, because they then need more memory.
//!
//! | what | limit for commits (see [`calls`]) | limit for other requests (reads and scans) | if exceeded |
//! |---|---|---|---|
//! | requests in progress | [`Limits::commits`] | [`Limits::others`] | refused |
//! | bytes of messages up to [`SMALL_BYTES_MAX`] | [`Limits::commits`] | [`Limits::others`] | refused |
//! | bytes of larger messages | [`Limits::large_bytes`] | the same, shared with commits | refused |
//! | time until a message has arrived | [`Limits::arrival`], plus [`ARRIVAL_BYTES_PER_SECOND`] | the same | aborted |
//! | bytes of [`answers`] that are not sent yet | [`Limits::answer_bytes`], for transactions | the same, shared | refused |
//!
//! A refused request gets `NODE_BUSY`: nothing was done, and it can be repeated a moment later. Small messages have
//! limits of their own, so reads and ordinary commits continue while large messages exhaust theirs. A client that
//! announces a large message but does not send it loses its reservation when the time is over. The sequencer counts
//! commits again, because its queue has its own limit.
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
mod requests;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Either, Ready, ready};
use http::{Request, Response};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::server::TcpConnectInfo;
use tower::Service;
use understudy_api::error::RpcError;
use understudy_rules::memory::MemoryPlan;
use understudy_types::limits;

use answers::{AnswerBody, Answers};
use calls::{Answer, Call};
use fields::Fields;
pub use pipelines::Reserved;
use requests::{Counted, CountedBody, Progress};

use crate::telemetry::instruments::Instruments;

/// A message up to this size is small. A read with the largest key fits.
pub const SMALL_BYTES_MAX: usize = limits::SMALL_REQUEST_BYTES_MAX;
/// Allows for slow connections of 1 Mbit/s.
const ARRIVAL_BYTES_PER_SECOND: usize = 128 << 10;
/// What each request needs, whatever it contains.
const REQUEST_BYTES: usize = 16 << 10;
/// Precede each message: a compression flag, and the length in four bytes.
const HEADER_BYTES: usize = 5;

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
}

impl Limits {
    pub fn for_clients(plan: &MemoryPlan) -> Self {
        Self {
            commits: RequestLimits { requests: plan.commit_requests, small_bytes: plan.small_commit_bytes },
            others: RequestLimits { requests: plan.other_requests, small_bytes: plan.small_other_bytes },
            large_bytes: plan.large_request_bytes,
            answer_bytes: plan.answer_bytes,
            arrival: Duration::from_secs(10),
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

/// One limit and its current use.
#[derive(Debug)]
struct Share {
    max: usize,
    reserved: AtomicUsize,
    /// For the error message, for example "requests are in progress".
    doing: &'static str,
}

impl Share {
    fn new(max: usize, doing: &'static str) -> Self {
        Self { max, reserved: AtomicUsize::new(0), doing }
    }
}

/// The kind of a request, which determines its limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Commit,
    Other,
}

impl Kind {
    fn requests(self) -> fn(&Budget) -> &Share {
        match self {
            Self::Commit => |budget| &budget.commits,
            Self::Other => |budget| &budget.others,
        }
    }

    fn small(self) -> fn(&Budget) -> &Share {
        match self {
            Self::Commit => |budget| &budget.small_commits,
            Self::Other => |budget| &budget.small_others,
        }
    }
}

/// A reserved part of a share. Dropping it returns the part.
#[derive(Debug)]
pub struct Reservation {
    budget: Arc<Budget>,
    share: fn(&Budget) -> &Share,
    amount: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        (self.share)(&self.budget).reserved.fetch_sub(self.amount, Ordering::AcqRel);
    }
}

/// The use of all limits. The process has one budget each for clients, operators and logins.
#[derive(Debug)]
pub struct Budget {
    commits: Share,
    others: Share,
    small_commits: Share,
    small_others: Share,
    large: Share,
    pipelines: Share,
    answers: Arc<Answers>,
    arrival: Duration,
}

impl Budget {
    pub fn new(limits: Limits, instruments: &Arc<Instruments>) -> Arc<Self> {
        Arc::new(Self {
            commits: Share::new(limits.commits.requests, "commits are in progress"),
            others: Share::new(limits.others.requests, "requests are in progress"),
            small_commits: Share::new(limits.commits.small_bytes, "bytes of small commits are held"),
            small_others: Share::new(limits.others.small_bytes, "bytes of small requests are held"),
            large: Share::new(limits.large_bytes, "bytes of large requests are held"),
            pipelines: Share::new(
                limits::PIPELINES_MAX * limits.others.requests / limits::OTHER_REQUESTS_MAX,
                "pipelines are open",
            ),
            answers: Answers::new(limits.answer_bytes, Arc::clone(instruments)),
            arrival: limits.arrival,
        })
    }

    /// The reserved bytes of all kinds and sizes.
    #[cfg(test)]
    fn held_bytes(&self) -> usize {
        let shares = [&self.small_commits, &self.small_others, &self.large];
        shares.iter().map(|share| share.reserved.load(Ordering::Acquire)).sum()
    }

    fn reserve(self: &Arc<Self>, share: fn(&Budget) -> &Share, amount: usize) -> Result<Reservation, RpcError> {
        let Share { max, reserved, doing } = share(self);
        let more = |now: usize| now.checked_add(amount).filter(|then| then <= max);
        match reserved.fetch_update(Ordering::AcqRel, Ordering::Acquire, more) {
            Ok(_) => Ok(Reservation { budget: Arc::clone(self), share, amount }),
            Err(_) => Err(RpcError::node_busy("the request", *max, doing)),
        }
    }

    /// For a request that is not a gRPC message yet.
    pub fn reserve_other(self: &Arc<Self>, bytes: usize) -> Result<Reservation, RpcError> {
        self.reserve_bytes(Kind::Other, bytes)
    }

    /// Counts an answer that is not a gRPC message any more, until the result is dropped.
    pub fn hold_answer(&self, connection: Option<SocketAddr>, bytes: Bytes) -> Result<Bytes, RpcError> {
        self.answers.hold(connection, bytes)
    }

    fn reserve_bytes(self: &Arc<Self>, kind: Kind, bytes: usize) -> Result<Reservation, RpcError> {
        if bytes <= SMALL_BYTES_MAX {
            self.reserve(kind.small(), bytes)
        } else {
            self.reserve(|budget| &budget.large, bytes)
        }
    }
}

/// The reservations of one request. The request body adds to them, and they are returned when the request is answered.
type Reservations = Arc<Mutex<Vec<Reservation>>>;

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

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Call { kind, shape, answer } = Call::of(request.uri().path());
        let slot = match self.budget.reserve(kind.requests(), 1) {
            Ok(slot) => slot,
            Err(refusal) => return Either::Right(ready(Ok(Status::from(refusal).into_http()))),
        };
        let connection = request.extensions().get::<TcpConnectInfo>().and_then(TcpConnectInfo::remote_addr);
        let answers = (answer != Answer::Small).then(|| Arc::clone(&self.budget.answers));
        let held: Reservations = Arc::new(Mutex::new(vec![slot]));
        let counted = Counted {
            budget: Arc::clone(&self.budget),
            kind,
            fields: shape.map(Fields::new),
            held: Arc::clone(&held),
            message_bytes_max: self.message_bytes_max,
            too_large: self.too_large,
            progress: Progress::Header { seen: 0, length: 0 },
            until: Instant::now() + self.budget.arrival,
            waiting: None,
        };
        let counted_as = answer;
        let is_stream = calls::has_many_requests(request.uri().path());
        let request = if is_stream { request } else { request.map(|inner| Body::new(CountedBody { inner, counted })) };
        let answer = self.inner.call(request);
        let answered = async move {
            let answer = answer.await;
            drop(std::mem::take(&mut *held.lock().unwrap_or_else(PoisonError::into_inner)));
            let Some(answers) = answers else { return answer };
            answer.map(|answer| answer.map(|inner| Body::new(AnswerBody { inner, connection, answers, counted_as })))
        };
        Either::Left(answered.boxed())
    }
}

#[cfg(test)]
mod tests;
