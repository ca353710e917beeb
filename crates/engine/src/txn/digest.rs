//! The digest of a request, for checking that a repeated request id comes with the same request.
//!
//! Stores keep digests, so the bytes that are hashed here must stay the same in every version.

use std::time::Duration;

use understudy_store::{KeyRange, KeySet, Order, Values};
use understudy_wal::ops_digest;

use crate::logical::slots::SlotAction;
use crate::logical::subscriptions::SubscriptionAction;
use crate::tables::millis_rounded_up;
use crate::txn::{Compare, Lifetime, PutMode, Step, Target, Txn};
use crate::write::request::Action;

pub(crate) fn digest(action: &Action) -> u64 {
    let mut digest = Digest(blake3::Hasher::new());
    match action {
        // Standbys compute the same digest from a record that has none.
        Action::Commit(commit) => return ops_digest(&commit.ops),
        Action::Txn(txn) => digest.add(1, &[], &[]).txn(txn),
        Action::Grant { lease, ttl } => digest.add(2, &[], &[lease.get(), millis_rounded_up(*ttl)]),
        Action::KeepAlive(lease) => digest.add(3, &[], &[lease.get()]),
        Action::Revoke(lease) => digest.add(4, &[], &[lease.get()]),
        Action::Prepare { id, txn } => digest.add(5, &[id.as_str().as_bytes()], &[]).txn(txn),
        Action::Finish { id, commit } => digest.add(6, &[id.as_str().as_bytes()], &[u64::from(*commit)]),
        Action::Slot(name, action) => digest.add(7, &[name.as_str().as_bytes()], &[]).slot(action),
        Action::Subscription(name, action) => digest.add(8, &[name.as_str().as_bytes()], &[]).subscription(action),
        Action::Revert(revert) => {
            let head = digest.add(70, &[], &[revert.checked.get()]);
            revert.keys.iter().fold(head, |digest, old| digest.add(71, &[&old.key], &[]))
        }
        // These can be repeated without a request id.
        Action::Merge(_) | Action::Sweep { .. } | Action::Revisions(_) => digest.add(9, &[], &[]),
    };
    u64::from_le_bytes(*digest.0.finalize().as_bytes().first_chunk().expect("32 bytes"))
}

struct Digest(blake3::Hasher);

impl Digest {
    /// The tag determines how many texts and numbers follow.
    fn add(&mut self, tag: u8, texts: &[&[u8]], numbers: &[u64]) -> &mut Self {
        self.0.update(&[tag]);
        for text in texts {
            self.0.update(&(text.len() as u64).to_le_bytes()).update(text);
        }
        for number in numbers {
            self.0.update(&number.to_le_bytes());
        }
        self
    }

    fn txn(&mut self, Txn { compares, then, otherwise }: &Txn) -> &mut Self {
        self.add(10, &[], &[compares.len() as u64, then.len() as u64, otherwise.len() as u64]);
        for compare in compares {
            self.compare(compare);
        }
        for step in then.iter().chain(otherwise) {
            self.step(step);
        }
        self
    }

    fn range(&mut self, KeyRange { start, end }: &KeyRange) -> &mut Self {
        match end {
            Some(end) => self.add(11, &[start, end], &[]),
            None => self.add(12, &[start], &[]),
        }
    }

    fn key_set(&mut self, keys: &KeySet) -> &mut Self {
        keys.iter().fold(self, Self::range)
    }

    fn slot(&mut self, action: &SlotAction) -> &mut Self {
        match action {
            SlotAction::Create { slot, .. } | SlotAction::CreateOwn { slot, .. } => {
                let subscriber = slot.subscriber.unwrap_or_default().get();
                let head = self.add(50, &[], &[slot.is_temporary.into(), subscriber]);
                let head = slot.owner.iter().fold(head, |head, it| head.add(55, &[it.user.as_bytes()], &[it.user_id]));
                slot.keys.iter().fold(head, Self::key_set)
            }
            SlotAction::Advance { position, .. } => self.add(51, &[], &[position.lsn.get()]),
            SlotAction::Lose { .. } => self.add(52, &[], &[]),
            SlotAction::Adopt(_) => self.add(56, &[], &[]),
            SlotAction::Replace(_) => self.add(54, &[], &[]),
            SlotAction::Drop | SlotAction::DropOwn(_) => self.add(53, &[], &[]),
        }
    }

    /// Leaves out what the server adds to a client's request, which may differ in a retry.
    fn subscription(&mut self, action: &SubscriptionAction) -> &mut Self {
        match action {
            SubscriptionAction::Create { subscription, .. } => self.add(60, &[], &[]).key_set(&subscription.keys),
            SubscriptionAction::Change { .. } => self.add(61, &[], &[]),
            SubscriptionAction::Drop { .. } => self.add(62, &[], &[]),
            SubscriptionAction::Resync { .. } => self.add(63, &[], &[]),
            SubscriptionAction::Expire { .. } => self.add(64, &[], &[]),
        }
    }

    fn compare(&mut self, Compare { keys, relation, target }: &Compare) -> &mut Self {
        self.range(keys).add(13, &[], &[*relation as u64]);
        match target {
            Target::Value(value) => self.add(20, &[value], &[]),
            Target::Number(number) => self.add(21, &[], &[number.cast_unsigned()]),
            Target::Version(version) => self.add(22, &[], &[version.timeline.get().into(), version.lsn.get()]),
            Target::Created(lsn) => self.add(23, &[], &[lsn.get()]),
            Target::Writes(writes) => self.add(24, &[], &[*writes]),
            Target::Lease(lease) => self.add(25, &[], &[lease.get()]),
            Target::Exists(exists) => self.add(26, &[], &[u64::from(*exists)]),
            Target::KeyCount(count) => self.add(27, &[], &[*count]),
            Target::Modified(lsn) => self.add(28, &[], &[lsn.get()]),
        }
    }

    fn step(&mut self, step: &Step) -> &mut Self {
        match step {
            Step::Get { key } => self.add(40, &[key], &[]),
            Step::Range { keys, limit, order, values, count_only } => {
                let [reverse, keys_only, count_only] =
                    [*order == Order::Descending, *values == Values::Omit, *count_only].map(u64::from);
                self.add(41, &[], &[limit.unwrap_or(u64::MAX), reverse, keys_only, count_only]).range(keys)
            }
            Step::Put { key, value, lifetime, previous, mode } => {
                if *mode != PutMode::Any {
                    self.add(46, &[], &[*mode as u64]);
                }
                let (kind, number) = match lifetime {
                    Lifetime::Unlimited => (0, 0),
                    Lifetime::Ttl(ttl) => (1, millis_rounded_up(*ttl)),
                    Lifetime::Lease(lease) => (2, lease.get()),
                    Lifetime::Unchanged => (3, 0),
                };
                self.add(42, &[key, value], &[kind, number, u64::from(*previous)])
            }
            Step::Delete { key, previous } => self.add(43, &[key], &[u64::from(*previous)]),
            Step::DeleteRange { keys, limit, previous } => {
                self.add(44, &[], &[limit.unwrap_or(u64::MAX), u64::from(*previous)]).range(keys)
            }
            Step::Increment { key, by, ttl } => {
                self.add(45, &[key], &[by.cast_unsigned(), millis_rounded_up(ttl.unwrap_or(Duration::ZERO))])
            }
            Step::Txn(txn) => self.txn(txn),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_never_changes_and_separates_fields() {
        let of = |then, otherwise| digest(&Action::Txn(Txn { compares: Vec::new(), then, otherwise }.into()));
        let put = of(vec![Step::put("a", "bc")], Vec::new());
        assert_eq!(put, 0x28D9_2B96_2555_B0DE);
        assert_ne!(put, of(vec![Step::put("ab", "c")], Vec::new()));
        assert_ne!(put, of(Vec::new(), vec![Step::put("a", "bc")]));
    }
}
