//! The store on a disk that is full for a while.

use std::fs;
use std::path::Path;

use rustix::fs::{CWD, Mode, mkfifoat};
use understudy_store::{RocksConfig, RocksStore, Store, StoreError};
use understudy_testkit::wait::until_blocking;
use understudy_types::Lsn;

use crate::common::*;

/// Makes the store in `dir` write its next table files to `target`.
fn redirect_new_tables(dir: &Path, target: &Path) {
    for path in (1..100).map(|number| dir.join(format!("{number:06}.sst"))).filter(|path| !path.exists()) {
        std::os::unix::fs::symlink(target, path).unwrap();
    }
}

fn end_redirection(dir: &Path) {
    for link in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_symlink()) {
        // RocksDB removes them, too, after a failed flush.
        drop(fs::remove_file(link));
    }
}

fn had_space<T>(outcome: Result<T, StoreError>) -> bool {
    outcome.inspect_err(|error| assert!(error.is_no_space(), "{error:?}")).is_ok()
}

/// Delays the flushes of all stores while `action` runs. They share one thread, which is made to write to a pipe.
fn without_flushes<T>(action: impl FnOnce() -> T) -> T {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let pipe = dir.path().join("pipe");
    mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
    redirect_new_tables(dir.path(), &pipe);
    store.apply(&[commit(10, vec![put(b"larger than a pipe", &noise(1, 2 << 20))])]).unwrap();
    let flush = std::thread::spawn(move || store.flush());
    let unread = fs::File::open(&pipe).unwrap();
    let result = action();
    end_redirection(dir.path());
    drop(unread);
    flush.join().unwrap().unwrap_err();
    result
}

#[test]
fn the_store_recovers_from_a_full_disk_while_flushes_are_retried() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.apply(&[commit(10, vec![put(b"before", b"1")])]).unwrap();
    redirect_new_tables(dir.path(), Path::new("/dev/full"));
    assert!(store.flush().unwrap_err().is_no_space());
    end_redirection(dir.path());

    until_blocking("a flush", || had_space(store.flush()));
    store.apply(&[commit(20, vec![put(b"after", b"2")])]).unwrap();
    assert_eq!(store.flush().unwrap().lsn, Lsn::new(20));
    let copy = copy_of_files(dir.path());
    let reopened = open(copy.path());
    for key in ["before", "after"] {
        assert!(reopened.get(key.as_bytes(), Lsn::new(20)).unwrap().is_some(), "{key}");
    }
}

#[test]
fn the_store_recovers_if_the_disk_becomes_full_while_a_write_waits_for_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let config = RocksConfig { write_buffer_bytes: 1 << 20, ..RocksConfig::new(dir.path(), SYSTEM) };
    let store = RocksStore::open(&config).unwrap();
    let has_logged = |text: &str| fs::read_to_string(dir.path().join("LOG")).unwrap().contains(text);
    let write = move || {
        for number in 1..=20 {
            let record = [commit(number * 10, vec![put(b"key", &noise(number, 100_000))])];
            until_blocking("a write", || had_space(store.apply(&record)));
        }
    };
    let writer = without_flushes(|| {
        redirect_new_tables(dir.path(), Path::new("/dev/full"));
        let writer = std::thread::spawn(write);
        until_blocking("full memtables", || has_logged("Stopping writes"));
        writer
    });
    until_blocking("a failed flush", || has_logged("No space left"));
    end_redirection(dir.path());
    until_blocking("the remaining writes", || writer.is_finished());
    writer.join().unwrap();
}
