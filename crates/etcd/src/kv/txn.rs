//! Runs a transaction, and turns its results into etcd's.
//!
//! A transaction that can write is one native transaction on the primary. Its ranges at old revisions are read on this node
//! before, in both branches, so that nothing can fail after the commit. A transaction that only reads has its compares
//! evaluated on this node, and then the ranges of the chosen branches are read at the same position.

use tonic::Status;
use understudy_api::error::{Reason, RpcError};
use understudy_database::write::random_request_id;
use understudy_engine::{Item, StepResult};
use understudy_etcd_api::etcdserverpb::request_op::Request as Operation;
use understudy_etcd_api::etcdserverpb::response_op::Response as Outcome;
use understudy_etcd_api::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
    TxnResponse,
};
use understudy_types::RequestId;
use understudy_types::limits::TXN_RESULT_BYTES_MAX;

use super::range::Selection;
use super::steps::{self, RangeMode};
use super::{check, wrong_result};
use crate::backend::{Backend, Call, Revisions, key_value};
use crate::error::{EtcdError, translate, translate_for_range_deletion};

impl Backend {
    pub(crate) async fn txn(&self, call: &Call, request: TxnRequest) -> Result<TxnResponse, Status> {
        check::txn(&request)?;
        let (mut ranges, mut can_write) = (Vec::new(), false);
        survey(&request, &mut ranges, &mut can_write);
        if !can_write {
            return self.read_txn(call, &request, &ranges).await;
        }
        self.check_alarms(|| has_operation(&request, |operation| matches!(operation, Operation::RequestPut(_))))?;

        ranges.retain(|range| RangeMode::of(range, true) == RangeMode::Apart);
        let mut apart = Vec::new();
        if !ranges.is_empty() {
            let point = self.point(call, false).await?;
            let answers = self.ranges_at(call, &point, &ranges).await?;
            apart.extend(ranges.into_iter().zip(answers));
        }
        let revisions = self.revisions()?;
        let txn = steps::txn(&request, &revisions, true).map_err(translate)?;
        let bulk_id = only_deletes_range(&request).then(random_request_id).transpose().map_err(translate)?;
        let answer = self.write(call, &revisions, txn, bulk_id.map(RequestId::marked_as_bulk)).await;
        let answer = answer.map_err(|error| match has_operation(&request, deletes_range) {
            true => translate_for_range_deletion(error),
            false => self.translate_for_write(error),
        })?;
        let results = answer.results.ok_or(EtcdError::Timeout)?;
        let header = self.written(&revisions, answer.committed.position);
        let mut outcomes = Outcomes { revisions: &revisions, header, can_write, has_changed: false, apart };
        let answer = outcomes.of_txn(&request, answer.succeeded, results)?;
        Ok(TxnResponse { header: Some(header), ..answer })
    }

    /// The size of the request has passed the same limit already, so it is the results that are too large.
    fn translate_for_write(&self, error: RpcError) -> Status {
        let limit = error.get("limit").and_then(|limit| limit.parse().ok());
        if error.reason == Reason::LimitExceeded && limit == Some(TXN_RESULT_BYTES_MAX) {
            self.database().etcd_refusals().note(&error);
        }
        translate(error)
    }

    async fn read_txn(
        &self,
        call: &Call,
        request: &TxnRequest,
        ranges: &[&RangeRequest],
    ) -> Result<TxnResponse, Status> {
        let is_serializable = !ranges.is_empty() && ranges.iter().all(|range| range.serializable);
        let newest = ranges.iter().map(|range| range.revision).max().unwrap_or(0);
        let point = self.point_from(call, is_serializable, newest).await?;
        let answer = self.read(call, &point, steps::txn(request, &point.revisions, false).map_err(translate)?).await?;
        let results = answer.results.unwrap_or_default();
        let mut chosen = Vec::new();
        choose(branch(request, answer.succeeded), &results, &mut chosen);
        let answers = self.ranges_at(call, &point, &chosen).await?;
        let apart = chosen.into_iter().zip(answers).collect();
        let header = self.header_at(point.revision());
        let mut outcomes =
            Outcomes { revisions: &point.revisions, header, can_write: false, has_changed: false, apart };
        let answer = outcomes.of_txn(request, answer.succeeded, results)?;
        Ok(TxnResponse { header: Some(header), ..answer })
    }
}

fn branch(txn: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Looks into all branches, at any depth.
fn has_operation(txn: &TxnRequest, is_wanted: fn(&Operation) -> bool) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure).filter_map(|operation| operation.request.as_ref());
    operations.any(|operation| {
        is_wanted(operation) || matches!(operation, Operation::RequestTxn(nested) if has_operation(nested, is_wanted))
    })
}

fn deletes_range(operation: &Operation) -> bool {
    matches!(operation, Operation::RequestDeleteRange(delete) if !delete.range_end.is_empty())
}

/// Such a request is a bulk command, of which an undo may take back a part.
fn only_deletes_range(txn: &TxnRequest) -> bool {
    txn.compare.is_empty() && matches!(&txn.success[..], [RequestOp { request: Some(only) }] if deletes_range(only))
}

/// Collects the ranges of all branches, and finds out whether any branch writes.
fn survey<'a>(txn: &'a TxnRequest, ranges: &mut Vec<&'a RangeRequest>, can_write: &mut bool) {
    for operation in txn.success.iter().chain(&txn.failure).filter_map(|operation| operation.request.as_ref()) {
        match operation {
            Operation::RequestRange(range) => ranges.push(range),
            Operation::RequestPut(_) | Operation::RequestDeleteRange(_) => *can_write = true,
            Operation::RequestTxn(nested) => survey(nested, ranges, can_write),
        }
    }
}

/// Collects the ranges of the branches that ran, in a transaction that only reads and so has one step for each operation.
fn choose<'a>(operations: &'a [RequestOp], results: &[StepResult], ranges: &mut Vec<&'a RangeRequest>) {
    for (operation, result) in operations.iter().zip(results) {
        match (&operation.request, result) {
            (Some(Operation::RequestRange(range)), _) => ranges.push(range),
            (Some(Operation::RequestTxn(nested)), StepResult::Txn(result)) => {
                choose(branch(nested, result.succeeded), &result.results, ranges);
            }
            _ => {}
        }
    }
}

/// Turns the results of native steps into the outcomes of operations, in their order.
struct Outcomes<'a> {
    revisions: &'a Revisions,
    /// That of the whole transaction.
    header: ResponseHeader,
    can_write: bool,
    /// Whether an operation so far has changed a key.
    has_changed: bool,
    /// The answers to the ranges that were read [apart](RangeMode::Apart).
    apart: Vec<(&'a RangeRequest, RangeResponse)>,
}

impl Outcomes<'_> {
    /// The operations before the first change have seen the revision before that of the commit.
    fn header(&self) -> Option<ResponseHeader> {
        let revision = self.header.revision - i64::from(self.can_write && !self.has_changed);
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }

    fn of_txn(&mut self, txn: &TxnRequest, succeeded: bool, results: Vec<StepResult>) -> Result<TxnResponse, Status> {
        let mut results = results.into_iter();
        let operations = branch(txn, succeeded).iter().filter_map(|operation| operation.request.as_ref());
        let responses =
            operations.map(|operation| Ok(ResponseOp { response: Some(self.of(operation, &mut results)?) }));
        let responses = responses.collect::<Result<_, Status>>()?;
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    fn of(&mut self, operation: &Operation, results: &mut dyn Iterator<Item = StepResult>) -> Result<Outcome, Status> {
        let revisions = self.revisions;
        let convert = |entry| key_value(revisions, entry);
        Ok(match (operation, results.next()) {
            (Operation::RequestRange(request), Some(StepResult::Range { items, count, .. })) => {
                let answer = self.of_range(request, items, count, results).ok_or_else(wrong_result)?;
                Outcome::ResponseRange(RangeResponse { header: self.header(), ..answer })
            }
            (Operation::RequestPut(_), Some(StepResult::Put { previous })) => {
                self.has_changed = true;
                Outcome::ResponsePut(PutResponse { header: self.header(), prev_kv: previous.map(convert) })
            }
            (Operation::RequestDeleteRange(_), Some(StepResult::Delete(result) | StepResult::DeleteRange(result))) => {
                self.has_changed |= result.count > 0;
                let (deleted, prev_kvs) =
                    (result.count.cast_signed(), result.previous.into_iter().map(convert).collect());
                Outcome::ResponseDeleteRange(DeleteRangeResponse { header: self.header(), deleted, prev_kvs })
            }
            (Operation::RequestTxn(nested), Some(StepResult::Txn(result))) => {
                Outcome::ResponseTxn(self.of_txn(nested, result.succeeded, result.results)?)
            }
            _ => return Err(wrong_result()),
        })
    }

    fn of_range(
        &mut self,
        request: &RangeRequest,
        items: Vec<Item>,
        count: u64,
        results: &mut dyn Iterator<Item = StepResult>,
    ) -> Option<RangeResponse> {
        let count = match RangeMode::of(request, self.can_write) {
            RangeMode::Apart => {
                let (_, answer) = self.apart.iter_mut().find(|(read, _)| std::ptr::eq(*read, request))?;
                return Some(std::mem::take(answer));
            }
            RangeMode::Whole => count,
            RangeMode::First(_) => {
                let StepResult::Range { count: all, .. } = results.next()? else { return None };
                all
            }
        };
        let mut selection = Selection::new(request);
        selection.extend(items.into_iter().map(|entry| key_value(self.revisions, entry)));
        Some(selection.finish(count))
    }
}
