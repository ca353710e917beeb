//! The reads of logical replication: what a slot sends, and what is stored about a subscription. All of them block on IO.

pub(crate) mod catalog;
pub(crate) mod handover;
pub(crate) mod merge;
pub(crate) mod resync;
pub(crate) mod slots;
pub(crate) mod stamps;
pub(crate) mod subscriptions;
pub(crate) mod tally;

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;

use bytes::Bytes;
use understudy_store::{KeyRange, KeySet, PageLimit, Scan, Space, Values};
use understudy_types::limits::CONFLICTS_MAX;
use understudy_types::{Lsn, Position, SubscriptionId, SystemId, WatchExt};
use understudy_wal::{CommitRecord, KeyMeta, Op, Record, Stamp};

use crate::engine::Engine;
use crate::error::ReadError;
use crate::logical::merge::{Conflict, KeyChange};
use crate::logical::subscriptions::SubscriptionProgress;
use crate::logical::tally::Tally;
use crate::read::changes::ChangesError;
use crate::tables;
use crate::write::overlay::{OverlayError, Visit};

/// A page of keys, and as much of deletions, fit into a commit of the smallest segment. So does one value that the
/// subscriber could store at all.
const COPY_PAGE: PageLimit = PageLimit { entries_max: 2_000, bytes_max: 128 << 10 };
const CONFLICT_PAGE_BYTES: usize = 1 << 20;
const SWEEP_KEYS_MAX: usize = 1_000;
const SWEEP_BYTES_MAX: usize = 128 << 10;
const SWEEP_PAGES_MAX: usize = 8;

/// The changes of a slot's keys in one commit: at least one, and each key once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotCommit {
    pub position: Position,
    pub time_us: i64,
    pub changes: Vec<KeyChange>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotChanges {
    pub commits: Vec<SlotCommit>,
    /// The start of the first record that was read. It is below the requested LSN if that lies within a record.
    pub start: Lsn,
    /// The end of the last one.
    pub end: Position,
}

/// A part of a longer result. It may be empty although `next` is set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part<T, Next> {
    pub items: Vec<T>,
    /// Where the next part begins.
    pub next: Option<Next>,
}

impl Engine {
    /// Like [`Engine::changes`], for a logical slot. A `subscriber` also gets deletions that came from a third cluster and
    /// found no key here, because it may have that key.
    ///
    /// It does not get its own writes back, except deletions that came around a ring. It may have forgotten those, and this
    /// cluster has just sent it the older write that they delete.
    pub fn slot_changes(
        &self,
        keys: &KeySet,
        subscriber: Option<SystemId>,
        after: Lsn,
        bytes_max: usize,
    ) -> Result<Option<SlotChanges>, ChangesError> {
        let records = self.records_after(after, bytes_max)?;
        let Some((first, last)) = records.first().zip(records.last()) else { return Ok(None) };
        let (start, end) = (first.start, last.position());
        let catalog = self.shared().catalog.get();
        let is_both_ways = |key: &[u8]| {
            catalog.subscriptions.values().any(|it| Some(it.source) == subscriber && it.keys.contains(key))
        };
        let commits = records.into_iter().filter_map(|decoded| {
            let (position, time_us) = (decoded.position(), decoded.time_us);
            let Record::Commit(commit) = decoded.record else { return None };
            let (mut changes, mut of_missing_keys) = changes_of(commit, position.lsn, time_us);
            let is_own = |it: &KeyChange| subscriber.is_some() && it.meta.stamp.origin == subscriber;
            changes.retain(|it| !is_own(it) || (it.value.is_none() && !is_both_ways(&it.key)));
            of_missing_keys.retain(|it| subscriber.is_some() && !is_own(it));
            changes.append(&mut of_missing_keys);
            changes.retain(|it| keys.contains(&it.key));
            (!changes.is_empty()).then_some(SlotCommit { position, time_us, changes })
        });
        Ok(Some(SlotChanges { commits: commits.collect(), start, end }))
    }

    /// The first keys and remembered deletions of `keys` from `start` on, for the first copy of a subscriber.
    pub fn copy_page(&self, keys: &KeySet, start: &Bytes, at: Lsn) -> Result<Part<KeyChange, Bytes>, ReadError> {
        let Some(range) = keys.first_from(start) else { return Ok(Part { items: Vec::new(), next: None }) };
        let range = KeyRange { start: start.max(&range.start).clone(), end: range.end.clone() };
        self.read_snapshot(at, |snapshot| {
            let existing = snapshot.scan_uncached(&Scan::new(range.clone(), COPY_PAGE))?;
            let range = KeyRange { end: existing.next.or(range.end), ..range };
            let deletions = Scan { space: Space::System, ..Scan::new(tables::deletions_in(&range), COPY_PAGE) };
            let deletions = snapshot.scan(&deletions)?;
            let range = KeyRange { end: deletions.next.as_ref().and_then(tables::deleted_key).or(range.end), ..range };
            let mut changes = BTreeMap::new();
            for entry in deletions.entries {
                let key = tables::deleted_key(&entry.key).ok_or_else(|| OverlayError::malformed("a deletion"))?;
                changes.insert(key.clone(), deletion(key, stamps::decode(&entry.value)?));
            }
            for entry in existing.entries.into_iter().filter(|entry| range.contains(&entry.key)) {
                let meta = entry.meta.committed_at(1);
                changes.insert(entry.key.clone(), KeyChange { key: entry.key, value: Some(entry.value), meta });
            }
            let next = range.end.filter(|end| keys.first_from(end).is_some());
            Ok(Part { items: changes.into_values().collect(), next })
        })
    }

    /// `None` if there is no such subscription, or if `at` is before its last resync. The catalog shows a resync just before
    /// that is visible, and the earlier cursor belongs to another slot.
    pub fn progress(&self, id: SubscriptionId, at: Lsn) -> Result<Option<SubscriptionProgress>, ReadError> {
        let catalog = self.shared().catalog.get();
        let resync = catalog.subscriptions.values().find(|it| it.id == id).and_then(|it| it.resync);
        let stored = self.read(at, |overlay| SubscriptionProgress::read_with_version(overlay, id))?;
        Ok(stored.filter(|(_, written)| resync.is_none_or(|it| *written > it.began)).map(|(progress, _)| progress))
    }

    pub fn tally(&self, id: SubscriptionId, at: Lsn) -> Result<Tally, ReadError> {
        self.read(at, |overlay| Tally::read(overlay, id))
    }

    /// The kept conflicts whose number is below `before`, the newest first.
    pub fn conflicts(&self, id: SubscriptionId, before: u64, at: Lsn) -> Result<Part<Conflict, u64>, ReadError> {
        self.read(at, |overlay| {
            let total = SubscriptionProgress::read(overlay, id)?.map_or(0, |progress| progress.conflicts);
            let (mut items, mut bytes) = (Vec::new(), 0);
            for number in (total.saturating_sub(CONFLICTS_MAX) + 1..before.min(total + 1)).rev() {
                if bytes >= CONFLICT_PAGE_BYTES {
                    return Ok(Part { items, next: Some(number + 1) });
                }
                let key = tables::conflict_key(id, number);
                let Some(stored) = overlay.get(Space::System, &key, Values::Read)? else { continue };
                bytes += stored.value.len();
                let conflict = Conflict::decode(stored.value).ok_or_else(|| OverlayError::malformed("a conflict"))?;
                // A conflict that was only counted leaves an older one in its place.
                items.extend(Some(conflict).filter(|conflict| conflict.number == number));
            }
            Ok(Part { items, next: None })
        })
    }

    /// The keys from `start` on whose remembered deletion was written up to `written`, as many as one
    /// [`Action::Sweep`](crate::Action::Sweep) takes.
    pub fn deletions(&self, start: Bytes, written: Lsn, at: Lsn) -> Result<Part<Bytes, Bytes>, ReadError> {
        self.read(at, |overlay| {
            let range = tables::deletions_in(&KeyRange { start, end: None });
            let (mut items, mut bytes, mut next) = (Vec::new(), 0, None);
            overlay.pages_left = SWEEP_PAGES_MAX;
            let unread = overlay.visit(&Visit::system(&range, Values::Omit), |entry| {
                if items.len() >= SWEEP_KEYS_MAX || bytes >= SWEEP_BYTES_MAX {
                    next = Some(entry.key);
                    return ControlFlow::Break(());
                }
                if entry.version.lsn <= written {
                    bytes += entry.key.len();
                    items.extend(tables::deleted_key(&entry.key));
                }
                ControlFlow::Continue(())
            })?;
            Ok(Part { items, next: next.or(unread).as_ref().and_then(tables::deleted_key) })
        })
    }
}

fn deletion(key: Bytes, stamp: Stamp) -> KeyChange {
    KeyChange { key, value: None, meta: KeyMeta { stamp, ..KeyMeta::default() } }
}

/// The changes of keys, and the deletions that were only remembered.
fn changes_of(commit: CommitRecord, end: Lsn, time_us: i64) -> (Vec<KeyChange>, Vec<KeyChange>) {
    let CommitRecord { ops, system, .. } = commit;
    let remembered =
        || system.iter().filter_map(|op| Some((tables::deleted_key(op.key())?, stamps::decode(op.value()).ok()?)));
    let mut deleted: HashMap<Bytes, Stamp> = remembered().collect();
    let is_merge = system.iter().any(|op| tables::is_progress(op.key()));
    let change = |op| match op {
        Op::Put { key, value, meta } => {
            KeyChange { key, value: Some(value), meta: meta.written_at(end).committed_at(time_us) }
        }
        // Only the removal of a resync is merged without a tombstone.
        Op::Delete { key } if is_merge && !deleted.contains_key(&key) => KeyChange::absent(key),
        Op::Delete { key } => {
            let stamp = deleted.remove(&key).unwrap_or_default().committed_at(time_us);
            deletion(key, stamp)
        }
    };
    let changes = ops.into_iter().map(change).collect();
    let of_missing_keys = remembered().filter(|(key, _)| deleted.contains_key(key)).map(|(key, it)| deletion(key, it));
    (changes, of_missing_keys.collect())
}
