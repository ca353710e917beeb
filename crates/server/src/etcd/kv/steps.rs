//! Turns compares and operations into those of a native transaction.

use bytes::Bytes;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_api::v1::compare::Target;
use understudy_api::v1::put_step::Expiry;
use understudy_api::v1::step::Step;
use understudy_etcd_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use understudy_etcd_api::etcdserverpb::request_op::Request as Operation;
use understudy_etcd_api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use understudy_store::{Order, Values};

use super::range::Selection;
use crate::etcd::backend::Revisions;

/// How a range in a transaction is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    /// Outside of the native transaction, and without its limits. A step only has the caller's grants checked.
    Apart,
    /// One step returns all keys.
    Whole,
    /// One step returns the first keys, and another counts all.
    First(u64),
}

impl Reading {
    pub(super) fn of(range: &RangeRequest, can_write: bool) -> Self {
        let wanted = Selection::new(range).wanted();
        match () {
            () if !can_write || range.revision > 0 => Self::Apart,
            () if wanted == 0 || wanted == usize::MAX || range.range_end.is_empty() => Self::Whole,
            () => Self::First(wanted as u64),
        }
    }
}

/// `can_write` is about the outermost transaction.
pub(super) fn txn(txn: &TxnRequest, revisions: &Revisions, can_write: bool) -> Result<v1::Txn, RpcError> {
    Ok(v1::Txn {
        compares: txn.compare.iter().map(|request| compare(request, revisions)).collect::<Result<_, _>>()?,
        then: branch(&txn.success, revisions, can_write)?,
        otherwise: branch(&txn.failure, revisions, can_write)?,
    })
}

fn branch(operations: &[RequestOp], revisions: &Revisions, can_write: bool) -> Result<Vec<v1::Step>, RpcError> {
    let mut steps = Vec::with_capacity(operations.len());
    let mut push = |step| steps.push(v1::Step { step: Some(step) });
    for operation in operations.iter().filter_map(|operation| operation.request.as_ref()) {
        match operation {
            Operation::RequestRange(request) => {
                let (selection, keys) = (Selection::new(request), keys(&request.key, &request.range_end));
                let count =
                    |keys, limit| Step::Range(v1::RangeStep { keys, limit, count_only: true, ..Default::default() });
                let read = |keys, limit| {
                    let (reverse, keys_only) =
                        (selection.order() == Order::Descending, selection.values() == Values::Omit);
                    Step::Range(v1::RangeStep { keys, limit, reverse, keys_only, count_only: request.count_only })
                };
                match Reading::of(request, can_write) {
                    Reading::Apart => push(count(keys, 1)),
                    Reading::Whole => push(read(keys, 0)),
                    Reading::First(limit) => {
                        push(read(keys.clone(), limit));
                        push(count(keys, 0));
                    }
                }
            }
            Operation::RequestPut(request) => push(put(request)),
            Operation::RequestDeleteRange(request) => push(delete(request)),
            Operation::RequestTxn(nested) => push(Step::Txn(txn(nested, revisions, can_write)?)),
        }
    }
    Ok(steps)
}

fn keys(key: &Bytes, range_end: &Bytes) -> Option<v1::Keys> {
    let range = |end| v1::keys::Keys::Range(v1::keys::Range { start: key.clone(), end });
    let keys = match &range_end[..] {
        [] => v1::keys::Keys::Key(key.clone()),
        [0] => range(Bytes::new()),
        _ => range(range_end.clone()),
    };
    Some(v1::Keys { keys: Some(keys) })
}

fn put(put: &PutRequest) -> Step {
    let lease = (put.lease != 0).then_some(Expiry::Lease(put.lease.cast_unsigned()));
    Step::Put(v1::PutStep {
        key: put.key.clone(),
        value: put.value.clone(),
        expiry: if put.ignore_lease { Some(Expiry::KeepExpiry(true)) } else { lease },
        return_previous: put.prev_kv,
        must_exist: put.ignore_lease,
        keep_value: put.ignore_value,
    })
}

fn delete(DeleteRangeRequest { key, range_end, prev_kv }: &DeleteRangeRequest) -> Step {
    match range_end.is_empty() {
        true => Step::Delete(v1::DeleteStep { key: key.clone(), return_previous: *prev_kv }),
        false => {
            Step::DeleteRange(v1::DeleteRangeStep { keys: keys(key, range_end), limit: 0, return_previous: *prev_kv })
        }
    }
}

/// As in etcd, an operand that is missing or of another kind than the target counts as zero or empty.
fn compare(compare: &Compare, revisions: &Revisions) -> Result<v1::Compare, RpcError> {
    let unknown = |_| {
        RpcError::invalid_argument("a compare has an unknown result or target; use results 0 to 3 and targets 0 to 4")
    };
    let relation = match CompareResult::try_from(compare.result).map_err(unknown)? {
        CompareResult::Equal => v1::Relation::Equal,
        CompareResult::Greater => v1::Relation::Greater,
        CompareResult::Less => v1::Relation::Less,
        CompareResult::NotEqual => v1::Relation::NotEqual,
    };
    let kind = CompareTarget::try_from(compare.target).map_err(unknown)?;
    let (number, value) = match (kind, &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => (*number, Bytes::new()),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => (0, value.clone()),
        _ => (0, Bytes::new()),
    };
    let (relation, target) = match kind {
        CompareTarget::Value => (relation, Target::Value(value)),
        CompareTarget::Lease if number >= 0 || matches!(relation, v1::Relation::Equal | v1::Relation::NotEqual) => {
            (relation, Target::Lease(number.cast_unsigned()))
        }
        CompareTarget::Version if number >= 0 => (relation, Target::WriteCount(number.cast_unsigned())),
        CompareTarget::Create if number >= 0 => (relation, Target::CreatedLsn(revisions.lsn(number).get())),
        CompareTarget::Mod if number >= 0 => (relation, Target::ModifiedLsn(revisions.lsn(number).get())),
        // Every key is greater than a negative number, so the compare holds always or never.
        CompareTarget::Lease | CompareTarget::Version | CompareTarget::Create | CompareTarget::Mod => {
            let holds = matches!(relation, v1::Relation::Greater | v1::Relation::NotEqual);
            (if holds { v1::Relation::GreaterOrEqual } else { v1::Relation::Less }, Target::WriteCount(0))
        }
    };
    Ok(v1::Compare { keys: keys(&compare.key, &compare.range_end), relation: relation.into(), target: Some(target) })
}
