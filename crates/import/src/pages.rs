//! Reads a range of etcd in pages. etcd limits a page only by its number of keys, so that number follows the size of the
//! values.

use understudy_etcd_api::etcdserverpb::RangeRequest;
use understudy_etcd_api::mvccpb::KeyValue;

use crate::Range;
use crate::error::ImportError;
use crate::source::Source;

const PAGE_BYTES: usize = 4 << 20;
const FIRST_PAGE_KEYS: usize = 16;
/// etcd builds a whole answer in its memory, also where large values follow small ones.
const PAGE_KEYS_MAX: usize = 2_000;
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
            let end = std::mem::replace(&mut range.end, [&last.key[..], &[0]].concat().into());
            self.rest = Some(Range { start: range.end.clone(), end });
        }
        self.limit = next_limit(answer.kvs.len(), answer.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum());
        let revision = answer.header.unwrap_or_default().revision;
        Ok(Some(Page { range, entries: answer.kvs, keys_from_here: answer.count.unsigned_abs(), revision }))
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
}
