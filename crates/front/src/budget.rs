//! Limits the memory that the requests of clients use on this node, over all connections. The
//! limits apply before a message is decoded.
//!
//! Five bytes before each message announce its length, and the decoder allocates that much at once. Therefore the
//! announced length is counted, from the moment it arrives until the request is answered. If a commit has many small
//! fields, these are counted before they are decoded, because they then need more memory.
//!
//! | what | limit | if exceeded |
//! |---|---|---|
//! | requests in progress | in [`Limits`], for each [`Kind`] of calls | waits |
//! | bytes of messages up to [`SMALL_BYTES_MAX`] | the same | waits |
//! | bytes of larger messages | [`Limits::large_bytes`] | waits |
//! | bytes of answers that are not sent yet | [`Limits::answer_bytes`] | a read waits; see `Answer` for the others |
//! | bytes of waiting requests | a queue for each kind | refused |
//! | unread bytes of the waiting requests of a connection | three quarters of its window | refused |
//! | logins of one address; open pipelines | a number | refused |
//! | time until a message has arrived | [`Limits::arrival`], plus `ARRIVAL_BYTES_PER_SECOND`, and longer while it progresses | aborted |
//!
//! A request gets `NODE_BUSY` only if the queue is full or its deadline has passed, and keep-alives share no limit with other
//! requests (INV-WAIT). Small messages have limits of their own, so reads and ordinary commits continue while large messages
//! exhaust theirs. A client that announces a large message but does not send it loses its reservation when the time is over.
//! At each limit, the client that holds the most waits longest, or is refused first.
//!
//! Commits are counted separately from other requests because they may take long: without a standby, each of them waits
//! until it is released or `commit_deadline` has passed, so that even a moderate rate of commits would exhaust any
//! common limit. The number of reads that wait for a position is lower than the limit of the other requests
//! (`WAITING_READS_MAX`), so there is always room for reads that can be answered at once. Only the limit of a
//! single connection is shared (`CONNECTION_REQUESTS_MAX`): waiting commits count there, and the client holds
//! further requests back.

mod answers;
mod fields;
mod logins;
mod pipelines;
mod pool;
mod queue;
mod requests;
mod reserved;
mod sizes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use answers::{AnswerAccounting, AnswerBody};
use fields::Fields;
pub(crate) use fields::Shape;
use http::{Extensions, Request, Response};
use logins::{OpenLogin, OpenLogins};
use parking_lot::Mutex;
pub use pool::{Kind, SMALL_BYTES_MAX};
use pool::{RequestPool, WaitFuture};
pub use queue::Windows;
use requests::{BodyPosition, CountedBody, RequestAccounting};
pub use reserved::RequestReservation;
pub use sizes::{BudgetOf, Budgets, Limits};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use understudy_api::error::RpcError;
use understudy_database::memory::{Account, AnswerPool, MemoryReservation};
use understudy_net::listen::Remote;
use understudy_rules::writes::Flow;
use understudy_telemetry::instruments::Instruments;

use crate::call::{flow_of, unknown_caller_error};
use crate::deadline::wait_deadline;
use crate::frames::HEADER_BYTES;
use crate::methods::{Answer, Method};

/// Allows for slow connections of 1 Mbit/s.
const ARRIVAL_BYTES_PER_SECOND: usize = 128 << 10;
/// On a thinner or shared link, the bytes that arrive earn more time at this rate. A trickle cannot hold memory for long.
pub const PROGRESS_BYTES_PER_SECOND: u64 = 16 << 10;

/// The error for a message, by its size and the limit.
pub type TooLarge = fn(usize, usize) -> Status;

/// The use of all limits, by the calls of one [`BudgetOf`].
pub struct Budget {
    requests: RequestPool,
    logins: OpenLogins,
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
            logins: OpenLogins::default(),
            unread: Mutex::default(),
            answers: AnswerPool::new(limits.answer_bytes),
            arrival: limits.arrival,
            windows: limits.windows,
            instruments: Arc::clone(instruments),
        })
    }

    /// Waits for the memory of a request that is not a gRPC message yet. The caller must hold no other reservation.
    pub async fn reserve_text(&self, kind: Kind, flow: Flow, bytes: usize) -> Result<RequestReservation, RpcError> {
        let mut reserved = RequestReservation::new(flow);
        self.requests.add_message(&mut reserved, kind, bytes, None);
        if reserved.is_complete() {
            return Ok(reserved);
        }

        let buffered = bytes.min(self.windows.stream_bytes as usize);
        self.requests.wait(kind, reserved, buffered, wait_deadline(None))?.await
    }

    /// Gives the request a body that reserves its memory as it arrives. `windows` is `None` on the ports for clients.
    pub(crate) fn charge(
        self: &Arc<Self>,
        method: &Method,
        request: &mut Request<Body>,
        deadline: Option<Instant>,
        windows: Option<Windows>,
        too_large: TooLarge,
    ) -> Result<Charge, RpcError> {
        let deadline = deadline.unwrap_or_else(|| wait_deadline(None));
        let connection = remote_address(request.extensions());
        let begin_login = || self.logins.begin(connection.ok_or_else(unknown_caller_error)?.ip(), method.service());
        let login = (!method.needs_user).then(begin_login).transpose()?;

        let gateway = request.extensions_mut().remove::<FromGateway>();
        let text = gateway.as_ref().and_then(|gateway| gateway.text.clone());
        let answer = self.count_answer(method.answer, request.extensions(), gateway, deadline);
        // The number of such streams is limited instead of their requests.
        if method.streams_requests {
            return Ok(Charge { _login: login, request: None, answer });
        }

        let reserved = self.requests.reserve_slot(method.kind, flow_of(request.extensions()));
        let queued =
            if reserved.is_complete() { None } else { Some(self.requests.enqueue(method.kind, &reserved, 0)?) };
        let held = Arc::new(Mutex::new(reserved));

        let begins = if text.is_some() { wait_deadline(None) } else { Instant::now() };
        let counted = RequestAccounting {
            budget: Arc::clone(self),
            kind: method.kind,
            fields: method.shape.map(Fields::new),
            held: Arc::clone(&held),
            text,
            queued,
            connection,
            windows: windows.unwrap_or(self.windows),
            message_bytes: 0,
            message_bytes_max: method.bytes_max,
            too_large,
            progress: BodyPosition::Header { seen: 0, length: 0 },
            deadline,
            until: begins + self.arrival,
        };
        let inner = std::mem::take(request.body_mut());
        *request.body_mut() = Body::new(CountedBody::new(inner, counted));
        Ok(Charge { _login: login, request: Some(held), answer })
    }

    fn count_answer(
        self: &Arc<Self>,
        answer: Answer,
        extensions: &Extensions,
        gateway: Option<FromGateway>,
        deadline: Instant,
    ) -> Option<AnswerAccounting> {
        if answer == Answer::Small {
            return None;
        }

        let pass_on = if gateway.is_some() { answers::attach } else { answers::send };
        let account = gateway.map_or_else(|| self.account(extensions), |gateway| gateway.account);
        let reservation = MemoryReservation::new(account.clone(), (answer != Answer::Stream).then_some(deadline));
        Some(AnswerAccounting { budget: Arc::clone(self), account, reservation, answer, pass_on })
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
pub type SharedReserved = Arc<Mutex<RequestReservation>>;

fn remote_address(extensions: &Extensions) -> Option<SocketAddr> {
    Remote::of(extensions).map(|remote| remote.address)
}

/// What one call has of its budget. The default is for a call that is not counted.
#[derive(Default)]
pub(crate) struct Charge {
    _login: Option<OpenLogin>,
    request: Option<SharedReserved>,
    answer: Option<AnswerAccounting>,
}

impl Charge {
    pub fn reservation(&self) -> MemoryReservation {
        self.answer.as_ref().map(|answer| answer.reservation.clone()).unwrap_or_default()
    }

    /// Returns the memory of the request, and counts that of the answer until it is sent.
    pub fn answered(self, response: Response<Body>) -> Response<Body> {
        if let Some(held) = self.request {
            *held.lock() = RequestReservation::default();
        }
        let Some(counting) = self.answer else { return response };
        response.map(|inner| Body::new(AnswerBody::new(inner, counting)))
    }
}

#[cfg(test)]
mod tests;
