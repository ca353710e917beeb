//! Commits that are appended but not visible yet: what the sequencer must know beyond the store.
//!
//! A commit stays here from its append until the sequencer has seen a visible LSN at or above its end. The store
//! contains the commit before that LSN is published. So the latest state of a key is always either here, or in the
//! store at the visible LSN that the sequencer has seen. No commit is missed while it moves from one to the other.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use understudy_store::UsedRequest;
use understudy_types::{Lsn, Position, RequestId};
use understudy_wal::{CommitRecord, Op, ops_digest};

/// The latest pending write to a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingKey {
    pub version: Position,
    /// `None` if the key was deleted.
    pub value: Option<Bytes>,
}

#[derive(Debug)]
struct PendingCommit {
    lsn: Lsn,
    keys: Vec<Bytes>,
    request_id: Option<RequestId>,
}

#[derive(Debug, Default)]
pub(crate) struct Pending {
    /// In LSN order.
    commits: VecDeque<PendingCommit>,
    keys: HashMap<Bytes, PendingKey>,
    requests: HashMap<RequestId, UsedRequest>,
    /// Operations of all commits, plus one for each commit.
    operations: usize,
}

impl Pending {
    /// Adds a commit, which must end above all others.
    pub(crate) fn add(&mut self, version: Position, commit: &CommitRecord) {
        assert!(self.commits.back().is_none_or(|last| last.lsn < version.lsn), "commits are appended in LSN order");
        let mut keys = Vec::with_capacity(commit.ops.len());
        // The bytes are copied, because they would keep the much larger receive buffer of their request alive.
        for op in &commit.ops {
            let value = match op {
                Op::Put { value, .. } => Some(Bytes::copy_from_slice(value)),
                Op::Delete { .. } => None,
            };
            let key = Bytes::copy_from_slice(op.key());
            keys.push(key.clone());
            self.keys.insert(key, PendingKey { version, value });
        }
        if let Some(id) = commit.request_id {
            let used = UsedRequest { position: version, digest: Some(ops_digest(&commit.ops)) };
            self.requests.insert(id, used);
        }
        self.operations += 1 + commit.ops.len();
        self.commits.push_back(PendingCommit { lsn: version.lsn, keys, request_id: commit.request_id });
    }

    pub(crate) fn prune(&mut self, visible: Lsn) {
        while self.commits.front().is_some_and(|first| first.lsn <= visible) {
            let Some(commit) = self.commits.pop_front() else { return };
            self.operations -= 1 + commit.keys.len();
            for key in commit.keys {
                // A later commit may have written the key again.
                if self.keys.get(&key).is_some_and(|pending| pending.version.lsn <= visible) {
                    self.keys.remove(&key);
                }
            }
            if let Some(id) = commit.request_id {
                self.requests.remove(&id);
            }
        }
    }

    /// The latest pending write to `key`; `None` if no pending commit wrote it.
    pub(crate) fn key(&self, key: &Bytes) -> Option<&PendingKey> {
        self.keys.get(key)
    }

    pub(crate) fn request(&self, id: &RequestId) -> Option<UsedRequest> {
        self.requests.get(id).copied()
    }

    /// Number of pending operations, plus one for each commit.
    pub(crate) fn operations(&self) -> usize {
        self.operations
    }
}

#[cfg(test)]
mod tests {
    use understudy_types::TimelineId;

    use super::*;

    fn at(lsn: u64) -> Position {
        Position::new(TimelineId::FIRST, Lsn::new(lsn))
    }

    fn put(key: &'static str, value: &'static str) -> Op {
        Op::Put { key: key.into(), value: value.into() }
    }

    fn value_of(pending: &Pending, key: &'static str) -> Option<Option<Bytes>> {
        pending.key(&key.into()).map(|pending| pending.value.clone())
    }

    #[test]
    fn a_pending_commit_does_not_keep_its_receive_buffer() {
        let buffer = Bytes::from(vec![7; 8 << 10]);
        let ops = vec![Op::Put { key: buffer.slice(..1), value: buffer.slice(1..3) }];
        let mut pending = Pending::default();
        pending.add(at(10), &CommitRecord { request_id: None, ops });
        assert!(buffer.is_unique());
    }

    #[test]
    fn the_latest_pending_write_counts_until_it_is_visible() {
        let id = RequestId::new([1; 16]);
        let mut pending = Pending::default();
        pending.add(at(10), &CommitRecord { request_id: Some(id), ops: vec![put("a", "1"), put("b", "1")] });
        let ops = vec![put("a", "2"), Op::Delete { key: "a".into() }];
        pending.add(at(20), &CommitRecord { request_id: None, ops });
        assert_eq!(value_of(&pending, "a"), Some(None));
        assert_eq!(value_of(&pending, "b"), Some(Some("1".into())));
        assert_eq!(pending.request(&id).map(|used| used.position), Some(at(10)));
        pending.prune(Lsn::new(9));
        assert_eq!((pending.commits.len(), pending.operations()), (2, 6));
        pending.prune(Lsn::new(10));
        assert_eq!(value_of(&pending, "a"), Some(None), "written again by the commit at 20");
        assert_eq!(value_of(&pending, "b"), None);
        assert_eq!(pending.request(&id), None);
        pending.prune(Lsn::new(20));
        assert_eq!((pending.operations(), pending.keys.len(), pending.requests.len()), (0, 0, 0));
    }
}
