//! Reads a range of etcd in pages. etcd limits a page only by its number of keys, so that number follows the size of the
//! values.

use understudy_etcd_api::etcdserverpb::RangeRequest;
use understudy_etcd_api::mvccpb::KeyValue;

use crate::Range;
use crate::error::ImportError;
use crate::source::Source;

pub(crate) const PAGE_BYTES: usize = 4 << 20;
const FIRST_PAGE_KEYS: usize = 16;
/// etcd builds a whole answer in its memory, also where large values follow small ones.
pub(crate) const PAGE_KEYS_MAX: usize = 2_000;
/// The number of keys rises by at most this factor from page to page, and falls by it after an answer that was too large.
const STEP: usize = 8;

pub(crate) struct Page {
    /// etcd has no other keys in this range. The ranges of all pages together have no gaps.
    pub(crate) range: Range,
    /// In the order of their keys.
    pub(crate) entries: Vec<KeyValue>,
    /// The keys of this page and of all later ones.
    pub(crate) keys_from_here: u64,
    /// etcd's newest revision when the page was read.
    pub(crate) revision: i64,
}

pub(crate) struct Pages {
    source: Source,
    /// `None` after the last page.
    rest: Option<Range>,
    revision: i64,
    limit: usize,
}

impl Pages {
    /// With the revision 0, each page is read at the newest one.
    pub(crate) fn new(source: Source, range: Range, revision: i64) -> Self {
        Self { source, rest: Some(range), revision, limit: FIRST_PAGE_KEYS }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Page>, ImportError> {
        let Some(mut range) = self.rest.take() else { return Ok(None) };
        let (key, range_end) = range.to_etcd();
        let mut request = RangeRequest { key, range_end, revision: self.revision, ..RangeRequest::default() };
        let answer = loop {
            request.limit = self.limit as i64;
            match self.source.range(&request).await? {
                Some(answer) => break answer,
                None => self.limit = self.limit.div_ceil(STEP),
            }
        };
        if let Some(last) = answer.kvs.last().filter(|_| answer.more) {
            self.rest = Some(range.split_after(&last.key));
        }
        self.limit = next_limit(answer.kvs.len(), answer.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum());
        let revision = answer.header.unwrap_or_default().revision;
        Ok(Some(Page { range, entries: answer.kvs, keys_from_here: answer.count.unsigned_abs(), revision }))
    }
}

/// Finds out from the newest pages of a range whether it was written after a revision.
pub(crate) struct LaterWrites {
    revision: i64,
    keys_then: u64,
    keys_now: u64,
}

impl LaterWrites {
    /// The range had `keys` keys at `revision`.
    pub(crate) fn new(revision: i64, keys: u64) -> Self {
        Self { revision, keys_then: keys, keys_now: 0 }
    }

    /// Takes the entries of the next page.
    pub(crate) fn finds_put(&mut self, entries: &[KeyValue]) -> bool {
        self.keys_now += entries.len() as u64;
        entries.iter().any(|entry| entry.mod_revision > self.revision)
    }

    /// Valid after the last page, if no page had a put.
    pub(crate) fn finds_deletion(&self) -> bool {
        self.keys_now != self.keys_then
    }
}

/// The limit after a page with this many keys and bytes.
fn next_limit(keys: usize, bytes: usize) -> usize {
    (keys.saturating_mul(PAGE_BYTES) / bytes.max(1)).min(keys * STEP).clamp(1, PAGE_KEYS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_grow_gradually_and_shrink_at_once() {
        assert_eq!(next_limit(16, 1_600), 128);
        assert_eq!(next_limit(1_024, 100_000), PAGE_KEYS_MAX);
        assert_eq!(next_limit(1_000, 10 * PAGE_BYTES), 100);
        assert_eq!([next_limit(1, 2 * PAGE_BYTES), next_limit(0, 0)], [1, 1]);
    }

    #[test]
    fn later_puts_and_deletions_are_found_on_any_page() {
        // The range had three keys at revision 7. It is now read in two pages, whose keys have these revisions.
        let is_written = |first: &[i64], second: &[i64]| {
            let entry = |revision: &i64| KeyValue { mod_revision: *revision, ..KeyValue::default() };
            let pages: [Vec<KeyValue>; 2] = [first.iter().map(entry).collect(), second.iter().map(entry).collect()];
            let mut later = LaterWrites::new(7, 3);
            pages.iter().any(|entries| later.finds_put(entries)) || later.finds_deletion()
        };
        assert!(!is_written(&[2, 7], &[5]));
        assert!(is_written(&[8, 7], &[5]));
        assert!(is_written(&[2, 7], &[8]));
        assert!(is_written(&[2], &[5]));
        assert!(is_written(&[], &[]));
    }
}
