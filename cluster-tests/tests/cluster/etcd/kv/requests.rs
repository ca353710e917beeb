//! Random requests. The same seed gives the same requests for each server, with that server's revisions.
//!
//! They avoid what etcd leaves unspecified or gets wrong, and the differences that docs/guide/etcd.md lists.

use bytes::Bytes;
use understudy_etcd_api::etcdserverpb::compare::TargetUnion;
use understudy_etcd_api::etcdserverpb::request_op::Request as Operation;
use understudy_etcd_api::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use understudy_testkit::random::Random;

/// etcd's sort is stable only for up to 12 keys.
const KEYS: [&str; 9] = ["a", "a\0", "a/1", "a/2", "b", "b/1", "c", "d", "e"];
const VALUES: [&str; 4] = ["", "x", "xy", "y"];
const FUTURE: i64 = 1 << 50;

#[derive(Debug, Clone)]
pub enum Request {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(i64),
    Grant(i64),
    Revoke(i64),
    KeepAlive(i64),
    TimeToLive(i64),
    Leases,
    Watch(WatchCreateRequest),
}

pub struct Requests<'a> {
    pub random: Random,
    /// The revision after each change so far.
    pub revisions: &'a [i64],
    /// The index of the compacted one.
    pub compacted: Option<usize>,
}

impl Requests<'_> {
    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn below(&mut self, count: usize) -> usize {
        self.random.pick(&Vec::from_iter(0..count))
    }

    fn key(&mut self) -> Bytes {
        if self.one_in(150) { Bytes::new() } else { self.random.pick(&KEYS).into() }
    }

    fn end(&mut self) -> Bytes {
        self.random.pick(&["", "", "\0", "a0", "b", "c", "z", "z"]).into()
    }

    fn lease(&mut self) -> i64 {
        self.random.pick(&[1, 2, 3])
    }

    /// The index of a recent revision.
    fn recent(&mut self) -> usize {
        (self.revisions.len() - 1).saturating_sub(self.random.pick(&[0, 0, 1, 2, 3, 5, 8, 13, 21]))
    }

    /// Any revision, also a compacted or future one.
    fn revision(&mut self) -> i64 {
        let recent = self.revisions[self.recent()];
        self.random.pick(&[recent, recent, recent, recent, recent, 0, -1, FUTURE])
    }

    fn sometimes_revision(&mut self) -> i64 {
        if self.one_in(7) { self.revision() } else { 0 }
    }

    fn range(&mut self, is_in_txn: bool) -> RangeRequest {
        let (sort_order, sort_target) = (self.random.pick(&[0, 0, 1, 2]), self.random.pick(&[0, 0, 0, 1, 2, 3, 4]));
        // With a target but no order, etcd sorts only the first keys.
        let limit = if sort_order == 0 && sort_target != 0 { 0 } else { self.random.pick(&[0, 0, 1, 2, 4, -1]) };
        let revision = match (self.one_in(4), is_in_txn) {
            (false, _) => 0,
            (true, false) => self.revision(),
            (true, true) => self.revisions[self.recent().max(self.compacted.unwrap_or(0))],
        };
        RangeRequest {
            key: self.key(),
            range_end: self.end(),
            limit,
            revision,
            sort_order,
            sort_target,
            serializable: self.one_in(3),
            keys_only: self.one_in(4),
            count_only: self.one_in(8),
            min_mod_revision: self.sometimes_revision(),
            max_mod_revision: self.sometimes_revision(),
            min_create_revision: self.sometimes_revision(),
            max_create_revision: self.sometimes_revision(),
        }
    }

    fn put(&mut self) -> PutRequest {
        let (ignore_value, ignore_lease) = (self.one_in(10), self.one_in(10));
        // A missing key and a missing lease are reported in either order.
        let has_lease = !ignore_value && self.one_in(if ignore_lease { 12 } else { 5 });
        PutRequest {
            key: self.key(),
            value: if ignore_value && !self.one_in(8) { Bytes::new() } else { self.random.pick(&VALUES).into() },
            lease: if has_lease { self.lease() } else { 0 },
            prev_kv: self.one_in(2),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self, is_in_txn: bool) -> DeleteRangeRequest {
        let range_end = if self.one_in(3) { self.end() } else { Bytes::new() };
        // etcd lets a transaction put a key and delete it by a range without an end, and then sends both events.
        let range_end = if is_in_txn && range_end == "\0" { "z".into() } else { range_end };
        DeleteRangeRequest { key: self.key(), range_end, prev_kv: self.one_in(2) }
    }

    fn compare(&mut self) -> Compare {
        let target = self.random.pick(&[0, 1, 2, 3, 4]);
        let operand = match if self.one_in(15) { self.random.pick(&[0, 1, 2, 3, 4, 5]) } else { target } {
            0 => Some(TargetUnion::Version(self.random.pick(&[-1, 0, 0, 1, 2, 3]))),
            1 => Some(TargetUnion::CreateRevision(self.revision())),
            2 => Some(TargetUnion::ModRevision(self.revision())),
            3 => Some(TargetUnion::Value(self.random.pick(&VALUES).into())),
            4 => Some(TargetUnion::Lease(self.random.pick(&[-1, 0, 0, 1, 2]))),
            _ => None,
        };
        let (result, range_end) =
            (self.random.pick(&[0, 1, 2, 3]), if self.one_in(3) { self.end() } else { Bytes::new() });
        Compare { result, target, key: self.key(), range_end, target_union: operand }
    }

    /// A branch has at most one nested transaction, because etcd does not check siblings fully for duplicate keys.
    fn branch(&mut self, depth: usize, can_write: bool) -> Vec<RequestOp> {
        let mut operations = Vec::new();
        for _ in 0..self.below(4) {
            operations.push(match if can_write { self.below(7) } else { 0 } {
                0..=2 => Operation::RequestRange(self.range(true)),
                3..=5 => Operation::RequestPut(self.put()),
                _ => Operation::RequestDeleteRange(self.delete(true)),
            });
        }
        if depth < 3 && self.one_in(4) {
            let index = self.below(operations.len() + 1);
            operations.insert(index, Operation::RequestTxn(self.txn(depth + 1, can_write)));
        }
        operations.into_iter().map(|operation| RequestOp { request: Some(operation) }).collect()
    }

    fn txn(&mut self, depth: usize, can_write: bool) -> TxnRequest {
        let compare = (0..self.random.pick(&[0, 1, 1, 1, 2])).map(|_| self.compare()).collect();
        TxnRequest { compare, success: self.branch(depth, can_write), failure: self.branch(depth, can_write) }
    }

    /// The range always includes the key by which the test finds the end of the events.
    fn watch(&mut self) -> WatchCreateRequest {
        // At exactly the compacted revision, etcd has lost deletions and previous values.
        let start = Some(self.recent()).filter(|index| Some(*index) != self.compacted);
        WatchCreateRequest {
            key: self.random.pick(&KEYS[..6]).into(),
            range_end: self.random.pick(&["\0", "\x7F"]).into(),
            start_revision: start.filter(|_| !self.one_in(3)).map_or(0, |index| self.revisions[index]),
            filters: self.random.pick(&[None, None, Some(0), Some(1)]).into_iter().collect(),
            prev_kv: self.one_in(2),
            ..WatchCreateRequest::default()
        }
    }

    pub fn draw(&mut self) -> Request {
        match self.below(100) {
            0..25 => Request::Range(self.range(false)),
            25..45 => Request::Put(self.put()),
            45..50 => Request::Delete(self.delete(false)),
            50..76 => Request::Txn(self.txn(1, true)),
            76..82 => Request::Txn(self.txn(1, false)),
            82..84 => {
                let recent = self.revisions[self.recent()];
                Request::Compact(self.random.pick(&[recent, recent, recent, -1, FUTURE]))
            }
            84..89 => Request::Grant(self.lease()),
            89..91 => Request::Revoke(self.lease()),
            91..93 => Request::KeepAlive(self.lease()),
            93..96 => Request::TimeToLive(self.lease()),
            96 => Request::Leases,
            _ => Request::Watch(self.watch()),
        }
    }
}
