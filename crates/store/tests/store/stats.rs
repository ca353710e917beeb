//! The statistics follow what the store does.

use understudy_store::Store;
use understudy_types::Lsn;

use crate::common::*;

#[test]
fn flushes_reads_and_compactions_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for lsn in [10, 20] {
        store.apply(&[commit(lsn, vec![put(b"a", &noise(lsn, 50_000)), put(b"z", b"")])]).unwrap();
        store.flush().unwrap();
    }
    let flushed = store.stats().unwrap();
    assert_eq!(flushed.families[0].levels[0].files, 2);
    assert!(flushed.families[0].levels[0].bytes > 100_000);
    assert!(flushed.flush_written_bytes > 100_000);
    assert!(!flushed.is_write_stalled);

    for _ in 0..2 {
        store.get(b"a", Lsn::new(20)).unwrap().unwrap();
        store.get(b"a", Lsn::new(10)).unwrap().unwrap();
    }
    let read = store.stats().unwrap();
    assert!(read.block_cache_misses > flushed.block_cache_misses);
    assert!(read.block_cache_hits > flushed.block_cache_hits);
    assert!((100_000..read.block_cache_capacity_bytes).contains(&read.block_cache_bytes));

    store.compact();
    let compacted = store.stats().unwrap();
    assert_eq!(compacted.families[0].levels[0].files, 0);
    assert!(compacted.compaction_written_bytes > 100_000);
}
