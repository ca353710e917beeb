//! Begins the work of calls that have arrived together.
//!
//! Commits and plain reads that stay on this node share their work. All other calls go to the method of the unary service,
//! and so do the calls that have to wait for memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Extensions, Request, Status};
use understudy_api::error::RpcError;
use understudy_api::forwarding::NO_FORWARD_HEADER;
use understudy_api::pipeline::PIPELINE_PATH;
use understudy_api::v1::kv_server::Kv;
use understudy_api::v1::{self, pipeline_answer::Result as Answer};
use understudy_database::Found;
use understudy_database::memory::{COUNTED_BYTES_MIN, Room};
use understudy_database::reads::Consistency;
use understudy_engine::Commit;
use understudy_front::budget::{Reserved, wait_deadline};
use understudy_front::deadline::{Deadline, wait_limit};
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_telemetry::handle::{CommitSpan, ReadTimer};
use understudy_types::limits;

use super::outbox::{Outbox, Ticket};
use super::{Port, wire};
use crate::grpc::kv::{self, READ_DEADLINE, commit_deadline};

/// Longer than any call waits. A deadline cannot hold every number.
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
    reads: BTreeMap<ReadKind, Vec<(Reading, Bytes)>>,
}

/// Whether a read is linearizable, and its timeout.
type ReadKind = (bool, Option<Duration>);

struct Reading {
    ticket: Ticket,
    key: Bytes,
    _timer: ReadTimer,
}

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
        for ((is_linearizable, timeout), keys) in reads {
            let consistency = if is_linearizable { LINEARIZABLE } else { EVENTUAL };
            work.push(self.read_together(caller.clone(), keys, consistency, timeout).boxed());
        }
    }

    /// A value that finds no memory is dropped, and read again when its turn has come.
    async fn read_together(
        &self,
        caller: Caller,
        keys: Vec<(Reading, Bytes)>,
        consistency: Consistency,
        timeout: Option<Duration>,
    ) {
        let database = &*self.port.database;
        let deadline = wait_deadline(timeout);
        let read_deadline = || deadline.min(Instant::now() + READ_DEADLINE);
        let answer = |reading: Reading, found: Result<Found, RpcError>| {
            self.outbox.answer(reading.ticket, found.map(kv::found_to_wire).map(Answer::Get).map_err(Status::from));
        };

        let postponed = Mutex::new(Vec::new());
        let answer_or_postpone = |mut reading: Reading, found: Result<Found, RpcError>| {
            let bytes = found.as_ref().map_or(0, Found::bytes);
            if bytes >= COUNTED_BYTES_MIN {
                reading.ticket.room = self.outbox.room(deadline);
            }
            if reading.ticket.room.try_fit(bytes) {
                answer(reading, found);
            } else {
                postponed.lock().push((reading, bytes));
            }
        };
        database.get_each(&caller, keys, &consistency, read_deadline(), answer_or_postpone).await;

        let caller = &caller;
        let mut reads = Vec::new();
        for (reading, bytes) in postponed.into_inner() {
            reads.push(async move {
                let found = match reading.ticket.room.wait_for(bytes).await {
                    Ok(()) => database.get(caller, reading.key.clone(), &consistency, read_deadline()).await,
                    Err(refusal) => Err(refusal),
                };
                answer(reading, found);
            });
        }
        join_all(reads).await;
    }

    /// Adds the call to `group`, or its own work to `work`.
    fn add<'a>(&'a self, call: &wire::Call, group: &mut Group, work: &Work<'a>) -> Result<(), RpcError> {
        let missing = || RpcError::invalid_argument("the call has no request; set get, commit or txn");
        let request = call.request.as_ref().ok_or_else(missing)?;
        let (path, message) = request.unary();
        let reserved = self.port.budget.reserve_call(path, message)?;
        let ticket = |reserved| Ticket { id: call.id, path, _reserved: Some(reserved), room: Room::default() };
        let headers = Headers::of(call);
        let telemetry = &self.port.telemetry;

        match request {
            wire::Request::Get(_) if reserved.is_complete() => {
                let request: v1::GetRequest = decode(message)?;
                limits::check_key(&request.key)?;
                let options = request.options.unwrap_or_default();
                let consistency = kv::read_consistency(&options)?;
                if consistency == EVENTUAL || (consistency == LINEARIZABLE && !group.forwards_reads) {
                    let kind = (consistency == LINEARIZABLE, headers.timeout);
                    let timer = telemetry.read(options.consistency());
                    let reading = Reading { ticket: ticket(reserved), key: request.key.clone(), _timer: timer };
                    group.reads.entry(kind).or_default().push((reading, request.key));
                    return Ok(());
                }
            }
            wire::Request::Commit(_) if reserved.is_complete() && !group.forwards_commits => {
                let commit = kv::commit(decode(message)?, group.view.default_durability(&group.caller))?;
                let span = telemetry.commit_span(&headers.metadata);
                group.commits.push(Commit { trace: span.trace(), ..commit });
                let limit = wait_limit(headers.timeout, commit_deadline(&group.view));
                group.committing.push((ticket(reserved), span, limit));
                return Ok(());
            }
            wire::Request::Get(_) | wire::Request::Commit(_) | wire::Request::Txn(_) => {}
        }

        work.push(self.single(call.id, request.detached(), reserved, headers, group.caller.clone()).boxed());
        Ok(())
    }

    /// Waits for what `reserved` lacks, and calls the unary service.
    async fn single(&self, id: u64, request: wire::Request, mut reserved: Reserved, headers: Headers, caller: Caller) {
        let (path, message) = request.unary();
        let bytes = message.len();
        let deadline = wait_deadline(headers.timeout);
        let room = self.outbox.room(deadline);
        let head = self.head_of(headers, caller, room.clone(), deadline);

        let result: Result<Answer, Status> = async {
            if !reserved.is_complete() {
                reserved =
                    self.port.budget.wait_for_call(path, std::mem::take(&mut reserved), bytes, deadline)?.await?;
            }
            let service = &self.port.kv;
            Ok(match request {
                wire::Request::Get(message) => Answer::Get(service.get(unary(head, message)?).await?.into_inner()),
                wire::Request::Commit(message) => {
                    Answer::Commit(service.commit(unary(head, message)?).await?.into_inner())
                }
                wire::Request::Txn(message) => Answer::Txn(service.txn(unary(head, message)?).await?.into_inner()),
            })
        }
        .await;
        self.outbox.answer(Ticket { id, path, _reserved: Some(reserved), room }, result);
    }

    fn head_of(
        &self,
        Headers { timeout, mut metadata }: Headers,
        caller: Caller,
        room: Room,
        deadline: Instant,
    ) -> Request<()> {
        if let Some(value) = self.head.metadata().get(NO_FORWARD_HEADER) {
            metadata.insert(NO_FORWARD_HEADER, value.clone());
        }
        let mut request = Request::from_parts(metadata, Extensions::new(), ());
        request.extensions_mut().insert(caller);
        request.extensions_mut().insert(room);
        if timeout.is_some() {
            request.extensions_mut().insert(Deadline(deadline));
        }
        request
    }
}

fn unary<M: prost::Message + Default>(head: Request<()>, message: Bytes) -> Result<Request<M>, RpcError> {
    let message = M::decode(message).map_err(malformed)?;
    Ok(head.map(|()| message))
}

/// For a call that is refused at once.
fn ticket(call: &wire::Call) -> Ticket {
    let path = call.request.as_ref().map_or(PIPELINE_PATH, |request| request.unary().0);
    Ticket { id: call.id, path, _reserved: None, room: Room::default() }
}

/// Decodes a copy, because a slow call must not keep the whole message in memory.
fn decode<M: prost::Message + Default>(message: &[u8]) -> Result<M, RpcError> {
    M::decode(Bytes::copy_from_slice(message)).map_err(malformed)
}

fn malformed(error: prost::DecodeError) -> RpcError {
    RpcError::invalid_argument(format!("the request is malformed: {error}"))
}
