//! The `Kv` service of the native gRPC API: reads, commits, transactions and watches.
//!
//! A handler runs after the call has passed the [admission](understudy_front::admission). It only translates: protobuf
//! to a request of [`understudy_database`], and the result back. The database checks the rights and keeps the
//! guarantees, so they are the same for every front.
//!
//! A read has two closures, between which [`DataService::read`] chooses: `here` reads on this node, and `at_primary`
//! sends the request to the primary.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Request, Response, Status};
use understudy_api::error::{Reason, RpcError};
use understudy_api::scan::{EncodedEntries, LARGE_ENTRY_BYTES_MIN};
use understudy_api::{convert, v1};
use understudy_database::forward::Forwarding;
use understudy_database::reads::Consistency;
use understudy_database::reads::GetAnswer;
use understudy_database::reads::scan::{Page, ScanRequest};
use understudy_database::reads::txn::TxnAnswer;
use understudy_database::write::{AcknowledgedWrite, Grouping, WriteRequest};
use understudy_engine::{Action, Commit, Condition, Items, Precondition, Txn};
use understudy_front::call::Call;
use understudy_member::view::NodeView;
use understudy_store::Order;
use understudy_telemetry::instruments::Instruments;
use understudy_types::{Position, SessionToken, limits, millis};
use understudy_wal::Op;

use super::data::{DataService, LINEARIZABLE, forwarding_of_read, write_request};
use super::forward::{kv_client, scan, wire};
use super::txn::{self, info_to_wire, keys_range};
use super::watch;

/// The smallest `max_staleness` that a read may ask for.
const STALENESS_MIN: Duration = Duration::from_millis(1);
/// How long a scan in a pipeline waits to learn that a page was the last.
const SHORT_SCAN_END_WAIT: Duration = Duration::from_millis(500);
/// The header with which a client asks for empty pages while a scan passes deleted keys. Empty pages are not the
/// default, because a caller may take one for the end of the scan, as a forwarding node does.
const SCAN_PROGRESS_HEADER: &str = "understudy-scan-progress";

/// Builds the response to an acknowledged commit.
pub(super) fn committed_to_wire(view: &NodeView, written: &AcknowledgedWrite) -> v1::CommitResponse {
    v1::CommitResponse {
        position: Some(written.committed.position.into()),
        already_done: written.committed.already_done,
        node_id: written.node.to_string(),
        token: token_at(view, written.committed.position),
        node_name: view.cluster.name_of(written.node),
    }
}

/// The encoded session token with which a later read sees at least `position`.
pub(super) fn token_at(view: &NodeView, position: Position) -> Bytes {
    convert::token_bytes(SessionToken::new(view.cluster.system_id, position))
}

fn operation_from_wire(operation: v1::Operation) -> Result<Op, RpcError> {
    match operation.operation {
        Some(v1::operation::Operation::Put(v1::Put { key, value })) => Ok(Op::put(key, value)),
        Some(v1::operation::Operation::Delete(v1::Delete { key })) => Ok(Op::Delete { key }),
        None => {
            Err(RpcError::invalid_argument("an operation of the commit is neither put nor delete; set one of them"))
        }
    }
}

fn precondition_from_wire(precondition: v1::Precondition) -> Result<Precondition, RpcError> {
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

/// Converts a commit request to a write. The sizes of its keys and values are checked later, by the engine.
pub(super) fn commit(request: v1::CommitRequest) -> Result<WriteRequest, RpcError> {
    if request.operations.is_empty() {
        return Err(RpcError::invalid_argument("the commit has no operations; to check a key, read it"));
    }

    let commit = Commit {
        ops: request.operations.into_iter().map(operation_from_wire).collect::<Result<_, _>>()?,
        preconditions: request.preconditions.into_iter().map(precondition_from_wire).collect::<Result<_, _>>()?,
    };
    write_request(Action::Commit(Arc::new(commit)), &request.request_id, request.durability)
}

/// Converts the options of a read to a consistency level. Refuses options that do not fit the level.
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
            Some(at) if at.lsn.is_valid() => Ok(Consistency::At(at)),
            Some(_) | None => refuse("a read at a position needs a timeline of at least 1 and an LSN that is not 0"),
        },
    }
}

/// Updates the metric of scan conflicts if `error` says that a standby has removed versions that a scan or a count was
/// still reading. Only such a `PositionTooOld` names a setting.
fn record_scan_conflict(instruments: &Instruments, error: &RpcError) {
    if error.reason == Reason::PositionTooOld && error.get("setting").is_some() {
        instruments.scan_conflicts.increment();
    }
}

pub(super) fn found_to_wire(answer: GetAnswer) -> v1::GetResponse {
    let info = answer.value.as_ref().map(|item| info_to_wire(item.meta, item.ttl));
    let version = answer.value.as_ref().map(|item| item.version.into());
    v1::GetResponse {
        value: answer.value.map(|item| item.value),
        version,
        read_position: Some(answer.position.into()),
        token: convert::token_bytes(answer.token),
        info,
    }
}

fn entries_to_wire(items: Items) -> EncodedEntries {
    if items.iter().any(|(entry, _)| entry.value.len() >= LARGE_ENTRY_BYTES_MIN) {
        return items.into_iter().map(txn::entry_to_wire).collect();
    }

    let mut entries = EncodedEntries::with_capacity(items.len(), items.data_bytes());
    for (entry, ttl) in items.iter() {
        entries.push(entry.key, entry.value, Some(&entry.version.into()), Some(&info_to_wire(*entry.meta, ttl)));
    }
    entries
}

fn page_to_wire(page: Page, order: Order) -> v1::ScanResponse {
    v1::ScanResponse {
        entries: entries_to_wire(page.entries),
        reverse: order == Order::Descending,
        read_position: Some(page.position.into()),
        token: convert::token_bytes(page.token),
    }
}

/// Waits for `count` until the client's deadline, and then fails with an error that explains the delay. If `count`
/// fails at the same moment, its own error takes precedence.
async fn count_until<T>(
    deadline: Option<Instant>,
    count: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    let Some(deadline) = deadline else { return count.await };

    let why = "the count is still reading its keys, as after a restart; repeat it, or give it a longer timeout";
    timeout_at(deadline, count).await.map_err(|_| RpcError::new(Reason::NotReady, why))?
}

/// The response stream of a scan.
pub(super) type Pages = Pin<Box<dyn Stream<Item = Result<v1::ScanResponse, Status>> + Send>>;

/// The handlers that unary calls share with pipelines and with forwarded scans.
impl DataService {
    pub(super) async fn answer_commit(
        &self,
        call: &Call,
        request: v1::CommitRequest,
    ) -> Result<v1::CommitResponse, RpcError> {
        let written = call.write(&self.database, commit(request)?).await?;
        Ok(committed_to_wire(&self.database.view(), &written))
    }

    pub(super) async fn answer_get(&self, call: &Call, request: &v1::GetRequest) -> Result<v1::GetResponse, RpcError> {
        limits::check_key(&request.key)?;
        let options = &request.options.clone().unwrap_or_default();
        let consistency = &read_consistency(options)?;

        let here = |limit| async move {
            let _timer = self.telemetry.read(options.consistency());
            let read =
                || self.database.get(&call.caller, call.flow, request.key.clone(), consistency, call.within(limit));
            call.reservation.read(read, GetAnswer::bytes).await.map(found_to_wire)
        };
        let at_primary =
            |channel, head: Request<()>| async move { kv_client(channel).get(head.map(|()| request.clone())).await };
        self.read(call, consistency, here, at_primary).await
    }

    /// Runs a transaction: as a write if one of its steps can write, and as a read otherwise.
    pub(super) async fn answer_txn(&self, call: &Call, request: v1::TxnRequest) -> Result<v1::TxnResponse, RpcError> {
        let txn = Arc::new(txn::from_wire(request.txn)?);
        let write = write_request(Action::Txn(Arc::clone(&txn)), &request.request_id, request.durability)?;
        let options = request.options.unwrap_or_default();
        if !txn.can_write() {
            return self.read_txn(call, &txn, &options).await;
        }

        if read_consistency(&options)? != LINEARIZABLE {
            let why = "a transaction that can write always reads the latest data; omit the read options";
            return Err(RpcError::invalid_argument(why));
        }

        let written = call.write(&self.database, write).await?;
        Ok(txn::answer_to_wire(&self.database.view(), written.into()))
    }

    async fn read_txn(&self, call: &Call, txn: &Txn, options: &v1::ReadOptions) -> Result<v1::TxnResponse, RpcError> {
        let consistency = &read_consistency(options)?;

        let here = |limit| async move {
            let _timer = self.telemetry.read(options.consistency());
            let read = || self.database.read_txn(&call.caller, call.flow, txn.clone(), consistency, call.within(limit));
            let answer = call.reservation.read(read, TxnAnswer::bytes).await?;
            Ok(txn::answer_to_wire(&self.database.view(), answer))
        };
        let at_primary = |channel, head: Request<()>| async move {
            let request =
                v1::TxnRequest { txn: Some(wire::txn(txn)), options: Some(options.clone()), ..Default::default() };
            kv_client(channel).txn(head.map(|()| request)).await
        };
        self.read(call, consistency, here, at_primary).await
    }

    /// Begins a scan, on this node or wherever the forwarder routes it.
    async fn answer_scan(
        &self,
        call: &Call,
        request: v1::ScanRequest,
        sends_empty_pages: bool,
    ) -> Result<Pages, RpcError> {
        let consistency = read_consistency(&request.options.clone().unwrap_or_default())?;
        if self.database.forwards_read(forwarding_of_read(call, &consistency))? {
            Box::pin(scan::routed(self, call.clone(), request)).await
        } else {
            self.scan_here(call, request, sends_empty_pages, call.read_deadline()).await
        }
    }

    /// Answers a scan in a pipeline, where each request has one response. Fails if the entries need several pages.
    pub(super) async fn answer_short_scan(
        &self,
        call: &Call,
        request: v1::ScanRequest,
    ) -> Result<v1::ScanResponse, Status> {
        let mut pages = self.answer_scan(call, request, false).await?;
        let mut page = pages.try_next().await?.ok_or_else(|| RpcError::not_ready("the scan", "it stops"))?;

        // Check that no further entries follow. A late page or an error also fails the scan, because only a stream can
        // wait long for its next page, or deliver the entries before an error.
        while let Ok(next) = timeout(SHORT_SCAN_END_WAIT, pages.next()).await {
            match next {
                None => return Ok(page),
                // The first page may have ended in a long run of deleted keys.
                Some(Ok(next)) if page.entries.is_empty() => page = next,
                Some(Ok(_) | Err(_)) => break,
            }
        }

        let why = "the scan needs more than one message; lower its limit, or call Kv.Scan outside the pipeline";
        Err(RpcError::new(Reason::LimitExceeded, why).into())
    }

    /// Begins a scan on this node. For `sends_empty_pages`, see [`SCAN_PROGRESS_HEADER`].
    pub(super) async fn scan_here(
        &self,
        call: &Call,
        request: v1::ScanRequest,
        sends_empty_pages: bool,
        deadline: Instant,
    ) -> Result<Pages, RpcError> {
        // An empty key leaves its end of the range open.
        for key in [&request.start, &request.end] {
            if !key.is_empty() {
                limits::check_key(key)?;
            }
        }
        let options = request.options.unwrap_or_default();
        let consistency = read_consistency(&options)?;

        let _timer = self.telemetry.read(options.consistency());
        let order = txn::order(request.reverse);
        let scan = ScanRequest {
            range: txn::range(request.start, request.end),
            entries_max: txn::limit(request.limit),
            order,
            values: txn::values(request.keys_only),
            sends_empty_pages,
            needs_full_pages: call.forwarding == Forwarding::Never,
            flow: call.flow,
            reservation: call.reservation.clone(),
        };
        let pages = self.database.scan(&call.caller, scan, &consistency, deadline).await?;

        let instruments = Arc::clone(self.telemetry.instruments());
        let pages = pages.inspect_err(move |error| record_scan_conflict(&instruments, error));
        Ok(Box::pin(pages.map(move |page| Ok(page_to_wire(page?, order)))))
    }
}

#[understudy_macros::grpc_service]
impl v1::kv_server::Kv for DataService {
    type ScanStream = Pages;
    type WatchStream = watch::WatchStream;

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let call = Call::of(&request)?;
        Ok(Response::new(self.answer_get(&call, request.get_ref()).await?))
    }

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let call = Call::of(&request)?;
        let sends_empty_pages = request.metadata().contains_key(SCAN_PROGRESS_HEADER);
        Ok(Response::new(self.answer_scan(&call, request.into_inner(), sends_empty_pages).await?))
    }

    async fn count(&self, request: Request<v1::CountRequest>) -> Result<Response<v1::CountResponse>, Status> {
        let call = &Call::of(&request)?;
        let request = request.get_ref();
        let range = &keys_range(request.keys.clone())?;
        let options = &request.options.clone().unwrap_or_default();
        let consistency = &read_consistency(options)?;

        let here = |limit| async move {
            let _timer = self.telemetry.read(options.consistency());
            let counting = self.database.count(&call.caller, call.flow, range.clone(), consistency, call.within(limit));
            let result = count_until(call.deadline, counting).await;
            if let Err(error) = &result {
                record_scan_conflict(self.telemetry.instruments(), error);
            }

            let (count, position) = result?;
            let token = token_at(&self.database.view(), position);
            Ok(v1::CountResponse { count, read_position: Some(position.into()), token })
        };
        let at_primary =
            |channel, head: Request<()>| async move { kv_client(channel).count(head.map(|()| request.clone())).await };
        Ok(Response::new(self.read(call, consistency, here, at_primary).await?))
    }

    async fn txn(&self, request: Request<v1::TxnRequest>) -> Result<Response<v1::TxnResponse>, Status> {
        let call = Call::of(&request)?;
        Ok(Response::new(self.answer_txn(&call, request.into_inner()).await?))
    }

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        watch::watch(&self.database, request).await
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Result<Response<v1::CommitResponse>, Status> {
        let call = Call::of(&request)?;
        Ok(Response::new(self.answer_commit(&call, request.into_inner()).await?))
    }

    async fn commit_batch(
        &self,
        request: Request<v1::CommitBatchRequest>,
    ) -> Result<Response<v1::CommitBatchResponse>, Status> {
        let call = Call::of(&request)?;
        let requests = request.into_inner().commits;
        let entries = requests.iter().map(|request| convert::entries(&request.operations, &request.preconditions));
        limits::check_batch(entries).map_err(RpcError::from)?;

        // A malformed commit does not affect the others. `parse_errors` has an entry for each commit of the request,
        // and `writes` has only the well-formed commits.
        let mut writes = Vec::with_capacity(requests.len());
        let mut parse_errors = Vec::with_capacity(requests.len());
        for request in requests {
            match commit(request) {
                Ok(write) => {
                    writes.push(WriteRequest { trace: call.trace.clone(), flow: call.flow, ..write });
                    parse_errors.push(None);
                }
                Err(error) => parse_errors.push(Some(error)),
            }
        }

        let deadline = call.within(self.database.commit_deadline());
        let mut outcomes = self.database.write(call.origin(), &writes, Grouping::Batch, deadline).await?.into_iter();

        // Merge the outcomes with the parse errors, in the order of the request.
        let view = self.database.view();
        let mut results = Vec::with_capacity(parse_errors.len());
        for parse_error in parse_errors {
            let outcome = match parse_error {
                Some(error) => Err(error),
                None => outcomes.next().expect("one outcome for each write"),
            };
            let result = match outcome {
                Ok(written) => v1::commit_result::Result::Committed(committed_to_wire(&view, &written)),
                Err(error) => v1::commit_result::Result::Failed(error.into()),
            };
            results.push(v1::CommitResult { result: Some(result) });
        }
        Ok(Response::new(v1::CommitBatchResponse { results }))
    }
}

#[cfg(test)]
mod tests;
