//! A resync: a subscription copies its keys again, over the data that is here.
//!
//! The pages are merged like those of a first copy. That alone would keep what the source has undone, or has deleted and
//! forgotten. So the source also prevails over a later version here, but only if it is known to have had that version
//! (INV-REPAIR): the version came from the source, or the source has a [`Receipt`] for it. In doubt, the version stays,
//! unless an operator has chosen [`OwnWrites::Discard`].
//!
//! Such a removal is not a write of this cluster. It leaves no tombstone, and subscribers get it with a stamp that never
//! wins, so they only count it.

use std::collections::BTreeMap;

use bytes::Bytes;
use understudy_store::KeySet;
use understudy_types::{Lsn, Position, SystemId, WatchExt};

use crate::engine::Engine;
use crate::error::ReadError;
use crate::logical::Part;
use crate::logical::merge::KeyChange;
use crate::logical::subscriptions::{FirstCopy, SubscriptionState};

/// What a completed page may need in a record. It fits into the smallest segment, and rarely cuts a page of the source.
const PAGE_BYTES_MAX: u64 = 640 << 10;

/// The last resync of a subscription. Both LSNs are of this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resync {
    /// Later versions are only merged, because a page may have been read before the source had them.
    pub began: Lsn,
    /// The source may have lost copied versions up to here, and they are to stay, also in later resyncs.
    pub kept_until: Lsn,
    /// See [`OwnWrites::Discard`].
    pub source_wins: bool,
}

/// What a resync does with versions that its source is not known to have had.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnWrites {
    /// Only in resyncs that releases before 0.3.0 have stored.
    Keep,
    KeepAndReport,
    /// Keys with a lease stay and are reported, because they may be locks that clients of this cluster hold.
    Discard,
}

/// What a resync does with copied versions that the source no longer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LostWrites {
    Keep,
    /// Also those that an earlier resync has kept.
    Discard,
}

/// The source subscribes to these keys of the subscriber, and had merged them up to this position when it read a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    pub keys: KeySet,
    pub position: Position,
}

impl Receipt {
    /// A later timeline may have used the LSNs again that a failover has lost.
    pub(crate) fn covers(&self, key: &[u8], version: Position) -> bool {
        version.timeline <= self.position.timeline && version.lsn <= self.position.lsn && self.keys.contains(key)
    }
}

/// What is known about a version here that differs from the source's page.
pub(crate) struct Evidence {
    pub written: Lsn,
    /// It came from the source.
    pub is_copy: bool,
    pub has_receipt: bool,
    pub has_lease: bool,
}

impl Resync {
    /// Whether the state of the source replaces the version, whatever their stamps say.
    pub(crate) fn yields(self, evidence: &Evidence, source_has_key: bool) -> bool {
        if evidence.written > self.began {
            false
        } else if self.source_wins && !evidence.has_lease {
            true
        } else if evidence.is_copy {
            // A receipt proves nothing here, because a source is not sent its own writes.
            evidence.written > self.kept_until
        } else {
            evidence.has_receipt && !source_has_key
        }
    }
}

impl Engine {
    /// What this cluster had merged from `subscriber` at `at`. Blocks on IO.
    pub fn receipts(&self, subscriber: SystemId, at: Lsn) -> Result<Vec<Receipt>, ReadError> {
        let catalog = self.shared().catalog.get();
        let mut receipts = Vec::new();
        for subscription in catalog.subscriptions.values() {
            if subscription.source != subscriber || subscription.state == SubscriptionState::Restored {
                continue;
            }
            if let Some(progress) = self.progress(subscription.id, at)?
                && matches!(progress.cursor.copy, FirstCopy::Done(_))
            {
                receipts.push(Receipt { keys: subscription.keys.clone(), position: progress.cursor.position });
            }
        }
        Ok(receipts)
    }

    /// Adds to the source's `page` from `start` on that it lacks the other keys and tombstones of this cluster. The result
    /// fits into one commit, so it may end earlier than the page. Blocks on IO.
    pub fn complete_page(
        &self,
        keys: &KeySet,
        start: &Bytes,
        page: Part<KeyChange, Bytes>,
        at: Lsn,
    ) -> Result<Part<KeyChange, Bytes>, ReadError> {
        let local = self.copy_page(keys, start, at)?;
        let end = page.next.into_iter().chain(local.next).min();

        let mut changes = BTreeMap::new();
        for change in local.items.into_iter().map(|it| KeyChange::absent(it.key)).chain(page.items) {
            if end.as_ref().is_none_or(|end| change.key < *end) {
                changes.insert(change.key.clone(), change);
            }
        }

        let mut items = Vec::new();
        let mut bytes = 0;
        for (key, change) in changes {
            bytes += change.record_bytes_max();
            if bytes > PAGE_BYTES_MAX && !items.is_empty() {
                return Ok(Part { items, next: Some(key) });
            }
            items.push(change);
        }
        Ok(Part { items, next: end })
    }
}

#[cfg(test)]
mod tests {
    use understudy_store::KeyRange;
    use understudy_types::TimelineId;

    use super::*;

    #[test]
    fn a_source_that_wins_spares_locks_and_later_writes() {
        let resync = Resync { began: Lsn::new(5), kept_until: Lsn::INVALID, source_wins: true };
        let own = |lsn, has_lease| Evidence { written: Lsn::new(lsn), is_copy: false, has_receipt: false, has_lease };
        assert!(resync.yields(&own(5, false), false));
        assert!(!resync.yields(&own(5, true), false));
        assert!(!resync.yields(&own(6, false), false));
    }

    #[test]
    fn a_receipt_covers_neither_other_keys_nor_an_lsn_that_was_used_again() {
        let at = |timeline, lsn| Position::new(TimelineId::new(timeline), Lsn::new(lsn));
        let receipt = Receipt { keys: KeySet::new(&[KeyRange::prefix("a".into())]), position: at(2, 50) };
        assert!(receipt.covers(b"a", at(1, 10)));
        assert!(receipt.covers(b"a", at(2, 50)));
        assert!(!receipt.covers(b"a", at(2, 51)));
        assert!(!receipt.covers(b"a", at(3, 40)));
        assert!(!receipt.covers(b"b", at(1, 10)));
    }
}
