//! Keeps the [`DeletionSummary`] in the family `meta`. Each batch writes what it has changed, so the summary matches the applied
//! position after a crash and in every checkpoint.
//!
//! ```text
//! "deletions"                       ->  applied LSN | since | number of spans, each u64 LE
//! "deletions" | index, as u64 BE    ->  some spans from that index on, each:
//!                                       oldest u64 LE | newest u64 LE | length u8 | first | length u8 | last
//! ```
//!
//! Older binaries ignore these entries. If one has applied records, the LSN here is behind, and the summary begins again.

use bytes::{Buf, BufMut, Bytes};
use rocksdb::{AsColumnFamilyRef, WriteBatch};
use understudy_types::Lsn;
use understudy_wal::DecodedRecord;

use super::{RocksStore, options};
use crate::StoreError;
use crate::deletions::{DeletionSummary, Span};

const HEAD: &[u8] = b"deletions";
/// Outdated entries stay until they are overwritten, so this bounds their size.
const ENTRY_SPANS_MAX: usize = 16;

#[derive(Default)]
pub(super) struct StoredDeletions {
    pub summary: DeletionSummary,
    /// How many spans at the front RocksDB has.
    written: usize,
}

impl StoredDeletions {
    pub fn read(store: &RocksStore, applied: Lsn) -> Result<Self, StoreError> {
        let meta = store.family(options::META);
        let get = |key: &[u8]| store.db.get_cf(&meta, key).map_err(store.failed("read the summary of deletions"));
        let malformed = || store.corrupt("the summary of deletions");

        let head = get(HEAD)?.map(|head| decode_head(&head).ok_or_else(malformed)).transpose()?;
        let (since, count) = match head {
            Some([until, since, count]) if until == applied.get() => (Lsn::new(since), count),
            Some(_) | None => (applied, 0),
        };

        let mut spans = Vec::new();
        while (spans.len() as u64) < count {
            let entry = get(&entry_key(spans.len()))?.filter(|entry| !entry.is_empty());
            let mut entry = Bytes::from(entry.ok_or_else(malformed)?);
            while !entry.is_empty() {
                spans.push(take_span(&mut entry).ok_or_else(malformed)?);
            }
        }
        Ok(Self { written: spans.len(), summary: DeletionSummary { since, spans } })
    }

    /// Adds the deletions in `records`. If `batch` is not written, the next one includes its spans.
    pub fn stage(
        &mut self,
        records: &[DecodedRecord],
        horizon: Lsn,
        batch: &mut WriteBatch,
        meta: &impl AsColumnFamilyRef,
    ) {
        let Some(last) = records.last() else { return };
        self.written = self.written.min(self.summary.note(records, horizon));

        let DeletionSummary { since, spans } = &self.summary;
        for (number, chunk) in spans[self.written..].chunks(ENTRY_SPANS_MAX).enumerate() {
            batch.put_cf(meta, entry_key(self.written + number * ENTRY_SPANS_MAX), encode(chunk));
        }
        let head = [last.end.get(), since.get(), spans.len() as u64].map(u64::to_le_bytes);
        batch.put_cf(meta, HEAD, head.as_flattened());
    }

    pub fn note_written(&mut self) {
        self.written = self.summary.spans.len();
    }
}

fn entry_key(index: usize) -> Vec<u8> {
    [HEAD, &(index as u64).to_be_bytes()[..]].concat()
}

fn decode_head(mut head: &[u8]) -> Option<[u64; 3]> {
    let mut next = || head.try_get_u64_le().ok();
    Some([next()?, next()?, next()?])
}

fn encode(spans: &[Span]) -> Vec<u8> {
    let mut entry = Vec::with_capacity(spans.iter().map(|span| 18 + span.first.len() + span.last.len()).sum());
    for span in spans {
        entry.put_u64_le(span.oldest.get());
        entry.put_u64_le(span.newest.get());
        for key in [&span.first, &span.last] {
            entry.put_u8(u8::try_from(key.len()).expect("the keys of a span are truncated"));
            entry.put_slice(key);
        }
    }
    entry
}

fn take_span(entry: &mut Bytes) -> Option<Span> {
    let oldest = Lsn::new(entry.try_get_u64_le().ok()?);
    let newest = Lsn::new(entry.try_get_u64_le().ok()?);
    let mut key = || {
        let length = usize::from(entry.try_get_u8().ok()?);
        (length <= entry.len()).then(|| entry.split_to(length))
    };
    Some(Span { first: key()?, last: key()?, oldest, newest })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use understudy_types::SystemId;

    use super::*;
    use crate::deletions::tests::deletion;
    use crate::rocks::{META_APPLIED, encode_position, write};
    use crate::{KeyRange, RocksConfig, Store};

    fn open(dir: &Path) -> RocksStore {
        RocksStore::open(&RocksConfig::new(dir, SystemId::new(7))).unwrap()
    }

    #[test]
    fn a_checkpoint_has_the_summary_also_after_merges_and_failed_writes() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(&dir.path().join("store"));
        let records: Vec<_> = (1..9_000).map(|lsn| deletion(lsn, format!("key/{lsn}"))).collect();
        for (part, batch_size) in records.chunks(3_000).zip([1, 37, 500]) {
            for batch in part.chunks(batch_size) {
                let meta = store.family(options::META);
                store.deletions.lock().stage(batch, Lsn::INVALID, &mut WriteBatch::default(), &meta);
                store.apply(batch).unwrap();
            }

            let copy = dir.path().join(batch_size.to_string());
            store.checkpoint(&copy).unwrap();
            let expected = store.deletions.lock().summary.clone();
            store = open(&copy);
            assert_eq!(store.deletions.lock().summary, expected);
        }
    }

    #[test]
    fn the_summary_begins_again_after_an_older_binary_has_applied_records() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        store.apply(&[deletion(10, "a")]).unwrap();
        let mut batch = WriteBatch::default();
        batch.put_cf(&store.family(options::META), META_APPLIED, encode_position(deletion(20, "b").position()));
        write(&store.db, batch).unwrap();
        store.flush().unwrap();
        drop(store);

        let key = KeyRange::single("b".into());
        for lsn in [30, 40] {
            let store = open(dir.path());
            store.apply(&[deletion(lsn, "c")]).unwrap();
            store.flush().unwrap();
            assert!(store.may_have_deleted(&key, Lsn::new(19), Lsn::new(lsn)));
            assert!(!store.may_have_deleted(&key, Lsn::new(20), Lsn::new(lsn)));
        }
    }
}
