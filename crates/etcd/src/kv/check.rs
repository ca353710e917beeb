//! Refuses the requests that etcd refuses without looking at the data.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use understudy_etcd_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use understudy_etcd_api::etcdserverpb::request_op::Request as Operation;
use understudy_etcd_api::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use understudy_types::limits::{ETCD_OPERATIONS_MAX, TXN_DEPTH_MAX};

use crate::error::EtcdError;

fn refuse(is_wrong: bool, error: EtcdError) -> Result<(), EtcdError> {
    if is_wrong { Err(error) } else { Ok(()) }
}

pub(super) fn range(range: &RangeRequest) -> Result<(), EtcdError> {
    refuse(range.key.is_empty(), EtcdError::EmptyKey)?;
    let is_known = SortOrder::try_from(range.sort_order).is_ok() && SortTarget::try_from(range.sort_target).is_ok();
    refuse(!is_known, EtcdError::InvalidSortOption)
}

pub(super) fn txn(txn: &TxnRequest) -> Result<(), EtcdError> {
    operations(txn, 1, &mut 0)?;
    writes(&txn.success)?;
    writes(&txn.failure).map(drop)
}

fn operations(txn: &TxnRequest, depth: usize, count: &mut usize) -> Result<(), EtcdError> {
    *count += txn.compare.len() + txn.success.len() + txn.failure.len();
    refuse(*count > ETCD_OPERATIONS_MAX || depth > TXN_DEPTH_MAX, EtcdError::TooManyOps)?;
    refuse(txn.compare.iter().any(|compare| compare.key.is_empty()), EtcdError::EmptyKey)?;
    txn.success.iter().chain(&txn.failure).try_for_each(|operation| match &operation.request {
        Some(Operation::RequestRange(request)) => range(request),
        Some(Operation::RequestPut(put)) => {
            refuse(put.key.is_empty(), EtcdError::EmptyKey)?;
            refuse(put.ignore_value && !put.value.is_empty(), EtcdError::ValueProvided)?;
            refuse(put.ignore_lease && put.lease != 0, EtcdError::LeaseProvided)
        }
        Some(Operation::RequestDeleteRange(delete)) => refuse(delete.key.is_empty(), EtcdError::EmptyKey),
        Some(Operation::RequestTxn(nested)) => operations(nested, depth + 1, count),
        None => Err(EtcdError::KeyNotFound),
    })
}

/// What a branch may write.
#[derive(Default)]
struct Writes<'a> {
    put: BTreeSet<&'a [u8]>,
    deleted_keys: BTreeSet<&'a [u8]>,
    /// The end of each range by its start. No two overlap.
    deleted_ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Writes<'a> {
    fn range_before(&self, bound: Bound<&[u8]>) -> Option<(&'a [u8], &'a [u8])> {
        self.deleted_ranges.range::<[u8], _>((Bound::Unbounded, bound)).next_back().map(|(start, end)| (*start, *end))
    }

    fn put(&mut self, key: &'a [u8]) -> Result<(), EtcdError> {
        let is_in_range = self.range_before(Bound::Included(key)).is_some_and(|(_, end)| key < end);
        refuse(is_in_range || self.deleted_keys.contains(key) || !self.put.insert(key), EtcdError::DuplicateKey)
    }

    fn delete_range(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        if end <= start {
            return;
        }
        while let Some(other) = self.range_before(Bound::Excluded(end)).filter(|other| start < other.1) {
            self.deleted_ranges.remove(other.0);
            (start, end) = (start.min(other.0), end.max(other.1));
        }
        self.deleted_ranges.insert(start, end);
    }
}

/// Refuses a branch that puts a key twice, or puts and deletes it. Like etcd, it overlooks a deletion without an end, and
/// one in a later nested transaction than the put. Such operations take effect in their order.
fn writes(branch: &[RequestOp]) -> Result<Writes<'_>, EtcdError> {
    let mut all = Writes::default();
    let operations = || branch.iter().filter_map(|operation| operation.request.as_ref());
    for operation in operations() {
        let Operation::RequestDeleteRange(delete) = operation else { continue };
        if delete.range_end.is_empty() {
            all.deleted_keys.insert(&delete.key);
        }
        all.delete_range(&delete.key, &delete.range_end);
    }
    for operation in operations() {
        let Operation::RequestTxn(nested) = operation else { continue };
        let (success, failure) = (writes(&nested.success)?, writes(&nested.failure)?);
        success.put.union(&failure.put).try_for_each(|key| all.put(key))?;
        for inner in [success, failure] {
            all.deleted_keys.extend(inner.deleted_keys);
            inner.deleted_ranges.into_iter().for_each(|(start, end)| all.delete_range(start, end));
        }
    }
    for operation in operations() {
        let Operation::RequestPut(put) = operation else { continue };
        all.put(&put.key)?;
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use understudy_etcd_api::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use super::*;

    fn put(key: impl Into<bytes::Bytes>) -> RequestOp {
        RequestOp { request: Some(Operation::RequestPut(PutRequest { key: key.into(), ..PutRequest::default() })) }
    }

    fn delete(key: &'static str, end: &'static str) -> RequestOp {
        let delete = DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false };
        RequestOp { request: Some(Operation::RequestDeleteRange(delete)) }
    }

    fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        RequestOp { request: Some(Operation::RequestTxn(TxnRequest { compare: Vec::new(), success, failure })) }
    }

    fn check(failure: Vec<RequestOp>) -> Result<(), EtcdError> {
        txn(&TxnRequest { failure, ..TxnRequest::default() })
    }

    #[test]
    fn a_branch_writes_a_key_only_once() {
        let refused = [
            vec![put("a"), put("a")],
            vec![put("a"), delete("a", "")],
            vec![delete("a", "z"), delete("b", "c"), put("d")],
            vec![delete("b", "c"), delete("e", "g"), delete("a", "f"), put("f")],
            vec![put("a"), nested(vec![], vec![put("a")])],
            vec![put("b"), nested(vec![delete("a", "c")], vec![])],
            vec![nested(vec![put("a"), put("a")], vec![])],
        ];
        for branch in refused {
            assert_eq!(check(branch.clone()), Err(EtcdError::DuplicateKey), "{branch:?}");
        }
        let accepted = [
            vec![delete("a", "c"), delete("b", ""), delete("d", "e"), put("c")],
            vec![nested(vec![put("a"), put("b")], vec![put("a"), delete("b", "")])],
            vec![delete("a", "\0"), put("b")],
        ];
        for branch in accepted {
            assert_eq!(check(branch.clone()), Ok(()), "{branch:?}");
        }
    }

    #[test]
    fn operations_and_nesting_are_limited() {
        let puts = |count: usize| (0..count).map(|number| put(number.to_string())).collect::<Vec<_>>();
        assert_eq!(check(puts(ETCD_OPERATIONS_MAX)), Ok(()));
        assert_eq!(check(vec![nested(puts(ETCD_OPERATIONS_MAX), vec![])]), Err(EtcdError::TooManyOps));
        let deep = |depth: usize| (1..depth).fold(vec![put("a")], |inner, _| vec![nested(inner, vec![])]);
        assert_eq!(check(deep(TXN_DEPTH_MAX)), Ok(()));
        assert_eq!(check(deep(TXN_DEPTH_MAX + 1)), Err(EtcdError::TooManyOps));
    }
}
