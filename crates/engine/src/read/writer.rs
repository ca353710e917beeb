//! Who has made a commit, as its writes to the hidden tables show.

use std::collections::HashSet;

use bytes::Bytes;
use understudy_types::lock_protocol::is_lock_key;
use understudy_types::{Lsn, SubscriptionId};
use understudy_wal::{CommitRecord, Op};

use crate::tables;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Writer {
    Client,
    Expiry,
    Subscription(SubscriptionId),
    /// With [`crate::OldState::before`] for each write, in their order.
    Undo(Vec<Lsn>),
}

impl Writer {
    /// For a commit that changes keys of the users.
    pub fn of(commit: &CommitRecord) -> Self {
        let mut has_clock = false;
        for op in &commit.system {
            if let Some(id) = tables::subscription_of(op.key()) {
                return Self::Subscription(id);
            }
            if *op.key() == tables::LAST_UNDO_KEY {
                let (numbers, _) = op.value().as_chunks();
                return Self::Undo(numbers.iter().map(|bytes| Lsn::new(u64::from_le_bytes(*bytes))).collect());
            }
            if tables::global_id_of(op.key()).is_some() {
                return Self::Client;
            }
            has_clock |= *op.key() == tables::CLOCK_KEY;
        }

        // A client stores the clock only with a new deadline.
        let is_unasked = commit.request_id.is_none() && commit.user.is_empty();
        let only_deletes = commit.ops.iter().all(|op| matches!(op, Op::Delete { .. }));
        if has_clock && is_unasked && only_deletes { Self::Expiry } else { Self::Client }
    }
}

/// For a commit that changes keys of the users: whether it deletes them because their lease was revoked or has expired.
pub fn ends_lease(commit: &CommitRecord) -> bool {
    commit.system.iter().any(|op| tables::lease_of(op.key()).is_some())
}

/// The keys of a commit that belong to a lock or an election, before the commit or after it.
pub fn lock_keys(commit: &CommitRecord) -> HashSet<Bytes> {
    let moved = commit.system.iter().filter_map(|op| tables::attachment(op.key()));
    let written = commit.ops.iter().filter_map(|op| match op {
        Op::Put { key, meta, .. } => Some((meta.lease()?, key.clone())),
        Op::Delete { .. } => None,
    });
    moved.chain(written).filter(|(lease, key)| is_lock_key(key, *lease)).map(|(_, key)| key).collect()
}
