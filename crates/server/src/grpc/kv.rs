//! The `Kv` service: translates between protobuf and [`understudy_database`].

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt};
use tonic::{Request, Response, Status};
use understudy_api::error::{Reason, RpcError};
use understudy_api::{convert, v1};
use understudy_database::reads::Consistency;
use understudy_database::scan::{Page, ScanRequest};
use understudy_database::txn::{TxnAnswer, WriteOptions};
use understudy_database::{Database, Found};
use understudy_engine::{Commit, Committed, Condition, Precondition};
use understudy_front::budget::room;
use understudy_front::caller::caller;
use understudy_front::deadline::deadline;
use understudy_member::view::NodeView;
use understudy_store::Order;
use understudy_telemetry::Telemetry;
use understudy_telemetry::instruments::Instruments;
use understudy_types::{DurabilityLevel, Position, SessionToken, TimelineId, limits, millis};
use understudy_wal::Op;

use super::txn::{self, entry_to_wire, info_to_wire, keys_range};
use super::watch;

/// The longest time that a read waits for a majority, a position or fresher data.
pub(crate) const READ_DEADLINE: Duration = Duration::from_secs(10);

/// The smallest limit for the age of data.
const STALENESS_MIN: Duration = Duration::from_millis(1);

pub struct KvService {
    database: Arc<Database>,
    telemetry: Telemetry,
}

impl KvService {
    pub fn new(database: Arc<Database>, telemetry: Telemetry) -> Self {
        Self { database, telemetry }
    }
}

/// The response to an acknowledged commit.
pub(super) fn committed_to_wire(view: &NodeView, committed: Committed) -> v1::CommitResponse {
    v1::CommitResponse {
        position: Some(committed.position.into()),
        already_done: committed.already_done,
        node_id: view.me.to_string(),
        token: token_at(view, committed.position),
        node_name: view.cluster.name_of(view.me),
    }
}

pub(super) fn token_at(view: &NodeView, position: Position) -> Bytes {
    convert::token_bytes(SessionToken::new(view.cluster.system_id, position))
}

fn operation(operation: v1::Operation) -> Result<Op, RpcError> {
    match operation.operation {
        Some(v1::operation::Operation::Put(v1::Put { key, value })) => Ok(Op::put(key, value)),
        Some(v1::operation::Operation::Delete(v1::Delete { key })) => Ok(Op::Delete { key }),
        None => {
            Err(RpcError::invalid_argument("an operation of the commit is neither put nor delete; set one of them"))
        }
    }
}

fn precondition(precondition: v1::Precondition) -> Result<Precondition, RpcError> {
    use v1::precondition::Condition as Wire;
    let condition = match precondition.condition {
        Some(Wire::Absent(_)) => Condition::Absent,
        Some(Wire::Present(_)) => Condition::Present,
        Some(Wire::ValueEquals(value)) => Condition::ValueEquals(value),
        Some(Wire::VersionEquals(version)) => Condition::VersionEquals(version.into()),
        None => {
            return Err(RpcError::invalid_argument(
                "a precondition of the commit has no condition; set absent, present, value_equals or version_equals",
            ));
        }
    };
    Ok(Precondition { key: precondition.key, condition })
}

/// Converts a commit. The engine checks the sizes.
pub(super) fn commit(request: v1::CommitRequest, default_level: DurabilityLevel) -> Result<Commit, RpcError> {
    if request.operations.is_empty() {
        return Err(RpcError::invalid_argument("the commit has no operations; to check a key, read it"));
    }
    Ok(Commit {
        request_id: convert::request_id(&request.request_id)?,
        level: convert::durability(request.durability)?.unwrap_or(default_level),
        ops: request.operations.into_iter().map(operation).collect::<Result<_, _>>()?,
        preconditions: request.preconditions.into_iter().map(precondition).collect::<Result<_, _>>()?,
        trace: None,
    })
}

/// Combines the options of a read request.
pub(super) fn read_consistency(options: &v1::ReadOptions) -> Result<Consistency, RpcError> {
    use v1::Consistency::{At, Eventual, Linearizable, Session, Unspecified};
    let level = convert::consistency(options.consistency)?;
    let token = convert::token(&options.token)?;
    let v1::ReadOptions { at, max_staleness, .. } = *options;
    let refuse = |message: &str| Err(RpcError::invalid_argument(message));
    if token.is_some() && matches!(level, Eventual | At) {
        return refuse("a session token requires consistency session or linearizable; omit it, or ask for session");
    }
    if max_staleness.is_some() && !matches!(level, Eventual | Session) {
        return refuse("max_staleness requires consistency eventual or session; omit it");
    }
    let max_staleness_ms = match max_staleness.map(convert::duration) {
        None => None,
        Some(Some(age)) if age >= STALENESS_MIN => Some(millis(age)),
        Some(_) => {
            return refuse(
                "max_staleness must be a duration of at least 1 ms; for the latest data, use consistency linearizable",
            );
        }
    };
    if at.is_some() && level != At {
        return refuse("a position requires consistency at; omit it, or ask for consistency at");
    }
    match level {
        Unspecified | Linearizable => Ok(Consistency::Linearizable { token }),
        Eventual => Ok(Consistency::Eventual { max_staleness_ms }),
        Session => Ok(Consistency::Session { token, max_staleness_ms }),
        At => match at.map(Position::from) {
            Some(at) if at.timeline > TimelineId::NONE && at.lsn.is_valid() => Ok(Consistency::At(at)),
            Some(_) | None => refuse("a read at a position needs a timeline of at least 1 and an LSN that is not 0"),
        },
    }
}

fn count_conflict(instruments: &Instruments, error: &RpcError) {
    if error.reason == Reason::PositionTooOld && error.get("setting").is_some() {
        instruments.scan_conflicts.increment();
    }
}

pub(super) fn found_to_wire(found: Found) -> v1::GetResponse {
    let info = found.value.as_ref().map(|item| info_to_wire(item.meta, item.ttl));
    let (value, version) = found.value.map(|found| (found.value, found.version.into())).unzip();
    let (read_position, token) = (Some(found.position.into()), convert::token_bytes(found.token));
    v1::GetResponse { value, version, read_position, token, info }
}

fn page_to_wire(page: Page, order: Order) -> v1::ScanResponse {
    v1::ScanResponse {
        entries: page.entries.into_iter().map(entry_to_wire).collect(),
        reverse: order == Order::Descending,
        read_position: Some(page.position.into()),
        token: convert::token_bytes(page.token),
    }
}

#[understudy_macros::grpc_service]
impl v1::kv_server::Kv for KvService {
    type ScanStream = Pin<Box<dyn Stream<Item = Result<v1::ScanResponse, Status>> + Send>>;
    type WatchStream = watch::WatchStream;

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let caller = caller(&request)?;
        let key = &request.get_ref().key;
        limits::check_key(key).map_err(RpcError::from)?;
        let options = request.get_ref().options.clone().unwrap_or_default();
        let consistency = read_consistency(&options)?;
        let _timed = self.telemetry.read(options.consistency());

        let read = || self.database.get(&caller, key.clone(), &consistency, deadline(&request, READ_DEADLINE));
        let found = room(&request).read(read, Found::bytes).await?;
        Ok(Response::new(found_to_wire(found)))
    }

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let room = room(&request);
        let deadline = deadline(&request, READ_DEADLINE);
        let (caller, request) = (caller(&request)?, request.into_inner());
        for key in [&request.start, &request.end] {
            if !key.is_empty() {
                limits::check_key(key).map_err(RpcError::from)?;
            }
        }
        let options = request.options.unwrap_or_default();
        let consistency = read_consistency(&options)?;
        let _timed = self.telemetry.read(options.consistency());
        let (order, values) = (txn::order(request.reverse), txn::values(request.keys_only));
        let (range, entries_max) = (txn::range(request.start, request.end), txn::limit(request.limit));
        let pages = self
            .database
            .scan(&caller, ScanRequest { range, entries_max, order, values, room }, &consistency, deadline)
            .await?;
        let instruments = Arc::clone(self.telemetry.instruments());
        let pages = pages.inspect_err(move |error| count_conflict(&instruments, error));
        Ok(Response::new(Box::pin(pages.map(move |page| Ok(page_to_wire(page?, order))))))
    }

    async fn count(&self, request: Request<v1::CountRequest>) -> Result<Response<v1::CountResponse>, Status> {
        let deadline = deadline(&request, READ_DEADLINE);
        let (caller, request) = (caller(&request)?, request.into_inner());
        let (range, options) = (keys_range(request.keys)?, request.options.unwrap_or_default());
        let consistency = read_consistency(&options)?;
        let _timed = self.telemetry.read(options.consistency());
        let counted = self.database.count(&caller, range, &consistency, deadline).await;
        let (count, position) = counted.inspect_err(|error| count_conflict(self.telemetry.instruments(), error))?;
        let token = token_at(&self.database.view(), position);
        Ok(Response::new(v1::CountResponse { count, read_position: Some(position.into()), token }))
    }

    async fn txn(&self, mut request: Request<v1::TxnRequest>) -> Result<Response<v1::TxnResponse>, Status> {
        let (caller, view) = (caller(&request)?, self.database.view());
        let txn = txn::from_wire(request.get_mut().txn.take())?;
        let v1::TxnRequest { request_id, durability, options, .. } = request.get_ref();
        let write = txn::write_options(&view, &caller, request_id, *durability)?;
        let options = options.clone().unwrap_or_default();
        let consistency = read_consistency(&options)?;
        if !txn.can_write() {
            let _timed = self.telemetry.read(options.consistency());
            let read = || self.database.read_txn(&caller, txn.clone(), &consistency, deadline(&request, READ_DEADLINE));
            let answer = room(&request).read(read, TxnAnswer::bytes).await?;
            return Ok(Response::new(txn::answer_to_wire(&view, answer)));
        }
        if consistency != (Consistency::Linearizable { token: None }) {
            let why = "a transaction that can write always reads the latest data; omit the read options";
            return Err(RpcError::invalid_argument(why).into());
        }
        let span = self.telemetry.commit_span(request.metadata());
        let (write, deadline) =
            (WriteOptions { trace: span.trace(), ..write }, deadline(&request, commit_deadline(&view)));
        let answer = self.database.txn(&caller, txn, write, deadline).await;
        let outcome = answer.map(|answer| Response::new(txn::answer_to_wire(&view, answer))).map_err(Status::from);
        span.end(&outcome);
        outcome
    }

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        watch::watch(&self.database, request).await
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Result<Response<v1::CommitResponse>, Status> {
        let caller = caller(&request)?;
        let span = self.telemetry.commit_span(request.metadata());
        let view = self.database.view();
        let deadline = deadline(&request, commit_deadline(&view));
        let outcome = async {
            let commit = commit(request.into_inner(), view.default_durability(&caller))?;
            let committed = self.database.commit(&caller, Commit { trace: span.trace(), ..commit }, deadline).await?;
            Ok(Response::new(committed_to_wire(&view, committed)))
        };
        let outcome = outcome.await;
        span.end(&outcome);
        outcome
    }

    async fn commit_batch(
        &self,
        request: Request<v1::CommitBatchRequest>,
    ) -> Result<Response<v1::CommitBatchResponse>, Status> {
        let view = self.database.view();
        let deadline = deadline(&request, commit_deadline(&view));
        let (caller, requests) = (caller(&request)?, request.into_inner().commits);
        let entries = requests.iter().map(|request| convert::entries(&request.operations, &request.preconditions));
        limits::check_batch(entries).map_err(RpcError::from)?;
        let default_level = view.default_durability(&caller);
        // A malformed commit does not affect the others.
        let parsed = requests.into_iter().map(|request| commit(request, default_level));
        let (mut commits, mut malformed) = (Vec::new(), Vec::new());
        for parsed in parsed {
            malformed.push(parsed.map(|commit| commits.push(commit)).err());
        }
        let mut outcomes = self.database.commit_batch(&caller, commits, deadline).await?.into_iter();
        let results = malformed.into_iter().map(|malformed| {
            let outcome = match malformed {
                Some(error) => Err(error),
                None => outcomes.next().expect("one outcome for each commit that was handed over"),
            };
            let result = match outcome {
                Ok(committed) => v1::commit_result::Result::Committed(committed_to_wire(&view, committed)),
                Err(error) => v1::commit_result::Result::Failed(error.into()),
            };
            v1::CommitResult { result: Some(result) }
        });
        Ok(Response::new(v1::CommitBatchResponse { results: results.collect() }))
    }
}

/// The longest time that a commit waits for the sync standbys, even if its own deadline is later.
pub(super) fn commit_deadline(view: &NodeView) -> Duration {
    Duration::from_millis(view.cluster.settings.commit_deadline_ms)
}

#[cfg(test)]
mod tests;
