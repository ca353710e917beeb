//! A bounded summary of which keys were deleted, and when. It outlives the tombstones and the WAL.
//!
//! The summary may report a deletion that never happened, but never hides one. Each deletion adds a span of one key. When
//! there are too many, neighbours with a long common prefix are merged, so a busy prefix does not cover a quiet one.

use bytes::Bytes;
use understudy_types::Lsn;
use understudy_wal::{DecodedRecord, Op, Record};

use crate::KeyRange;

const SPANS_MAX: usize = 4_096;
/// What a merge leaves on each side of the GC horizon.
const MERGED_SPANS_MAX: usize = 512;
/// A few commits with more deletions would cause a merge anyway. Those of expiry, whose keys are scattered, have fewer.
const LARGE_COMMIT_DELETIONS: usize = SPANS_MAX / 4;
/// Such a commit is merged to this many spans at once.
const LARGE_COMMIT_SPANS_MAX: usize = 128;
/// Keys are truncated to this length, which keeps their order.
const KEY_BYTES_MAX: usize = 128;

/// Some keys from `first` to `last` were deleted by commits from `oldest` to `newest`. All bounds are inclusive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Span {
    pub first: Bytes,
    pub last: Bytes,
    pub oldest: Lsn,
    pub newest: Lsn,
}

impl Span {
    fn overlaps(&self, keys: &KeyRange) -> bool {
        truncated(&keys.start) <= &self.last[..] && keys.end.as_ref().is_none_or(|end| self.first < *end)
    }

    /// A copy that does not keep its record in memory.
    fn detached(self) -> Self {
        let first = Bytes::copy_from_slice(&self.first);
        let last = if self.last == first { first.clone() } else { Bytes::copy_from_slice(&self.last) };
        Self { first, last, ..self }
    }

    /// `next` must not begin before this span.
    fn absorb(&mut self, next: &Self) {
        if next.last > self.last {
            self.last = next.last.clone();
        }
        self.oldest = self.oldest.min(next.oldest);
        self.newest = self.newest.max(next.newest);
    }
}

fn truncated(key: &[u8]) -> &[u8] {
    &key[..key.len().min(KEY_BYTES_MAX)]
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct DeletionSummary {
    /// Nothing is known about the commits up to here.
    pub since: Lsn,
    pub spans: Vec<Span>,
}

impl DeletionSummary {
    /// Adds the deletions of users' keys in `records`. Returns how many spans at the front are unchanged.
    pub fn note(&mut self, records: &[DecodedRecord], horizon: Lsn) -> usize {
        let mut unchanged = self.spans.len();
        for decoded in records {
            let Record::Commit(commit) = &decoded.record else { continue };
            let span_of = |op: &Op| {
                let Op::Delete { key } = op else { return None };
                let key = key.slice(..truncated(key).len());
                Some(Span { first: key.clone(), last: key, oldest: decoded.end, newest: decoded.end })
            };
            let mut spans = Vec::from_iter(commit.ops.iter().filter_map(span_of));
            if spans.len() > LARGE_COMMIT_DELETIONS {
                spans = merged(spans, LARGE_COMMIT_SPANS_MAX);
            }

            for span in spans {
                if self.spans.len() >= SPANS_MAX {
                    self.shrink(horizon);
                    unchanged = 0;
                }
                self.spans.push(span.detached());
            }
        }
        unchanged
    }

    /// Old and recent deletions stay apart, because a span of both would cover the quiet time between them.
    fn shrink(&mut self, horizon: Lsn) {
        let (old, recent) = self.spans.drain(..).partition(|span| span.newest <= horizon);
        self.spans.extend(merged(old, MERGED_SPANS_MAX));
        self.spans.extend(merged(recent, MERGED_SPANS_MAX));
    }

    /// See [`Store::may_have_deleted`](crate::Store::may_have_deleted).
    pub fn may_have_deleted(&self, keys: &KeyRange, after: Lsn, until: Lsn) -> bool {
        after < self.since
            || self.spans.iter().any(|span| span.newest > after && span.oldest <= until && span.overlaps(keys))
    }
}

/// At most `spans_max` spans that cover the given ones.
fn merged(mut spans: Vec<Span>, spans_max: usize) -> Vec<Span> {
    spans.sort_by(|one, other| one.first.cmp(&other.first));
    spans.dedup_by(|next, kept| {
        let overlaps = next.first <= kept.last;
        if overlaps {
            kept.absorb(next);
        }
        overlaps
    });
    if spans.len() <= spans_max {
        return spans;
    }

    // The gap before a span is the wider, the shorter the prefix that the keys on its two sides share.
    let shared = |pair: &[Span]| pair[0].last.iter().zip(&pair[1].first).take_while(|(a, b)| a == b).count();
    let gaps: Vec<(usize, usize)> = std::iter::once(0).chain(spans.windows(2).map(shared)).zip(0..).collect();
    let widest_closed = *gaps.clone().select_nth_unstable(spans_max).1;

    let mut kept: Vec<Span> = Vec::with_capacity(spans_max);
    for (span, gap) in spans.into_iter().zip(gaps) {
        match kept.last_mut() {
            Some(last) if gap >= widest_closed => last.absorb(&span),
            Some(_) | None => kept.push(span),
        }
    }
    kept
}

#[cfg(test)]
pub(crate) mod tests {
    use understudy_types::TimelineId;
    use understudy_wal::CommitRecord;

    use super::*;

    pub(crate) fn deletion(lsn: u64, key: impl Into<Bytes>) -> DecodedRecord {
        let record = Record::Commit(CommitRecord::new(None, vec![Op::Delete { key: key.into() }]));
        DecodedRecord { start: Lsn::new(lsn - 1), end: Lsn::new(lsn), timeline: TimelineId::FIRST, time_us: 0, record }
    }

    #[test]
    fn no_deletion_is_hidden_and_the_size_is_bounded() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut summary = DeletionSummary::default();
        let mut deleted = Vec::new();
        for lsn in 1..3 * SPANS_MAX as u64 {
            let mut key = vec![b'k'; [0, 3, KEY_BYTES_MAX - 4][random.usize(..3)]];
            key.extend((0..random.usize(1..12)).map(|_| [0, 1, b'k', 0xFF][random.usize(..4)]));
            summary.note(&[deletion(lsn, key.clone())], Lsn::new(lsn.saturating_sub(2_000)));
            assert!(summary.spans.len() <= SPANS_MAX);
            deleted.push((lsn, Bytes::from(key)));
        }

        for (lsn, key) in deleted {
            let keys = if random.bool() { KeyRange::single(key) } else { KeyRange::prefix(key) };
            assert!(summary.may_have_deleted(&keys, Lsn::new(lsn - 1), Lsn::new(lsn)), "{keys:?} at {lsn}");
        }
    }

    #[test]
    fn a_large_commit_takes_few_spans_and_covers_no_prefix_between_its_keys() {
        let keys = Vec::from_iter((0..2_000).map(|number| Bytes::from(format!("{}/{number}", ["a", "c"][number % 2]))));
        let ops = keys.iter().map(|key| Op::Delete { key: key.clone() }).collect();
        let record = DecodedRecord { record: Record::Commit(CommitRecord::new(None, ops)), ..deletion(9, "") };
        let mut summary = DeletionSummary::default();
        summary.note(&[record], Lsn::INVALID);

        assert!(summary.spans.len() <= LARGE_COMMIT_SPANS_MAX);
        let is_reported = |keys: KeyRange| summary.may_have_deleted(&keys, Lsn::new(8), Lsn::new(9));
        assert!(keys.into_iter().map(KeyRange::single).all(is_reported));
        assert!(!is_reported(KeyRange::prefix("b/".into())));
    }

    #[test]
    fn busy_prefixes_cover_neither_a_quiet_prefix_nor_its_quiet_time() {
        let mut random = fastrand::Rng::with_seed(2);
        let mut summary = DeletionSummary::default();
        for lsn in 1..30_000 {
            let key = match lsn {
                10 | 25_000 => "/app/locks/a".to_owned(),
                _ => format!("/app/{}/{:x}", ["events", "sessions"][random.usize(..2)], random.u64(..)),
            };
            summary.note(&[deletion(lsn, key)], Lsn::new(lsn.saturating_sub(6_000)));
        }

        let locks = KeyRange::prefix("/app/locks/".into());
        for (after, until, expected) in [(10, 24_999, false), (9, 24_999, true), (10, 25_000, true)] {
            assert_eq!(summary.may_have_deleted(&locks, Lsn::new(after), Lsn::new(until)), expected);
        }
    }
}
