//! The store on a disk that is full for a while.

#![allow(clippy::unwrap_used, reason = "a test ends by a panic")]

mod common;

use std::time::{Duration, Instant};

use common::*;
use understudy_store::Store;
use understudy_types::Lsn;

#[test]
fn the_store_recovers_from_a_full_disk_while_flushes_are_retried() {
    // OPS-8.
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.apply(&[commit(10, vec![put(b"before", b"1")])]).unwrap();
    // The next table files cannot be written.
    let tables = (1..100).map(|number| dir.path().join(format!("{number:06}.sst")));
    let links: Vec<_> = tables.filter(|path| std::os::unix::fs::symlink("/dev/full", path).is_ok()).collect();
    assert!(store.flush().unwrap_err().is_no_space());
    // RocksDB removes the files that it failed to write.
    links.iter().for_each(|link| drop(std::fs::remove_file(link)));

    let deadline = Instant::now() + Duration::from_secs(30);
    while let Err(error) = store.flush() {
        assert!(error.is_no_space() && Instant::now() < deadline, "{error}");
        std::thread::yield_now();
    }
    store.apply(&[commit(20, vec![put(b"after", b"2")])]).unwrap();
    assert_eq!(store.flush().unwrap().lsn, Lsn::new(20));
    let copy = copy_of_files(dir.path());
    let reopened = open(copy.path());
    for key in ["before", "after"] {
        assert!(reopened.get(key.as_bytes(), Lsn::new(20)).unwrap().is_some(), "{key}");
    }
}
