//! Flushes that overlap.

use understudy_store::Store;
use understudy_wal::Record;

use crate::common::*;

#[test]
fn a_flush_beside_an_earlier_one_makes_everything_durable() {
    for _ in 0..10 {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let tables = || {
            let paths = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
            paths.filter(|path| path.extension().is_some_and(|extension| extension == "sst")).count()
        };
        let tables_before = tables();
        store.apply(&[commit(10, vec![put(b"a", &noise(1, 1 << 20))])]).unwrap();

        std::thread::scope(|scope| {
            let earlier = scope.spawn(|| store.flush().unwrap());
            while tables() == tables_before && !earlier.is_finished() {
                std::thread::yield_now();
            }
            // It changes only one of the two column families that are being flushed.
            store.apply(&[record(20, Record::Noop)]).unwrap();
            assert_eq!(store.flush().unwrap(), store.applied());
        });
    }
}
