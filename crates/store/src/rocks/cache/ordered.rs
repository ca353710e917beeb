//! An ordered cache of the newest versions that knows where it is complete, so that a scan meets neither old versions nor
//! deleted keys. Those must stay until the horizon passes them, so no compaction can help.
//!
//! ```text
//! keys          a† b† c  d† e  f  g† h†      † the newest version is a deletion
//! spans         [-----c-----e-)   [----)     scans leave them; f is in a gap, which is read from RocksDB
//! after put g   [-----c-----e-)   [g---)
//! ```
//!
//! The invariant: a key in a [`Span`] that has no entry has no value at any LSN from the span's `since` on, and an entry is the
//! newest version of its key. Three rules keep reads right:
//!
//! * A write changes the span of its key after RocksDB has it, and before it counts as applied.
//! * A scan may have missed the writes after it began. They are replayed on the span that it adds.
//! * A reader asks RocksDB for each key that was written or deleted after its LSN. Most readers of a busy queue have such keys.
//!
//! The last two need the keys of the latest writes. If those are forgotten, the span is not added, or not used.
//!
//! Readers hold the lock only to find a span, and the span only to copy their entries. A store never goes back: a seed
//! or a rewind below its position opens another one. All keys here are encoded keys without a version, so users' keys and system
//! keys need no distinction.

mod filler;
mod span;

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use understudy_types::Lsn;

pub(crate) use self::filler::Filler;
use self::span::Entry;
pub(crate) use self::span::Span;
use crate::api::Order;
use crate::rocks::cache::bloom::Bits;
use crate::rocks::cache::key_log::KeyLog;
use crate::rocks::encoding::Version;
use crate::rocks::tuning::{
    COPIED_DELETIONS_PER_SORTED, GAP_SPANS_MAX, ITERATOR_COST_KEYS, KEY_LOG_BYTES_MAX, ORDERED_LOG_SHARE,
    RECENT_SCANS_MAX, SECOND_CHANCES_MAX, SHORT_SCAN_ENTRIES_MAX, SPAN_ENTRIES_MAX, SPAN_KEYS_MIN, UNREAD_WRITES_MAX,
};

#[derive(Debug, Default)]
pub(crate) struct OrderedCache {
    /// By their start. No two overlap.
    spans: BTreeMap<Bytes, Slot>,
    span_bytes: usize,
    span_bytes_max: usize,
    /// Where the CLOCK eviction continues.
    hand: Bytes,
    /// Needed only while one page is read.
    writes: KeyLog,
    /// They decide how far a reader may be behind.
    deletions: KeyLog,
    /// All writes up to here have been noted.
    noted: Lsn,
    /// A hash table of where pages of scans have begun. Random scans of far more data than fits rarely find themselves in it.
    recent_scans: Vec<RecentScan>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RecentScan {
    tag: u32,
    pub is_short: bool,
}

#[derive(Debug)]
struct Slot {
    span: Arc<Span>,
    /// Since the span was split, or the hand has passed it.
    was_read: bool,
    unread_writes: usize,
}

pub(crate) struct FoundSpan {
    pub span: Arc<Span>,
    /// Those that the reader does not know yet, and the LSN up to which they are complete.
    pub deletions: Option<(KeyLog, Lsn)>,
}

impl OrderedCache {
    /// `applied` is the position of the store, which was just opened.
    pub(crate) fn new(bytes_max: usize, applied: Lsn) -> Self {
        let log_bytes = (bytes_max / ORDERED_LOG_SHARE).min(KEY_LOG_BYTES_MAX);
        Self {
            span_bytes_max: bytes_max - 2 * log_bytes,
            writes: KeyLog::new(log_bytes / 2, applied),
            deletions: KeyLog::new(log_bytes, applied),
            noted: applied,
            recent_scans: vec![RecentScan::default(); RECENT_SCANS_MAX],
            ..Self::default()
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.span_bytes + self.writes.bytes() + self.deletions.bytes()
    }

    /// Notes a version that RocksDB has now. The LSNs must not descend.
    pub(crate) fn note_write(&mut self, version: Version<'_>) {
        let Version { prefix, lsn, .. } = version;
        self.writes.push(prefix, lsn, version.is_deletion());
        if version.is_deletion() {
            self.deletions.push(prefix, lsn, true);
        }

        let Some(slot) = self.slot_ahead(prefix, Order::Ascending) else { return };
        let old_bytes = slot.span.bytes();
        let span = Arc::make_mut(&mut slot.span);
        if version.is_deletion() {
            span.delete(prefix, lsn);
        } else {
            span.put(Entry::of(version).unwrap_or_else(|| Entry::without_value(prefix)));
        }

        slot.unread_writes += 1;
        let is_neglected = slot.unread_writes > UNREAD_WRITES_MAX;
        let misfit = (is_neglected || !(1..=SPAN_ENTRIES_MAX).contains(&span.len())).then(|| span.range.start.clone());
        let new_bytes = span.bytes();
        let was_read = slot.was_read && !is_neglected;
        self.span_bytes = self.span_bytes + new_bytes - old_bytes;
        if let Some(start) = misfit {
            // A bulk load must not fill the cache, and commits must not pay for a span that nobody reads.
            let span = self.remove(&start);
            if span.len() == 0 {
                self.merge(span);
            } else if was_read || span.deleted_keys >= SPAN_KEYS_MIN {
                self.insert(span, false);
            }
        }
        self.evict();
    }

    pub(crate) fn note_all_written(&mut self, until: Lsn) {
        debug_assert!(self.noted <= until, "INV-ORDER: the cache never goes back, to {until}");
        self.noted = until;
    }

    pub(crate) fn note_scan(&mut self, start: Bits, is_short: bool) {
        let is_short = is_short || self.earlier_scan(start).is_some_and(|earlier| earlier.is_short);
        self.recent_scans[start.index_among(RECENT_SCANS_MAX)] = RecentScan { tag: start.tag(), is_short };
    }

    pub(crate) fn earlier_scan(&self, start: Bits) -> Option<RecentScan> {
        Some(self.recent_scans[start.index_among(RECENT_SCANS_MAX)]).filter(|scan| scan.tag == start.tag())
    }

    /// The span ahead of the bound `from`, for a reader that knows the deletions after its LSN up to `known_until`. `None` also if
    /// the reader is ahead of the applier, or further behind than `deletions_max` or than the span is worth.
    pub(crate) fn find(
        &mut self,
        from: &[u8],
        order: Order,
        known_until: Lsn,
        deletions_max: usize,
    ) -> Option<FoundSpan> {
        if known_until > self.noted {
            return None;
        }
        let slot = self.slot_ahead(from, order)?;
        slot.was_read = true;
        slot.unread_writes = 0;
        let span = Arc::clone(&slot.span);

        let mut deletions = None;
        if known_until < span.since {
            let deletions_max = deletions_max.min(COPIED_DELETIONS_PER_SORTED * span.sorted_deletions_max());
            deletions = Some((self.deletions.copy_after(known_until, deletions_max)?, self.noted));
        }
        Some(FoundSpan { span, deletions })
    }

    /// The beginning of `rest`, up to the next span that saves more than the new iterator after it costs.
    pub(crate) fn gap(&self, rest: &Range<Bytes>, order: Order, saved_keys: impl Fn(&Span) -> usize) -> Range<Bytes> {
        let is_stop =
            |(passed, span): &(usize, &Span)| *passed >= GAP_SPANS_MAX || saved_keys(span) >= ITERATOR_COST_KEYS;
        let mut gap = rest.clone();
        match order {
            Order::Ascending => {
                let later = self.spans.range::<Bytes, _>((Excluded(&rest.start), Excluded(&rest.end)));
                if let Some((_, span)) = later.map(|(_, slot)| &*slot.span).enumerate().find(is_stop) {
                    gap.end = span.range.start.clone();
                }
            }
            Order::Descending => {
                let earlier = self.spans.range::<Bytes, _>(..&rest.end).rev().map(|(_, slot)| &*slot.span);
                let earlier = earlier.skip_while(|span| span.range.end >= rest.end);
                if let Some((_, span)) =
                    earlier.take_while(|span| span.range.end > rest.start).enumerate().find(is_stop)
                {
                    gap.start = span.range.end.clone();
                }
            }
        }
        gap
    }

    /// Replaces what is known of a range by what an iterator has found that saw all writes up to `seen_until`.
    fn add(&mut self, mut span: Span, seen_until: Lsn) {
        let Some(missed) = self.writes.after(seen_until) else { return };
        let range = span.range.clone();
        for write in missed.filter(|write| *range.start <= *write.key && *write.key < *range.end) {
            if write.is_deletion {
                span.delete(write.key, write.lsn);
            } else if span.len() < SHORT_SCAN_ENTRIES_MAX + SPAN_ENTRIES_MAX {
                span.put(Entry::without_value(write.key));
            } else {
                return;
            }
        }

        self.split_at(&range.start);
        self.split_at(&range.end);
        while let Some((start, _)) = self.spans.range::<Bytes, _>(&range.start..&range.end).next() {
            self.remove(&start.clone());
        }
        self.merge(span);
        self.evict();
    }

    /// The span that has the keys next to a bound, in the direction of `order`.
    fn slot_ahead(&mut self, from: &[u8], order: Order) -> Option<&mut Slot> {
        let start = if order == Order::Ascending { Included(from) } else { Excluded(from) };
        let (_, slot) = self.spans.range_mut::<[u8], _>((Unbounded, start)).next_back()?;
        let end = &slot.span.range.end[..];
        let reaches = if order == Order::Ascending { from < end } else { from <= end };
        reaches.then_some(slot)
    }

    fn remove_ahead_if(&mut self, from: &[u8], order: Order, is_wanted: impl Fn(&Span) -> bool) -> Option<Span> {
        let start = self.slot_ahead(from, order).filter(|slot| is_wanted(&slot.span))?.span.range.start.clone();
        Some(self.remove(&start))
    }

    fn split_at(&mut self, bound: &Bytes) {
        if let Some(mut span) = self.remove_ahead_if(bound, Order::Ascending, |span| span.range.start != *bound) {
            self.insert(span.split_off(bound.clone()), true);
            self.insert(span, true);
        }
    }

    /// Inserts a span into a gap, joined with the spans that it touches if their entries fit.
    fn merge(&mut self, mut span: Span) {
        let fit = |one: &Span, other: &Span| one.len() + other.len() <= SPAN_ENTRIES_MAX;
        if let Some(mut before) = self.remove_ahead_if(&span.range.start, Order::Descending, |other| fit(&span, other))
        {
            before.append(span);
            span = before;
        }
        if let Some(after) = self.remove_ahead_if(&span.range.end, Order::Ascending, |other| fit(&span, other)) {
            span.append(after);
        }
        self.insert(span, true);
    }

    fn insert(&mut self, mut span: Span, was_read: bool) {
        while span.len() > SPAN_ENTRIES_MAX {
            self.insert(span.split_off(span.middle()), was_read);
        }
        span.shrink();
        self.span_bytes += span.bytes();
        self.spans.insert(span.range.start.clone(), Slot { span: Arc::new(span), was_read, unread_writes: 0 });
    }

    fn remove(&mut self, start: &[u8]) -> Span {
        let slot = self.spans.remove(start).expect("the caller has just found the span");
        self.span_bytes -= slot.span.bytes();
        Arc::unwrap_or_clone(slot.span)
    }

    fn evict(&mut self) {
        let mut chances = SECOND_CHANCES_MAX;
        while self.span_bytes > self.span_bytes_max {
            let hand = std::mem::take(&mut self.hand);
            let Some((start, slot)) = self.spans.range_mut(hand..).next() else { continue };
            self.hand = slot.span.range.end.clone();
            if std::mem::take(&mut slot.was_read) && chances > 0 {
                chances -= 1;
            } else {
                let start = start.clone();
                self.remove(&start);
            }
        }
    }
}

#[cfg(test)]
mod tests;
