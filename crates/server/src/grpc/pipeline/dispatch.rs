//! Begins the work of calls that have arrived together.
//!
//! Commits and plain reads that stay on this node share their work. All other calls go to the method of the unary service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Extensions, Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::forwarding::NO_FORWARD_HEADER;
use understudy_api::pipeline::PIPELINE_PATH;
use understudy_api::v1::kv_server::Kv;
use understudy_api::v1::{self, pipeline_answer::Result as Answer};
use understudy_database::Found;
use understudy_database::reads::Consistency;
use understudy_engine::Commit;
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_types::limits;

use super::outbox::{Outbox, Ticket};
use super::{Port, wire};
use crate::grpc::kv::{self, READ_DEADLINE, commit_deadline, wait_limit};
use crate::telemetry::handle::{CommitSpan, ReadTimer};

/// Longer than any call waits. The header `grpc-timeout` cannot hold every number.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Each future puts its answers into the outbox.
type Work<'a> = FuturesUnordered<BoxFuture<'a, ()>>;

pub(super) struct Dispatcher<K> {
    pub port: Arc<Port<K>>,
    /// The request that has opened the stream.
    pub head: Request<()>,
    pub outbox: Outbox,
}

/// What a unary call has in its headers.
struct Headers {
    timeout: Option<Duration>,
    /// Only the trace context.
    metadata: MetadataMap,
}

impl Headers {
    fn of(call: &wire::Call) -> Self {
        let mut metadata = MetadataMap::new();
        for (name, text) in [("traceparent", &call.traceparent), ("tracestate", &call.tracestate)] {
            if let Some(Ok(value)) = (!text.is_empty()).then(|| MetadataValue::try_from(text.as_str())) {
                metadata.insert(name, value);
            }
        }
        let timeout = (call.timeout_ms > 0).then(|| Duration::from_millis(call.timeout_ms).min(TIMEOUT_MAX));
        Self { timeout, metadata }
    }
}

/// The calls that have arrived together.
struct Group {
    caller: Caller,
    view: Arc<NodeView>,
    forwards_commits: bool,
    forwards_reads: bool,
    commits: Vec<Commit>,
    /// One for each of `commits`, with the longest wait.
    committing: Vec<(Ticket, CommitSpan, Duration)>,
    /// The keys by whether they are read linearizably, and by the longest wait.
    reads: BTreeMap<(bool, Duration), Vec<(Reading, Bytes)>>,
}

type Reading = (Ticket, ReadTimer);

const LINEARIZABLE: Consistency = Consistency::Linearizable { token: None };
const EVENTUAL: Consistency = Consistency::Eventual { max_staleness_ms: None };

impl<K: Kv> Dispatcher<K> {
    pub fn refuse(&self, calls: Vec<wire::Call>, refusal: &RpcError) {
        calls.iter().for_each(|call| self.outbox.answer(ticket(call), Err(refusal.clone().into())));
    }

    pub fn begin<'a>(&'a self, calls: Vec<wire::Call>, caller: Caller, work: &Work<'a>) {
        let (forwarder, now) = (self.port.forwarder.as_ref(), Instant::now());
        let mut group = Group {
            caller,
            view: self.port.database.view(),
            forwards_commits: forwarder.is_some_and(|forwarder| forwarder.takes(&self.head)),
            forwards_reads: forwarder.is_some_and(|forwarder| forwarder.takes_read(&self.head).unwrap_or(true)),
            commits: Vec::new(),
            committing: Vec::new(),
            reads: BTreeMap::new(),
        };
        for call in calls {
            if let Err(error) = self.add(&call, &mut group, work) {
                self.outbox.answer(ticket(&call), Err(error.into()));
            }
        }
        let (Group { caller, view, commits, committing, reads, .. }, database) = (group, &*self.port.database);
        let begun = if commits.is_empty() { Vec::new() } else { database.begin_commits(&caller, commits) };
        for (begun, (ticket, span, limit)) in begun.into_iter().zip(committing) {
            let view = Arc::clone(&view);
            let answer = move |outcome: Result<_, RpcError>| {
                let outcome = outcome.map(|committed| kv::committed_to_wire(&view, committed)).map_err(Status::from);
                span.end(&outcome);
                self.outbox.answer(ticket, outcome.map(Answer::Commit));
            };
            work.push(database.finish_commit(begun, now + limit).map(answer).boxed());
        }
        for ((is_linearizable, limit), keys) in reads {
            let (caller, consistency) = (caller.clone(), if is_linearizable { LINEARIZABLE } else { EVENTUAL });
            let answer = move |(ticket, _timed): Reading, found: Result<Found, RpcError>| {
                self.outbox.answer(ticket, found.map(kv::found_to_wire).map(Answer::Get).map_err(Status::from));
            };
            work.push(async move { database.get_each(&caller, keys, &consistency, now + limit, answer).await }.boxed());
        }
    }

    /// Adds the call to `group`, or its own work to `work`.
    fn add<'a>(&'a self, call: &wire::Call, group: &mut Group, work: &Work<'a>) -> Result<(), RpcError> {
        let missing = || RpcError::invalid_argument("the call has no request; set get, commit or txn");
        let request = call.request.as_ref().ok_or_else(missing)?;
        let (path, message) = request.unary();
        let ticket = Ticket { id: call.id, path, _reserved: Some(self.port.budget.reserve_call(path, message)?) };
        let (headers, Port { kv: service, telemetry, .. }) = (Headers::of(call), &*self.port);
        match request {
            wire::Request::Get(_) => {
                let request: v1::GetRequest = decode(message)?;
                limits::check_key(&request.key)?;
                let options = request.options.clone().unwrap_or_default();
                let consistency = kv::read_consistency(&options)?;
                if consistency == EVENTUAL || (consistency == LINEARIZABLE && !group.forwards_reads) {
                    let kind = (consistency == LINEARIZABLE, wait_limit(headers.timeout, READ_DEADLINE));
                    let reading = (ticket, telemetry.read(options.consistency()));
                    group.reads.entry(kind).or_default().push((reading, request.key));
                } else {
                    work.push(self.single(ticket, service.get(self.unary(request, headers, group)), Answer::Get));
                }
            }
            wire::Request::Commit(_) if group.forwards_commits => {
                let request = self.unary(decode(message)?, headers, group);
                work.push(self.single(ticket, service.commit(request), Answer::Commit));
            }
            wire::Request::Commit(_) => {
                let commit = kv::commit(decode(message)?, group.view.default_durability(&group.caller))?;
                let span = telemetry.commit_span(&headers.metadata);
                group.commits.push(Commit { trace: span.trace(), ..commit });
                group.committing.push((ticket, span, wait_limit(headers.timeout, commit_deadline(&group.view))));
            }
            wire::Request::Txn(_) => {
                work.push(self.single(ticket, service.txn(self.unary(decode(message)?, headers, group)), Answer::Txn));
            }
        }
        Ok(())
    }

    fn unary<M>(&self, message: M, Headers { timeout, mut metadata }: Headers, group: &Group) -> Request<M> {
        if let Some(value) = self.head.metadata().get(NO_FORWARD_HEADER) {
            metadata.insert(NO_FORWARD_HEADER, value.clone());
        }
        let mut request = Request::from_parts(metadata, Extensions::new(), message);
        request.extensions_mut().insert(group.caller.clone());
        if let Some(timeout) = timeout {
            request.set_timeout(timeout);
        }
        request
    }

    fn single<'a, A: 'static>(
        &'a self,
        ticket: Ticket,
        response: BoxFuture<'a, Result<Response<A>, Status>>,
        wrap: fn(A) -> Answer,
    ) -> BoxFuture<'a, ()> {
        response.map(move |response| self.outbox.answer(ticket, response.map(Response::into_inner).map(wrap))).boxed()
    }
}

/// For a call that is refused at once.
fn ticket(call: &wire::Call) -> Ticket {
    let path = call.request.as_ref().map_or(PIPELINE_PATH, |request| request.unary().0);
    Ticket { id: call.id, path, _reserved: None }
}

/// Decodes a copy, because a slow call must not keep the whole message in memory.
fn decode<M: prost::Message + Default>(message: &[u8]) -> Result<M, RpcError> {
    M::decode(Bytes::copy_from_slice(message))
        .map_err(|error| RpcError::invalid_argument(format!("the request is malformed: {error}")))
}
