//! Spans of keys that are all deleted, over which a scan jumps with one seek.
//!
//! Queues, locks and expiry read the head of a range that is full of deletions. Those must stay until the horizon passes them,
//! so no compaction can help. The scan that first steps over them leaves a span for the next ones.
//!
//! ```text
//! keys          a† b† c† d† e  f† g† h†      † the newest version is a deletion
//! spans         [----------)   [-------)
//! after put c   [----)   [-)   [-------)
//! ```
//!
//! The invariant: no key of a span has a value at any LSN from the span's `since` on. Three rules keep reads right:
//!
//! * A put cuts its key out of the spans before RocksDB has it.
//! * A scan may have missed the puts after it began. They are cut out of the span that it adds.
//! * A reader below `since` stops at each key that was deleted after its LSN. Most readers of a busy queue are such readers.
//!
//! The last two need the keys of the latest writes. If those are forgotten, the span is not added, or not used.
//!
//! All keys here are encoded keys without a version, so users' keys and system keys need no distinction.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use understudy_types::Lsn;

use crate::api::Order;
use crate::key;
use crate::rocks::TAG_DELETION;
use crate::rocks::cache::key_log::KeyLog;
use crate::rocks::encoding::Version;
use crate::rocks::tuning::{DELETION_LOG_SHARE, PUT_LOG_SHARE};

/// The memory that a span needs in addition to its bounds.
const SPAN_OVERHEAD_BYTES: usize = 160;

#[derive(Debug, Default)]
pub(crate) struct EmptySpans {
    /// By their inclusive start. No two overlap or touch.
    spans: BTreeMap<Vec<u8>, Span>,
    span_bytes: usize,
    span_bytes_max: usize,
    puts: KeyLog,
    deletions: KeyLog,
    /// RocksDB has all writes up to here.
    written: Lsn,
    /// Counts the calls of [`Self::add`].
    clock: u64,
}

#[derive(Debug)]
struct Span {
    /// Exclusive.
    end: Vec<u8>,
    since: Lsn,
    /// When a scan last confirmed each bound, or 0 if a put made it. A bulk load into a span leaves many pieces with two zeros,
    /// which are evicted first.
    start_used: u64,
    end_used: u64,
}

/// What one page of a scan knows of the writes around it.
pub(crate) struct SpanReader {
    /// The iterators of the page see all writes up to here.
    written: Lsn,
    /// The keys of its range that were deleted above its LSN, complete up to `deleted_until`.
    deleted_later: BTreeSet<Vec<u8>>,
    deleted_until: Lsn,
}

pub(crate) struct Jump {
    pub to: Vec<u8>,
    /// Of the span that is crossed.
    pub since: Lsn,
}

/// A copy of what a jump needs, so that the applier does not wait for the lock while the reader sorts keys.
pub(crate) struct FoundSpan {
    /// The bound at which the reader would leave the span.
    far: Vec<u8>,
    order: Order,
    since: Lsn,
    /// Those that the reader does not know yet, and the LSN up to which they are complete.
    deletions: Option<(KeyLog, Lsn)>,
}

impl SpanReader {
    /// How far the reader can move from the bound `from` without missing a key of its range; `None` if not at all.
    pub(crate) fn jump(&mut self, span: FoundSpan, from: &[u8], is_in_range: impl Fn(&[u8]) -> bool) -> Option<Jump> {
        if let Some((log, until)) = &span.deletions {
            let deleted = log.after(self.deleted_until)?;
            self.deleted_later.extend(deleted.filter(|key| is_in_range(key)).map(<[u8]>::to_vec));
            self.deleted_until = *until;
        }

        let deleted = &self.deleted_later;
        let far = span.far.as_slice();
        let stop = match span.order {
            Order::Ascending => deleted.range::<[u8], _>((Included(from), Excluded(far))).next().cloned(),
            Order::Descending => {
                let last = deleted.range::<[u8], _>((Included(far), Excluded(from))).next_back();
                last.map(|last| key::after_prefix(last))
            }
        };
        let to = stop.unwrap_or(span.far);
        (to != from).then_some(Jump { to, since: span.since })
    }
}

impl EmptySpans {
    /// `applied` is the position of the store, which was just opened.
    pub(crate) fn new(bytes_max: usize, applied: Lsn) -> Self {
        let put_bytes = bytes_max / PUT_LOG_SHARE;
        let deletion_bytes = bytes_max / DELETION_LOG_SHARE;
        Self {
            span_bytes_max: bytes_max - put_bytes - deletion_bytes,
            puts: KeyLog::new(put_bytes, applied),
            deletions: KeyLog::new(deletion_bytes, applied),
            written: applied,
            ..Self::default()
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.span_bytes + self.puts.bytes() + self.deletions.bytes()
    }

    /// Must be called before RocksDB gets the version. It does no harm if that write fails.
    pub(crate) fn note_write(&mut self, version: Version<'_>) {
        if version.stored.first() == Some(&TAG_DELETION) {
            self.deletions.push(version.prefix, version.lsn);
        } else {
            self.puts.push(version.prefix, version.lsn);
            self.cut(version.prefix);
        }
    }

    pub(crate) fn note_all_written(&mut self, until: Lsn) {
        self.written = until;
    }

    /// Must be called before the page creates an iterator.
    pub(crate) fn reader(&self, at: Lsn) -> SpanReader {
        SpanReader { written: self.written, deleted_later: BTreeSet::new(), deleted_until: at }
    }

    /// The span that lies ahead of the bound `from`; `None` also if the reader is more than `deletions_max` behind it.
    pub(crate) fn find(
        &self,
        reader: &SpanReader,
        from: &[u8],
        order: Order,
        deletions_max: usize,
    ) -> Option<FoundSpan> {
        let (start, span) = match order {
            Order::Ascending => self.containing(from)?,
            Order::Descending => {
                let last = self.spans.range::<[u8], _>((Unbounded, Excluded(from))).next_back();
                last.filter(|(_, span)| from <= span.end.as_slice())?
            }
        };

        let deletions = if reader.deleted_until < span.since {
            Some((self.deletions.copy_after(reader.deleted_until, deletions_max)?, span.since.max(self.written)))
        } else {
            None
        };
        let far = if order == Order::Ascending { span.end.clone() } else { start.clone() };
        Some(FoundSpan { far, order, since: span.since, deletions })
    }

    /// Adds that the reader has found all keys from `start` up to `end` deleted, the last of them at `since`.
    pub(crate) fn add(&mut self, reader: &SpanReader, start: &[u8], end: &[u8], since: Lsn) {
        if start >= end {
            return;
        }
        let missed: Vec<Vec<u8>> = match self.puts.after(reader.written) {
            Some(puts) => puts.filter(|key| start <= *key && *key < end).map(<[u8]>::to_vec).collect(),
            None => return,
        };

        self.clock += 1;
        self.merge(start.to_vec(), Span { end: end.to_vec(), since, start_used: self.clock, end_used: self.clock });
        for key in missed {
            self.cut(&key);
        }
        self.evict_if_full();
    }

    fn containing(&self, key: &[u8]) -> Option<(&Vec<u8>, &Span)> {
        self.last_up_to(key).filter(|(_, span)| key < span.end.as_slice())
    }

    fn last_up_to(&self, key: &[u8]) -> Option<(&Vec<u8>, &Span)> {
        self.spans.range::<[u8], _>((Unbounded, Included(key))).next_back()
    }

    /// Inserts the union of the span and all that it overlaps or touches.
    fn merge(&mut self, mut start: Vec<u8>, mut span: Span) {
        while let Some((other_start, _)) = self.last_up_to(&span.end).filter(|(_, other)| other.end >= start) {
            let other_start = other_start.clone();
            let other = self.remove(&other_start);
            start = start.min(other_start);
            span.end = span.end.max(other.end);
            span.since = span.since.max(other.since);
        }
        self.insert(start, span);
    }

    fn cut(&mut self, prefix: &[u8]) {
        let Some(start) = self.containing(prefix).map(|(start, _)| start.clone()) else { return };
        let span = self.remove(&start);
        self.insert(start, Span { end: prefix.to_vec(), end_used: 0, ..span });
        self.insert(key::after_prefix(prefix), Span { start_used: 0, ..span });
        self.evict_if_full();
    }

    /// Frees half of the memory, so that the sorting is rare.
    fn evict_if_full(&mut self) {
        if self.span_bytes <= self.span_bytes_max {
            return;
        }

        let mut spans = Vec::from_iter(std::mem::take(&mut self.spans));
        spans.sort_by_key(|(_, span)| span.start_used.max(span.end_used));
        self.span_bytes = 0;
        for (start, span) in spans.into_iter().rev() {
            if self.span_bytes + bytes_of(&start, &span) <= self.span_bytes_max / 2 {
                self.insert(start, span);
            }
        }
    }

    fn insert(&mut self, start: Vec<u8>, span: Span) {
        if start < span.end {
            self.span_bytes += bytes_of(&start, &span);
            self.spans.insert(start, span);
        }
    }

    fn remove(&mut self, start: &[u8]) -> Span {
        let span = self.spans.remove(start).expect("the caller has just found the span");
        self.span_bytes -= bytes_of(start, &span);
        span
    }
}

fn bytes_of(start: &[u8], span: &Span) -> usize {
    start.len() + span.end.len() + SPAN_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 16 << 10;
    const PUT: u8 = 1;

    fn before(key: &str) -> Vec<u8> {
        key::encode_prefix(key.as_bytes())
    }

    fn write(spans: &mut EmptySpans, tag: u8, key: &str, lsn: u64) {
        spans.note_write(Version { prefix: &before(key), lsn: Lsn::new(lsn), stored: &[tag] });
        spans.note_all_written(Lsn::new(lsn));
    }

    fn add(spans: &mut EmptySpans, start: &str, end: &str, since: u64) {
        let reader = spans.reader(Lsn::new(since));
        spans.add(&reader, &before(start), &before(end), Lsn::new(since));
    }

    fn jump(spans: &EmptySpans, from: &str, order: Order, at: u64) -> Option<Vec<u8>> {
        let mut reader = spans.reader(Lsn::new(at));
        let span = spans.find(&reader, &before(from), order, usize::MAX)?;
        reader.jump(span, &before(from), |_| true).map(|jump| jump.to)
    }

    #[test]
    fn a_put_that_a_scan_may_have_missed_is_cut_out_of_its_span() {
        let mut spans = EmptySpans::new(BYTES_MAX, Lsn::new(10));
        spans.note_write(Version { prefix: &before("m"), lsn: Lsn::new(20), stored: &[PUT] });
        add(&mut spans, "a", "z", 10);

        assert_eq!(jump(&spans, "a", Order::Ascending, 20), Some(before("m")));
        assert_eq!(jump(&spans, "m", Order::Ascending, 20), None);
        assert_eq!(jump(&spans, "z", Order::Descending, 20), Some(key::after_prefix(&before("m"))));
    }

    #[test]
    fn a_scan_adds_nothing_if_the_puts_since_its_beginning_are_forgotten() {
        let mut spans = EmptySpans::new(BYTES_MAX, Lsn::new(10));
        let slow = spans.reader(Lsn::new(10));
        write(&mut spans, PUT, "m", 20);
        (21..2_000).for_each(|lsn| write(&mut spans, PUT, "zz", lsn));

        spans.add(&slow, &before("a"), &before("z"), Lsn::new(10));
        assert!(spans.spans.is_empty());
    }

    #[test]
    fn an_older_reader_stops_at_later_deletions_or_does_not_jump() {
        let mut spans = EmptySpans::new(BYTES_MAX, Lsn::new(10));
        write(&mut spans, TAG_DELETION, "m", 20);
        add(&mut spans, "k", "z", 20);
        add(&mut spans, "a", "k", 10);

        assert_eq!(jump(&spans, "a", Order::Ascending, 20), Some(before("z")));
        assert_eq!(jump(&spans, "a", Order::Ascending, 19), Some(before("m")));
        assert_eq!(jump(&spans, "z", Order::Descending, 19), Some(key::after_prefix(&before("m"))));
        assert_eq!(jump(&spans, "a", Order::Ascending, 9), None);
    }

    #[test]
    fn a_bulk_load_into_a_span_evicts_neither_its_ends_nor_other_spans() {
        let mut spans = EmptySpans::new(BYTES_MAX, Lsn::new(10));
        add(&mut spans, "a", "b", 10);
        add(&mut spans, "c", "z", 10);
        for lsn in 1_000..9_000 {
            write(&mut spans, PUT, &format!("m{lsn}"), lsn);
            assert!(spans.bytes() <= BYTES_MAX);
        }

        assert_eq!(jump(&spans, "a", Order::Ascending, 9_000), Some(before("b")));
        assert_eq!(jump(&spans, "c", Order::Ascending, 9_000), Some(before("m1000")));
        assert_eq!(jump(&spans, "n", Order::Ascending, 9_000), Some(before("z")));
    }
}
