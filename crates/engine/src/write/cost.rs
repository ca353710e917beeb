//! What a write asks of the store.

use bytes::Bytes;
use understudy_rules::writes::cost;
use understudy_types::limits::COMMIT_OPERATIONS_MAX;
use understudy_wal::Op;

use crate::logical::subscriptions::SubscriptionAction;
use crate::txn::{Step, Txn, TxnSize};
use crate::write::request::Action;

/// A guess at the keys that the deletion of a range without a limit finds.
const UNLIMITED_RANGE_KEYS: u64 = 100;
/// A request shows neither the headers of its record nor the lookups of system keys. Differences of that size are not charged.
const EXCESS_MIN: u64 = 4 << 10;

pub(crate) fn of_request(action: &Action, size: TxnSize) -> u64 {
    let mut found_keys = 0_u64;
    for step in action.txn().into_iter().flat_map(|txn| txn.all_steps()) {
        if let Step::DeleteRange { keys, limit, .. } = step
            && keys.as_single().is_none()
        {
            found_keys = found_keys.saturating_add(limit.unwrap_or(UNLIMITED_RANGE_KEYS));
        }
    }
    cost(size.bytes, size.parts + found_keys.min(COMMIT_OPERATIONS_MAX as u64) as usize)
}

/// What a write has cost beyond the estimate from its request, as when it has read a range or revoked a lease with many keys.
pub(crate) fn excess(estimate: u64, record_bytes: usize, keys_read: usize) -> Option<u64> {
    cost(record_bytes, keys_read).checked_sub(estimate).filter(|excess| *excess >= EXCESS_MIN.max(estimate))
}

/// Adds the users' keys that the action names. They are copied, because a read may outlast the memory of its request.
pub(crate) fn add_named_keys(action: &Action, keys: &mut Vec<Bytes>) {
    let add = |key: &Bytes| keys.push(Bytes::copy_from_slice(key));
    match action {
        Action::Commit(commit) => {
            commit.ops.iter().map(Op::key).chain(commit.preconditions.iter().map(|it| &it.key)).for_each(add);
        }
        Action::Txn(txn) | Action::Prepare { txn, .. } => keys_of_txn(txn).for_each(add),
        Action::Merge(merge) => merge.changes.iter().map(|change| &change.key).for_each(add),
        Action::Revert(revert) => revert.keys.iter().map(|old| &old.key).for_each(add),
        Action::Subscription(_, action) => {
            if let SubscriptionAction::Expire { keys: expiring, .. } = &**action {
                expiring.iter().map(|(key, _)| key).for_each(add);
            }
        }
        Action::Grant { .. }
        | Action::KeepAlive(_)
        | Action::Revoke(_)
        | Action::Finish { .. }
        | Action::Slot(..)
        | Action::Sweep { .. }
        | Action::Revisions(_) => {}
    }
}

fn keys_of_txn(txn: &Txn) -> impl Iterator<Item = &Bytes> {
    let of_steps = txn.all_steps().filter_map(|step| match step {
        Step::Get { key } | Step::Put { key, .. } | Step::Delete { key, .. } | Step::Increment { key, .. } => Some(key),
        Step::Range { keys, .. } | Step::DeleteRange { keys, .. } => keys.as_single(),
        Step::Txn(_) => None,
    });
    txn.all_compares().filter_map(|compare| compare.keys.as_single()).chain(of_steps)
}
