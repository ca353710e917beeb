//! A store whose keys that begin with `cold` are on a slow disk until they are read.

use std::collections::BTreeSet;

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;
use understudy_engine::{Lifetime, PutMode};
use understudy_store::StoreError;
use understudy_types::WatchExt;

use super::*;

struct ColdDisk {
    clock: Arc<TestClock>,
    cached: Mutex<BTreeSet<Vec<u8>>>,
    by_sequencer: watch::Sender<usize>,
    /// The reads that have begun on other threads.
    ahead: watch::Sender<usize>,
    /// These wait until it is known whether they succeed.
    succeeds: Mutex<Option<bool>>,
    released: Condvar,
}

impl ColdDisk {
    fn read(&self, key: &[u8], is_cache_only: bool) -> Result<(), StoreError> {
        let failure = Err(StoreError::Malformed { what: "a block" });
        if !key.starts_with(b"cold") || self.cached.lock().contains(key) {
            return Ok(());
        }
        if is_cache_only {
            return failure;
        }

        if std::thread::current().name() == Some("sequencer") {
            self.clock.advance_monotonic(Duration::from_millis(2));
            self.by_sequencer.send_modify(|reads| *reads += 1);
        } else {
            self.ahead.send_modify(|reads| *reads += 1);
            let mut succeeds = self.succeeds.lock();
            self.released.wait_while_for(&mut succeeds, |succeeds| succeeds.is_none(), NEVER);
            if *succeeds != Some(true) {
                return failure;
            }
        }
        self.cached.lock().insert(key.to_vec());
        Ok(())
    }

    fn release(&self, succeeds: bool) {
        *self.succeeds.lock() = Some(succeeds);
        self.released.notify_all();
    }
}

/// The sequencer has noticed that the disk is slow.
async fn open() -> (Engine, Arc<ColdDisk>) {
    let disk = Arc::new(ColdDisk {
        clock: TestClock::new(SystemClock),
        cached: Mutex::default(),
        by_sequencer: watch::Sender::new(0),
        ahead: watch::Sender::new(0),
        succeeds: Mutex::new(None),
        released: Condvar::new(),
    });
    disk.clock.set_monotonic(Duration::ZERO);
    let shared = Arc::clone(&disk);
    let engine = Disk::new().open_cached(disk.clock.clone(), move |key, is_cache_only| shared.read(key, is_cache_only));
    promote(&engine);
    follow_flush(&engine);

    lsns(engine.submit(["cold a", "cold b", "cold c", "cold d", "cold e"].map(|key| write(JOB, key, 1)))).await;
    assert_eq!(disk.by_sequencer.send_replace(0), 5);
    (engine, disk)
}

#[tokio::test]
async fn keys_are_read_in_parallel_while_other_clients_go_on_and_the_order_stays() {
    let (engine, disk) = open().await;
    let job = engine.submit(["cold 1", "warm", "cold 2", "cold 3"].map(|key| write(JOB, key, 1)));
    disk.ahead.subscribe().wait_for(|reads| *reads == 3).await.unwrap();

    lsns(engine.submit([write(APP, "cold a", 1), write(APP, "new", 1)])).await;
    assert_eq!(engine.queue_summary().map(|queue| (queue.writes, queue.cause)), Some((4, Bottleneck::Reads)));

    disk.release(true);
    assert!(lsns(job).await.is_sorted());
    assert_eq!(disk.by_sequencer.get(), 0);
}

#[tokio::test]
async fn a_write_is_decided_anew_after_its_keys_were_read() {
    let (engine, disk) = open().await;
    let preconditions = requires("guard", understudy_engine::Condition::Absent);
    let job = start(&engine, crate::writes::Commit { preconditions, ..local(vec![put("cold 1", "")]) });
    disk.ahead.subscribe().wait_for(|reads| *reads == 1).await.unwrap();

    lsns(engine.submit([write(APP, "guard", 1)])).await;
    disk.release(true);
    assert!(matches!(job.await.unwrap(), Err(CommitError::PreconditionFailed { .. })));
}

#[tokio::test]
async fn keys_that_expire_are_read_ahead_while_clients_go_on() {
    let (engine, disk) = open().await;
    let lifetime = Lifetime::Ttl(Duration::from_secs(1));
    let put = |key: &'static str| Step::Put {
        key: key.into(),
        value: "".into(),
        lifetime,
        previous: false,
        mode: PutMode::Any,
    };
    let txn = Txn { then: vec![put("cold a"), put("cold b"), put("cold c")], ..Txn::default() };
    lsns(engine.submit([from(JOB, Action::Txn(Arc::new(txn)))])).await;

    disk.cached.lock().clear();
    disk.clock.advance_monotonic(Duration::from_secs(2));
    barrier(&engine).await;
    disk.ahead.subscribe().wait_for(|reads| *reads > 0).await.unwrap();
    lsns(engine.submit([write(APP, "new", 1)])).await;

    disk.release(true);
    engine.visible().wait_for(|_| engine.txn_stats().expired_keys == 3).await.unwrap();
    // After so long, the sequencer tries the disk again with one key.
    assert_eq!((disk.ahead.get(), disk.by_sequencer.get()), (2, 1));
}

#[tokio::test]
async fn a_failed_read_ahead_fails_no_write() {
    let (engine, disk) = open().await;
    disk.release(false);
    lsns(engine.submit([write(JOB, "cold 1", 1)])).await;
    assert_eq!((disk.ahead.get(), disk.by_sequencer.get()), (1, 1));
    assert_eq!(engine.unreadable(), None);
}

#[tokio::test]
async fn a_write_is_answered_before_a_series_of_slow_ones_has_ended() {
    let clock = TestClock::new(SystemClock);
    clock.set_monotonic(Duration::ZERO);
    let (release, released) = std::sync::mpsc::channel::<()>();
    let released = Mutex::new(released);
    let engine = Disk::new().open_cached(clock.clone(), move |key, _| {
        match key {
            b"slow" => clock.advance_monotonic(Duration::from_millis(100)),
            b"stuck" => drop(released.lock().recv()),
            _ => {}
        }
        Ok(())
    });
    promote(&engine);
    follow_flush(&engine);

    let mut tickets = engine.submit(["quick", "slow", "stuck"].map(|key| write(JOB, key, 1)));
    lsns([tickets.remove(0)]).await;
    drop(release);
    lsns(tickets).await;
}
