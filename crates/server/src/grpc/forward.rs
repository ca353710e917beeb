//! Lets every node take every request, while `forward_to_primary` is on (docs/guide/any-node.md).
//!
//! ```text
//! client -> Forwarding<KvService> -> this node is the primary -> KvService
//!                                 -> another node is          -> its peer port -> FromMember -> KvService
//!                                 -> there is none            -> wait
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | [`services`] | wraps each call of the plain services, and says whether it reads or writes |
//! | [`route`] | follows the primary, and holds the connections to it |
//! | [`attempts`] | decides whether a failed attempt is repeated, and which error is true in the end |
//! | [`pipelines`] | lets frequent writes share a stream to the primary |
//! | [`scan`] | fetches a scan from the primary page by page |
//! | [`peer`] | on the primary: accepts requests from members, in the name of their clients |
//!
//! The peer port leads to the plain services, so a request makes at most one hop. It counts against the budget of both
//! nodes while it lasts. A linearizable read is first tried on this node, which then asks the primary only for a position.

mod attempts;
pub mod peer;
mod pipelines;
pub mod route;
mod scan;
mod services;

use std::sync::Arc;
use std::time::Duration;

use attempts::Attempts;
use bytes::Bytes;
use route::{Link, Route};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status};
use understudy_api::error::{Reason, RpcError};
use understudy_api::forwarding::NO_FORWARD_HEADER;
use understudy_database::Database;
use understudy_front::deadline::deadline;
use understudy_net::MemberChannel;
use understudy_rules::access::Caller;
use understudy_telemetry::instruments::Instruments;
use understudy_types::{Lsn, WatchExt, WatchReceiverExt};

use super::kv::{READ_DEADLINE, commit_deadline};
pub use services::Forwarding;

/// The pause after a failed attempt. It doubles each time, and ends early when another node becomes the primary.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// The metadata of a client that the primary gets. Credentials are not among it.
const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];
const OPERATION: &str = "the request";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    /// A small write, such as a keep-alive, that must not wait behind commits.
    Repeatable,
}

impl Kind {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write | Self::Repeatable => "write",
        }
    }
}

/// Where one attempt goes.
enum Target {
    Here,
    Primary(Arc<Link>),
}

/// A client's request without its message.
#[derive(Clone)]
struct Origin {
    kind: Kind,
    metadata: MetadataMap,
    extensions: Extensions,
    deadline: Instant,
}

impl Origin {
    fn request_here<M>(&self, message: M) -> Request<M> {
        self.with_deadline(Request::from_parts(self.metadata.clone(), self.extensions.clone(), message))
    }

    fn request_to<M>(&self, primary: &Link, message: M) -> Result<Request<M>, Status> {
        let Some(Caller::Client(credentials)) = self.extensions.get() else {
            return Err(RpcError::internal("the caller of the request was not determined").into());
        };
        let mut request = Request::new(message);
        peer::credentials_to_wire(primary.forwarder, credentials).insert_into(request.metadata_mut());
        for name in TRACE_HEADERS {
            if let Some(value) = self.metadata.get(name) {
                request.metadata_mut().insert(name, value.clone());
            }
        }
        Ok(self.with_deadline(request))
    }

    fn with_deadline<M>(&self, mut request: Request<M>) -> Request<M> {
        request.set_timeout(self.deadline.saturating_duration_since(Instant::now()));
        request
    }

    /// One attempt of a unary call.
    async fn send<M, A>(&self, target: Target, message: M, call: &impl Unary<M, A>) -> Result<A, Status> {
        let response = match target {
            Target::Here => call.here(self.request_here(message)).await,
            Target::Primary(link) => {
                if let Some(answer) = call.pipelined(self, &link, &message).await {
                    return answer;
                }
                call.there(link.channel(self.kind), self.request_to(&link, message)?).await
            }
        };
        response.map(Response::into_inner)
    }
}

/// One method: of the plain service on this node, and of the client for the primary.
trait Unary<M, A>: Sync {
    fn here(&self, request: Request<M>) -> impl Future<Output = Result<Response<A>, Status>> + Send;
    fn there(
        &self,
        channel: MemberChannel,
        request: Request<M>,
    ) -> impl Future<Output = Result<Response<A>, Status>> + Send;

    /// `None` if no pipeline has carried the request out.
    fn pipelined(&self, _: &Origin, _: &Link, _: &M) -> impl Future<Output = Option<Result<A, Status>>> + Send {
        async { None }
    }
}

impl<M, A, H, T, HereFuture, ThereFuture> Unary<M, A> for (H, T)
where
    H: Fn(Request<M>) -> HereFuture + Sync,
    T: Fn(MemberChannel, Request<M>) -> ThereFuture + Sync,
    HereFuture: Future<Output = Result<Response<A>, Status>> + Send,
    ThereFuture: Future<Output = Result<Response<A>, Status>> + Send,
{
    fn here(&self, request: Request<M>) -> impl Future<Output = Result<Response<A>, Status>> + Send {
        (self.0)(request)
    }

    fn there(
        &self,
        channel: MemberChannel,
        request: Request<M>,
    ) -> impl Future<Output = Result<Response<A>, Status>> + Send {
        (self.1)(channel, request)
    }
}

/// A request that takes effect once for its id.
trait Write: Clone {
    fn request_id(&mut self) -> &mut Bytes;
}

/// The answer to a [`Write`].
trait Written {
    /// The client has sent the request only once, whatever the forwarder did.
    fn clear_already_done(&mut self) {}
}

/// Sends requests to the primary, wherever it is, and repeats them over a failover.
#[derive(Clone)]
pub struct Forwarder {
    route: watch::Receiver<Route>,
    database: Arc<Database>,
    instruments: Arc<Instruments>,
}

impl Forwarder {
    pub fn new(route: watch::Receiver<Route>, database: Arc<Database>, instruments: Arc<Instruments>) -> Self {
        Self { route, database, instruments }
    }

    /// Whether the request is forwarded. If not, it goes to the plain service as it is.
    pub(super) fn takes<M>(&self, request: &Request<M>) -> bool {
        !self.route.with(|route| matches!(route, Route::Off)) && !request.metadata().contains_key(NO_FORWARD_HEADER)
    }

    /// Like [`Self::takes`]. The plain service of a standby would answer a client that has asked for the primary itself.
    pub(super) fn takes_read<M>(&self, request: &Request<M>) -> Result<bool, Status> {
        let is_standby = self.route.with(|route| matches!(route, Route::Primary(_) | Route::None));
        if is_standby && request.metadata().contains_key(NO_FORWARD_HEADER) {
            let view = self.database.view();
            if view.primary_of.is_none() {
                return Err(view.refusal("a linearizable read").into());
            }
        }
        Ok(self.takes(request))
    }

    /// Invalid on a node without data.
    fn visible(&self) -> Lsn {
        self.database.view().engine.as_ref().map_or(Lsn::INVALID, |engine| engine.visible().get().lsn)
    }

    fn split<M>(&self, kind: Kind, request: Request<M>) -> (Origin, M) {
        let deadline = match kind {
            Kind::Read => deadline(&request, READ_DEADLINE),
            Kind::Write | Kind::Repeatable => deadline(&request, commit_deadline(&self.database.view())),
        };
        let (metadata, extensions, message) = request.into_parts();
        (Origin { kind, metadata, extensions, deadline }, message)
    }

    async fn write<M: Write, A: Written>(
        &self,
        request: Request<M>,
        call: impl Unary<M, A>,
    ) -> Result<Response<A>, Status> {
        if !self.takes(&request) {
            return call.here(request).await;
        }
        let (origin, mut message) = self.split(Kind::Write, request);
        let attempts = Attempts::of_write(message.request_id(), self.visible())?;
        let has_own_id = attempts.has_own_id();
        let mut answer = self.run_one(&origin, attempts, |target| origin.send(target, message.clone(), &call)).await?;
        if has_own_id {
            answer.clear_already_done();
        }
        Ok(Response::new(answer))
    }

    /// A write that needs no request id, because it may take effect twice.
    async fn repeatable<M: Clone, A>(
        &self,
        request: Request<M>,
        call: impl Unary<M, A>,
    ) -> Result<Response<A>, Status> {
        if !self.takes(&request) {
            return call.here(request).await;
        }
        let (origin, message) = self.split(Kind::Repeatable, request);
        let attempt = |target| origin.send(target, message.clone(), &call);
        self.run_one(&origin, Attempts::default(), attempt).await.map(Response::new)
    }

    /// A linearizable read.
    async fn read<M: Clone, A>(&self, request: Request<M>, call: impl Unary<M, A>) -> Result<Response<A>, Status> {
        if !self.takes_read(&request)? {
            return call.here(request).await;
        }
        let (origin, message) = self.split(Kind::Read, request);
        self.run_read(&origin, |target| origin.send(target, message.clone(), &call)).await.map(Response::new)
    }

    /// Tries a read on this standby. The primary gets the whole read only if the standby has no data, or is too far behind.
    async fn run_read<A, F>(&self, origin: &Origin, attempt: impl Fn(Target) -> F) -> Result<A, Status>
    where
        F: Future<Output = Result<A, Status>>,
    {
        if self.route.with(|route| matches!(route, Route::Primary(_))) {
            match attempt(Target::Here).await {
                Err(status) if Instant::now() < origin.deadline && primary_may_answer(&status) => {}
                answer => return answer,
            }
        }
        self.run_one(origin, Attempts::default(), attempt).await
    }

    async fn run_one<A, F>(
        &self,
        origin: &Origin,
        attempts: Attempts,
        attempt: impl Fn(Target) -> F,
    ) -> Result<A, Status>
    where
        F: Future<Output = Result<A, Status>>,
    {
        let attempt = |target, _: Vec<usize>| {
            let answer = attempt(target);
            async { answer.await.map(|answer| vec![Ok(answer)]) }
        };
        self.run(origin, vec![attempts], attempt).await.pop().expect("one result for each part")
    }

    /// Runs a request of one or more independent parts until each has its result, or the deadline has passed. `attempt`
    /// gets the indexes of the parts that have none yet, and returns their results in that order.
    async fn run<A, F>(
        &self,
        origin: &Origin,
        mut parts: Vec<Attempts>,
        attempt: impl Fn(Target, Vec<usize>) -> F,
    ) -> Vec<Result<A, Status>>
    where
        F: Future<Output = Result<Vec<Result<A, Status>>, Status>>,
    {
        let mut results: Vec<Option<Result<A, Status>>> = parts.iter().map(|_| None).collect();
        let mut open: Vec<usize> = (0..parts.len()).collect();
        let mut routes = self.route.clone();
        let (mut pause, mut waiting) = (PAUSE_MIN, None);
        let refusal = || self.database.view().refusal(OPERATION);
        let no_route = loop {
            let route = routes.get_and_update();
            if origin.kind == Kind::Read && waiting.is_none() && !matches!(route, Route::Here(_)) {
                match self.database.waiting_read(OPERATION) {
                    Ok(permit) => waiting = Some(permit),
                    Err(error) => break Some(error),
                }
            }
            let outcome = match route {
                Route::Off => break Some(refusal()),
                Route::None => None,
                Route::Here(timeline) => Some((timeline, attempt(Target::Here, open.clone()).await)),
                Route::Primary(link) => {
                    self.instruments.forwarded.with([origin.kind.as_str()]).increment();
                    let answer = attempt(Target::Primary(Arc::clone(&link)), open.clone());
                    Some((link.timeline(), link.exchange(&self.route, origin.deadline, answer).await))
                }
            };
            let mut until = origin.deadline;
            if let Some((timeline, outcome)) = outcome {
                let mut answers = outcome.map(Vec::into_iter);
                open.retain(|&part| {
                    let missing = || Err(RpcError::internal("the primary did not answer each commit").into());
                    let answer = match &mut answers {
                        Ok(answers) => answers.next().unwrap_or_else(missing),
                        Err(status) => Err(status.clone()),
                    };
                    results[part] = match answer {
                        Ok(answer) => Some(Ok(answer)),
                        Err(status) => parts[part].failed(status, timeline).map(Err),
                    };
                    results[part].is_none()
                });
                if open.is_empty() {
                    break None;
                }
                self.instruments.forward_retries.increment();
                until = until.min(Instant::now() + pause);
                pause = (pause * 2).min(PAUSE_MAX);
            }
            tokio::select! {
                changed = routes.changed() => if changed.is_err() {
                    break Some(RpcError::not_ready(OPERATION, "this node is stopping"));
                },
                () = sleep_until(until) => {}
            }
            if Instant::now() >= origin.deadline {
                break routes.with(|route| matches!(route, Route::None)).then(refusal);
            }
        };
        let is_late = Instant::now() >= origin.deadline;
        let give_up = |attempts: Attempts| Err(attempts.give_up(is_late, no_route.clone()));
        results.into_iter().zip(parts).map(|(result, attempts)| result.unwrap_or_else(|| give_up(attempts))).collect()
    }
}

fn no_answer() -> RpcError {
    RpcError::new(Reason::NoPrimary, "the primary has not answered this node in time; try again, or ask another node")
}

/// Whether a linearizable read has failed because of the state of this standby.
fn primary_may_answer(status: &Status) -> bool {
    use Reason::{
        NoPrimary, NotConfirmed, NotPrimary, NotReady, PositionAbandoned, PositionNotReached, PositionTooOld,
    };
    let reasons =
        [NotPrimary, NoPrimary, NotReady, NotConfirmed, PositionNotReached, PositionAbandoned, PositionTooOld];
    RpcError::from_status(status).is_some_and(|error| reasons.contains(&error.reason))
}
