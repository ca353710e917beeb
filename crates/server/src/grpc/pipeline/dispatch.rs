//! Begins the work of calls that have arrived together.
//!
//! Commits, transactions that write, and plain reads that stay on this node share their work. All other calls go to the handler of the unary call,
//! and so do the calls that have to wait for memory, and reads that are traced.

use std::collections::BTreeMap;
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use understudy_api::error::RpcError;
use understudy_api::pipeline::PIPELINE_PATH;
use understudy_api::v1::{self, pipeline_answer::Result as Answer};
use understudy_database::READ_DEADLINE;
use understudy_database::activity::{OpenCall, Session, Stage, note_read, note_write, set_stage};
use understudy_database::forward::Forwarding;
use understudy_database::memory::{COUNTED_BYTES_MIN, MemoryReservation};
use understudy_database::reads::{Consistency, GetAnswer};
use understudy_database::write::{Grouping, TraceParent, WriteRequest};
use understudy_engine::Action;
use understudy_front::budget::RequestReservation;
use understudy_front::call::Call;
use understudy_front::deadline::{wait_deadline, wait_limit};
use understudy_front::methods::Method;
use understudy_member::view::NodeView;
use understudy_rules::access::{Caller, KeyUse};
use understudy_rules::writes::Flow;
use understudy_telemetry::calls::CallSpan;
use understudy_telemetry::handle::ReadTimer;
use understudy_types::limits;

use super::outbox::{Outbox, Ticket};
use super::{Port, wire};
use crate::grpc::data::{LINEARIZABLE, write_request};
use crate::grpc::{kv, txn};

/// Longer than any call waits. A deadline cannot hold every number.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Each future puts its answers into the outbox.
type Work<'a> = FuturesUnordered<BoxFuture<'a, ()>>;

pub(super) struct Dispatcher {
    pub port: Arc<Port>,
    pub flow: Flow,
    pub forwarding: Forwarding,
    pub outbox: Outbox,
    /// `None` on the peer port.
    pub session: Option<Arc<Session>>,
}

/// What a unary call has in its headers.
struct Headers {
    flow: Flow,
    timeout: Option<Duration>,
    trace: Option<Arc<TraceParent>>,
}

impl Headers {
    fn of(call: &wire::Call, flow: Flow) -> Self {
        let timeout = (call.timeout_ms > 0).then(|| Duration::from_millis(call.timeout_ms).min(TIMEOUT_MAX));
        Self { flow, timeout, trace: TraceParent::new(&call.traceparent, &call.tracestate) }
    }
}

/// The calls that have arrived together.
struct Group {
    arrived: Instant,
    caller: Caller,
    view: Arc<NodeView>,
    forwards_commits: bool,
    forwards_reads: bool,
    commits: Vec<WriteRequest>,
    /// One for each of `commits`, with the longest wait.
    committing: Vec<(Ticket, Duration, OpenCall)>,
    reads: BTreeMap<ReadKind, Vec<(Reading, Bytes)>>,
}

/// Whether a read is linearizable, and its timeout.
type ReadKind = (bool, Option<Duration>);

struct Reading {
    ticket: Ticket,
    key: Bytes,
    _timer: ReadTimer,
    _open: OpenCall,
}

const EVENTUAL: Consistency = Consistency::Eventual { max_staleness_ms: None };

impl Dispatcher {
    pub fn refuse(&self, calls: Vec<wire::Call>, refusal: &RpcError) {
        calls.iter().for_each(|call| self.outbox.answer(ticket(call), Err(refusal.clone().into())));
    }

    pub fn begin<'a>(&'a self, calls: Vec<wire::Call>, caller: Caller, work: &Work<'a>) {
        let database = &*self.port.service.database;
        let mut group = Group {
            arrived: Instant::now(),
            caller,
            view: database.view(),
            forwards_commits: database.forwards(self.forwarding),
            forwards_reads: database.forwards_read(self.forwarding).unwrap_or(true),
            commits: Vec::new(),
            committing: Vec::new(),
            reads: BTreeMap::new(),
        };
        for call in calls {
            let mut span = CallSpan::default();
            if let Err(error) = self.add(&call, &mut span, &mut group, work) {
                self.outbox.answer(Ticket { span, ..ticket(&call) }, Err(error.into()));
            }
        }

        if !group.commits.is_empty() {
            self.commit_together(&mut group, work);
        }
        for ((is_linearizable, timeout), keys) in group.reads {
            let consistency = if is_linearizable { LINEARIZABLE } else { EVENTUAL };
            work.push(self.read_together(group.caller.clone(), keys, consistency, timeout).boxed());
        }
    }

    /// Queues the commits at once. Each has its own deadline, and is answered as soon as it has ended.
    fn commit_together<'a>(&'a self, group: &mut Group, work: &Work<'a>) {
        let database = &*self.port.service.database;
        let begun = database.begin_writes(&group.caller, &group.commits, Grouping::Independent);
        let begun = begun.expect("only a batch fails as a whole");

        let now = group.arrived;
        let shared = Arc::new((group.caller.clone(), Arc::clone(&group.view)));
        let writes = begun.into_iter().zip(&group.commits).zip(group.committing.drain(..));
        for ((mut pending, write), (ticket, limit, mut open)) in writes {
            let is_txn = matches!(write.action, Action::Txn(_));
            let shared = Arc::clone(&shared);
            work.push(Box::pin(async move {
                let (caller, view) = &*shared;
                let written = open.drive(pin!(database.finish_write(caller, &mut pending, now + limit))).await;
                let answer = written.map(|written| match is_txn {
                    true => Answer::Txn(txn::answer_to_wire(&database.view(), written.into())),
                    false => Answer::Commit(kv::committed_to_wire(view, &written)),
                });
                self.outbox.answer(ticket, answer.map_err(Status::from));
            }));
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
        let database = &*self.port.service.database;
        let deadline = wait_deadline(timeout);
        let read_deadline = || deadline.min(Instant::now() + READ_DEADLINE);
        let answer = |reading: Reading, found: Result<GetAnswer, RpcError>| {
            self.outbox.answer(reading.ticket, found.map(kv::found_to_wire).map(Answer::Get).map_err(Status::from));
        };

        let postponed = Mutex::new(Vec::new());
        let answer_or_postpone = |mut reading: Reading, found: Result<GetAnswer, RpcError>| {
            let bytes = found.as_ref().map_or(0, GetAnswer::bytes);
            if bytes >= COUNTED_BYTES_MIN {
                reading.ticket.reservation = self.outbox.reservation(deadline);
            }
            if reading.ticket.reservation.try_fit(bytes) {
                answer(reading, found);
            } else {
                postponed.lock().push((reading, bytes));
            }
        };
        database.get_each(&caller, self.flow, keys, &consistency, read_deadline(), answer_or_postpone).await;

        let caller = &caller;
        let mut reads = Vec::new();
        for (reading, bytes) in postponed.into_inner() {
            reads.push(async move {
                let found = match reading.ticket.reservation.wait_for(bytes).await {
                    Ok(()) => database.get(caller, self.flow, reading.key.clone(), &consistency, read_deadline()).await,
                    Err(refusal) => Err(refusal),
                };
                answer(reading, found);
            });
        }
        join_all(reads).await;
    }

    /// Adds the call to `group`, or its own work to `work`. After an error, `span` has the span of the call.
    fn add<'a>(
        &'a self,
        call: &wire::Call,
        span: &mut CallSpan,
        group: &mut Group,
        work: &Work<'a>,
    ) -> Result<(), RpcError> {
        let missing = || RpcError::invalid_argument("the call has no request; set get, scan, commit or txn");
        let request = call.request.as_ref().ok_or_else(missing)?;
        let (method, message) = request.unary();
        let is_forwarded = self.forwarding == Forwarding::Never;
        let flow = if is_forwarded { self.flow.with_port(call.client_port) } else { self.flow };
        let mut headers = Headers::of(call, flow);
        let telemetry = &self.port.service.telemetry;
        *span = CallSpan::begin(telemetry, method.path, method.traced, &mut headers.trace);

        let reserved = self.port.budget.reserve_call(method, flow, message)?;
        let ticket = |reserved, span| Ticket {
            id: call.id,
            path: method.path,
            _reserved: Some(reserved),
            reservation: MemoryReservation::default(),
            span,
        };
        let arrived = group.arrived;

        match request {
            wire::Request::Get(_) if reserved.is_complete() && !span.is_sampled() => {
                let request: v1::GetRequest = decode(message)?;
                limits::check_key(&request.key)?;
                let options = request.options.unwrap_or_default();
                let consistency = kv::read_consistency(&options)?;
                if consistency == EVENTUAL || (consistency == LINEARIZABLE && !group.forwards_reads) {
                    let kind = (consistency == LINEARIZABLE, headers.timeout);
                    let timer = telemetry.read(options.consistency());
                    let mut open = self.open_call(method, Stage::Read, arrived);
                    open.enter(|| note_read(&[KeyUse::Read(&request.key)]));
                    let reading = Reading {
                        ticket: ticket(reserved, take(span)),
                        key: request.key.clone(),
                        _timer: timer,
                        _open: open,
                    };
                    group.reads.entry(kind).or_default().push((reading, request.key));
                    return Ok(());
                }
            }
            wire::Request::Commit(_) | wire::Request::Txn(_)
                if reserved.is_complete()
                    && !group.forwards_commits
                    && let Some(write) = plain_write(request)? =>
            {
                let write = WriteRequest { trace: headers.trace, flow, ..write };
                let mut open = self.open_call(method, Stage::Commit, arrived);
                open.enter(|| note_write(&write.action));
                group.commits.push(write);
                let limit = wait_limit(headers.timeout, group.view.commit_deadline());
                group.committing.push((ticket(reserved, take(span)), limit, open));
                return Ok(());
            }
            wire::Request::Get(_) | wire::Request::Commit(_) | wire::Request::Txn(_) | wire::Request::Scan(_) => {}
        }

        let mut open = self.open_call(method, Stage::Admission, arrived);
        let id = call.id;
        let span = take(span);
        let request = request.detached();
        let caller = group.caller.clone();
        work.push(
            async move {
                open.drive(pin!(self.single(id, request, reserved, headers, caller, span))).await;
            }
            .boxed(),
        );
        Ok(())
    }

    fn open_call(&self, method: &Method, stage: Stage, arrived: Instant) -> OpenCall {
        let begin = |session| OpenCall::begin(session, method.name, method.duration, stage, arrived);
        self.session.clone().map(begin).unwrap_or_default()
    }

    /// Waits for what `reserved` lacks, and runs the handler of the unary call.
    async fn single(
        &self,
        id: u64,
        request: wire::Request,
        mut reserved: RequestReservation,
        headers: Headers,
        caller: Caller,
        span: CallSpan,
    ) {
        let (method, message) = request.unary();
        let bytes = message.len();
        let deadline = wait_deadline(headers.timeout);
        let call = Call {
            caller,
            flow: headers.flow,
            forwarding: self.forwarding,
            deadline: headers.timeout.map(|_| deadline),
            reservation: self.outbox.reservation(deadline),
            trace: headers.trace,
        };

        let work = async {
            if !reserved.is_complete() {
                reserved = self.port.budget.wait_for_call(method, take(&mut reserved), bytes, deadline)?.await?;
            }
            set_stage(Stage::Run);
            let service = &self.port.service;
            Ok(match request {
                wire::Request::Get(message) => Answer::Get(service.answer_get(&call, &decode_owned(message)?).await?),
                wire::Request::Commit(message) => {
                    Answer::Commit(service.answer_commit(&call, decode_owned(message)?).await?)
                }
                wire::Request::Scan(message) => {
                    Answer::Scan(service.answer_short_scan(&call, decode_owned(message)?).await?)
                }
                wire::Request::Txn(message) => Answer::Txn(service.answer_txn(&call, decode_owned(message)?).await?),
            })
        };
        let result: Result<Answer, Status> = span.around(work).await;
        self.outbox.answer(
            Ticket { id, path: method.path, _reserved: Some(reserved), reservation: call.reservation, span },
            result,
        );
    }
}

/// `None` for a transaction that has read options, or cannot write.
fn plain_write(request: &wire::Request) -> Result<Option<WriteRequest>, RpcError> {
    let wire::Request::Txn(message) = request else { return kv::commit(decode(request.unary().1)?).map(Some) };
    let v1::TxnRequest { request_id, txn, durability, options: None } = decode(message)? else { return Ok(None) };
    let txn = txn::from_wire(txn)?;
    txn.can_write().then(|| write_request(Action::Txn(Arc::new(txn)), &request_id, durability)).transpose()
}

/// For a call that is refused at once.
fn ticket(call: &wire::Call) -> Ticket {
    let path = call.request.as_ref().map_or(PIPELINE_PATH, |request| request.unary().0.path);
    Ticket { id: call.id, path, _reserved: None, reservation: MemoryReservation::default(), span: CallSpan::default() }
}

/// Decodes a copy, because a slow call must not keep the whole message in memory.
fn decode<M: prost::Message + Default>(message: &[u8]) -> Result<M, RpcError> {
    decode_owned(Bytes::copy_from_slice(message))
}

fn decode_owned<M: prost::Message + Default>(message: Bytes) -> Result<M, RpcError> {
    M::decode(message).map_err(|error| RpcError::invalid_argument(format!("the request is malformed: {error}")))
}
