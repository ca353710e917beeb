//! A primary whose commits are safe as soon as they are flushed, with a clock that stands still.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use understudy_engine::{
    Action, Clock, CommitError, Engine, Item, Lifetime, Output, PutMode, Refusal, Step, StepResult, SystemClock, Txn,
    Write, WriteOutcome,
};
use understudy_testkit::clock::TestClock;
use understudy_types::{DurabilityLevel, Lsn, RequestId, SystemId, WatchExt};

use crate::common::*;
use crate::writes::Submit;

pub struct Rig {
    pub engine: Engine,
    pub disk: Disk,
    clock: Arc<TestClock>,
    timelines: Vec<(u32, Lsn)>,
    following: tokio::task::JoinHandle<()>,
}

impl Rig {
    pub fn new() -> Self {
        Self::in_cluster(SYSTEM)
    }

    pub fn in_cluster(system_id: SystemId) -> Self {
        let clock = TestClock::new(SystemClock);
        clock.set_monotonic(Duration::ZERO);
        clock.set_now_us(1 << 50);

        let disk = Disk::new();
        let engine = disk.open_in(system_id, Arc::clone(&clock) as Arc<dyn Clock>);
        promote(&engine);
        Self { following: follow_flush(&engine), engine, disk, clock, timelines: vec![(1, SIZE.log_start())] }
    }

    /// Further commits stay pending until [`Rig::release`].
    pub async fn hold(&mut self) {
        self.following.abort();
        (&mut self.following).await.unwrap_err();
    }

    pub fn release(&mut self) {
        self.following = follow_flush(&self.engine);
    }

    /// Opens the next timeline. What was pending stays so.
    pub fn fail_over(&mut self) {
        let end = self.engine.seal().unwrap().lsn;
        self.timelines.push((u32::try_from(self.timelines.len()).unwrap() + 1, end));
        self.engine.open_primary(&history(&self.timelines), self.engine.visible().get().lsn).unwrap();
    }

    /// Stops the engine, opens it again, and opens the next timeline.
    pub async fn restart(&mut self) {
        self.hold().await;
        self.engine.stop().unwrap();
        self.engine = self.disk.open_in(self.engine.wal().system_id(), Arc::clone(&self.clock) as Arc<dyn Clock>);
        self.fail_over();
        confirm(&self.engine);
        self.release();
    }

    pub fn move_clock_ms(&self, ms: u64) {
        // The wall clock runs backwards, which must not matter.
        self.clock.shift_now_us(-ms.cast_signed() * 1_000);
        self.clock.advance_monotonic(Duration::from_millis(ms));
    }

    /// Moves only the wall clock.
    pub fn shift_wall_s(&self, seconds: i64) {
        self.clock.shift_now_us(seconds * 1_000_000);
    }

    /// Moves the clock, and returns when the sequencer has had its turn to expire something, and that is visible.
    pub async fn advance_ms(&self, ms: u64) {
        self.move_clock_ms(ms);
        // A step follows each batch.
        for _ in 0..3 {
            self.engine.mark_time(deadline()).await.unwrap();
        }
    }

    pub async fn execute(&self, request_id: Option<RequestId>, action: Action) -> Result<WriteOutcome, CommitError> {
        self.engine.execute(asked(request_id, action), deadline()).await
    }

    pub async fn run(&self, then: Vec<Step>) -> Result<Vec<StepResult>, CommitError> {
        let txn = Arc::new(steps(then));
        let executed = self.execute(None, Action::Txn(Arc::clone(&txn))).await?;
        Ok(match executed.output {
            Output::Results(result) => result.results,
            Output::None | Output::Ttl(_) | Output::Reverted(_) => {
                self.engine.replay(&txn, executed.committed.position).unwrap().results
            }
        })
    }

    pub fn get(&self, key: &str) -> Option<Item> {
        self.engine.get(key.as_bytes(), self.visible()).unwrap()
    }

    pub fn visible(&self) -> Lsn {
        self.engine.visible().get().lsn
    }

    pub async fn until_gone(&self, key: &str) {
        self.engine.visible().wait_for(|visible| self.disk_lacks(key, visible.lsn)).await.unwrap();
    }

    fn disk_lacks(&self, key: &str, at: Lsn) -> bool {
        self.engine.store().get(key.as_bytes(), at).unwrap().is_none()
    }
}

pub fn asked(request_id: Option<RequestId>, action: Action) -> Write {
    Write { request_id, ..Write::new(action, DurabilityLevel::On) }
}

pub fn steps(then: Vec<Step>) -> Txn {
    Txn { then, ..Txn::default() }
}

pub fn put_for(key: &str, lifetime: Lifetime) -> Step {
    Step::Put { key: Bytes::from(key.to_owned()), value: "1".into(), lifetime, previous: false, mode: PutMode::Any }
}

pub fn ttl_ms(ms: u64) -> Lifetime {
    Lifetime::Ttl(Duration::from_millis(ms))
}

pub fn increment(key: &'static str, by: i64) -> Step {
    Step::Increment { key: key.into(), by, ttl: None }
}

#[track_caller]
pub fn refusal<T: std::fmt::Debug>(outcome: Result<T, CommitError>) -> Refusal {
    match outcome {
        Err(CommitError::Refused(refusal)) => refusal,
        other => panic!("not refused: {other:?}"),
    }
}
