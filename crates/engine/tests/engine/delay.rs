//! A delayed standby: `recovery_min_apply_delay`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use understudy_engine::{Clock, Engine, SystemClock};
use understudy_testkit::clock::TestClock;
use understudy_types::{Lsn, WatchExt};

use crate::common::*;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// Counts how often the applier reads the time of day.
struct CountingClock {
    time: Arc<TestClock>,
    looks: AtomicU32,
}

impl Clock for CountingClock {
    fn now_us(&self) -> i64 {
        if std::thread::current().name() == Some("applier") {
            self.looks.fetch_add(1, Ordering::SeqCst);
        }
        self.time.now_us()
    }

    fn monotonic(&self) -> Instant {
        self.time.monotonic()
    }

    fn boot_time(&self) -> Duration {
        self.time.boot_time()
    }
}

struct Node {
    disk: Disk,
    clock: Arc<CountingClock>,
    engine: Engine,
}

impl Node {
    fn new() -> Self {
        let time = TestClock::new(SystemClock);
        time.set_now_us(0);
        time.set_monotonic(Duration::ZERO);

        let clock = Arc::new(CountingClock { time, looks: 0.into() });
        let disk = Disk::new();
        Self { engine: disk.open_at(Arc::<CountingClock>::clone(&clock)), disk, clock }
    }

    async fn put_at(&self, minute: u32, value: &str) -> Lsn {
        self.clock.time.set_now_us(i64::from(minute) * 60_000_000);
        commit(&self.engine, local(vec![put("k", value)])).await.unwrap().position.lsn
    }

    fn receive_all(&self, from: &Node) {
        replicate(&from.engine, &self.engine);
        self.engine.advance_safe(self.engine.wal().flush().unwrap());
    }

    /// Sets the time of day, at which the applier must hold back the commit of `held_minute`. Returns the visible value.
    /// The process is a minute older afterwards.
    async fn shows_at(&self, minute: u32, held_minute: u32) -> Option<String> {
        self.clock.time.set_now_us(i64::from(minute) * 60_000_000);
        let (looks, until) = (self.clock.looks.load(Ordering::SeqCst), deadline());
        // The first look may belong to a step that began earlier, and the third one shows that the second has ended.
        while self.clock.looks.load(Ordering::SeqCst) < looks + 3 {
            assert!(tokio::time::Instant::now() < until, "the applier does not read the clock");
            self.engine.set_apply_delay(HOUR);
            tokio::task::yield_now().await;
        }
        assert_eq!(self.engine.delayed_data_age(), MINUTE * (minute - held_minute));
        self.clock.time.advance_monotonic(MINUTE);
        while !self.engine.applier_stalled_for().is_zero() {
            assert!(tokio::time::Instant::now() < until, "waiting counts as a stall");
            tokio::task::yield_now().await;
        }
        value(&self.engine, "k")
    }
}

fn primary_and_standby() -> (Node, Node) {
    let (primary, standby) = (Node::new(), Node::new());
    promote(&primary.engine);
    standby.engine.set_apply_delay(HOUR);
    standby.engine.begin_timeline(&primary.engine.wal().history()).unwrap();
    (primary, standby)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_waits_until_it_is_old_enough_also_over_a_seal_and_a_restart() {
    let (primary, mut standby) = primary_and_standby();
    primary.put_at(10, "first").await;
    let (second, last) = (primary.put_at(20, "second").await, primary.put_at(30, "last").await);
    standby.receive_all(&primary);
    assert_eq!(standby.shows_at(69, 10).await, None);
    assert_eq!(standby.shows_at(70, 20).await.as_deref(), Some("first"));

    standby.engine.seal().unwrap();
    assert_eq!(standby.shows_at(75, 20).await.as_deref(), Some("first"));
    standby.engine.stop().unwrap();
    standby.engine = standby.disk.open_at(Arc::<CountingClock>::clone(&standby.clock));
    standby.engine.set_apply_delay(HOUR);
    standby.receive_all(&primary);
    assert_eq!(standby.shows_at(79, 20).await.as_deref(), Some("first"));

    standby.engine.set_apply_delay(MINUTE * 55);
    assert_eq!(wait_visible(&standby.engine, second).await.lsn, second);
    standby.engine.set_apply_delay(Duration::ZERO);
    wait_visible(&standby.engine, last).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_from_the_future_waits_for_one_delay() {
    let (primary, standby) = primary_and_standby();
    primary.put_at(0, "present").await;
    let future = primary.put_at(1_000_000, "future").await;
    standby.receive_all(&primary);
    for running in [1, 58] {
        standby.clock.time.set_monotonic(MINUTE * running);
        assert_eq!(standby.shows_at(2, 0).await, None);
    }
    standby.clock.time.set_monotonic(MINUTE * 61);
    standby.engine.set_apply_delay(HOUR);
    wait_visible(&standby.engine, future).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_applies_everything_and_the_delay_returns_with_the_role_of_a_standby() {
    let (primary, standby) = primary_and_standby();
    let end = primary.put_at(10, "old").await;
    standby.receive_all(&primary);
    assert_eq!(standby.shows_at(11, 10).await, None);
    standby.engine.seal().unwrap();
    standby.engine.open_primary(&history(&[(1, SIZE.log_start()), (2, end)]), end).unwrap();
    assert_eq!(value(&standby.engine, "k").as_deref(), Some("old"));
    confirm(&standby.engine);
    standby.put_at(12, "own").await;
    make_all_safe(&standby.engine).await;

    let unsafe_end = standby.put_at(13, "later").await;
    standby.engine.seal().unwrap();
    standby.engine.unseal();
    standby.engine.advance_safe(unsafe_end);
    assert_eq!(standby.shows_at(14, 13).await.as_deref(), Some("own"));
}

/// INV-VISIBLE: in mode `async`, a failover may take back WAL that was safe.
#[tokio::test(flavor = "multi_thread")]
async fn held_commits_that_a_failover_takes_back_are_never_applied() {
    let ((primary, standby), next) = (primary_and_standby(), Node::new());
    let switch = primary.put_at(10, "kept").await;
    next.engine.begin_timeline(&primary.engine.wal().history()).unwrap();
    next.receive_all(&primary);
    commit(&primary.engine, local(vec![put("lost", "")])).await.unwrap();
    standby.receive_all(&primary);
    assert_eq!(standby.shows_at(11, 10).await, None);

    let history = history(&[(1, SIZE.log_start()), (2, switch)]);
    next.engine.open_primary(&history, switch).unwrap();
    confirm(&next.engine);
    let end = next.put_at(12, "new").await;
    standby.engine.rejoin(&history).unwrap();
    standby.engine.begin_timeline(&history).unwrap();
    standby.receive_all(&next);
    standby.engine.set_apply_delay(Duration::ZERO);
    wait_visible(&standby.engine, end).await;
    assert_eq!([value(&standby.engine, "k"), value(&standby.engine, "lost")], [Some("new".to_owned()), None]);
    assert!(standby.engine.failure().get().is_none());
}
