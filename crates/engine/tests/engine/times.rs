//! Commit times stay in order although the clocks of the nodes differ a little, and follow a clock that is corrected.

use std::sync::Arc;

use proptest::prelude::*;
use understudy_engine::{Clock, Engine, SystemClock};
use understudy_testkit::clock::TestClock;
use understudy_types::Lsn;
use understudy_wal::{DecodedRecord, Record};

use crate::common::*;

#[derive(Debug, Clone)]
enum Step {
    Commit,
    SetClock(i64),
    Failover(Before),
}

/// What happens to the standby before it is promoted.
#[derive(Debug, Clone, Copy)]
enum Before {
    /// Its store has not applied the last commits.
    Nothing,
    /// Everything is applied and flushed, so that a restart reads no record.
    CleanRestart,
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    let before = prop_oneof![Just(Before::Nothing), Just(Before::CleanRestart), Just(Before::Crash)];
    prop_oneof![
        3 => Just(Step::Commit),
        3 => (-1_000_i64..1_000).prop_map(Step::SetClock),
        2 => before.prop_map(Step::Failover),
    ]
}

struct Node {
    disk: Disk,
    clock: Arc<TestClock>,
    engine: Option<Engine>,
}

impl Node {
    fn new() -> Self {
        let clock = TestClock::new(SystemClock);
        clock.set_now_us(0);
        let mut node = Self { disk: Disk::new(), clock, engine: None };
        node.start();
        node
    }

    fn start(&mut self) {
        self.engine = Some(self.disk.open_at(Arc::clone(&self.clock) as Arc<dyn Clock>));
    }

    fn engine(&self) -> &Engine {
        self.engine.as_ref().unwrap()
    }

    fn follow(&self, primary: &Engine) {
        self.engine().begin_timeline(&primary.wal().history()).unwrap();
        replicate(primary, self.engine());
    }

    async fn prepare(&mut self, primary: &Engine, before: Before) {
        self.follow(primary);
        match before {
            Before::Nothing => {}
            Before::CleanRestart => {
                make_all_safe(self.engine()).await;
                self.engine().stop().unwrap();
                self.engine = None;
                self.start();
            }
            Before::Crash => {
                self.engine = None;
                self.disk.crash(7);
                self.start();
                self.follow(primary);
            }
        }
    }
}

async fn run(steps: Vec<Step>) -> Vec<DecodedRecord> {
    let (mut primary, mut standby) = (Node::new(), Node::new());
    let mut switches = vec![(1, SIZE.log_start())];
    let open = |node: &Node, switches: &[(u32, Lsn)]| {
        node.engine().open_primary(&history(switches), SIZE.log_start()).unwrap();
        confirm(node.engine());
    };
    open(&primary, &switches);
    for step in steps {
        match step {
            Step::Commit => drop(commit(primary.engine(), local(vec![put("a", "1")])).await.unwrap()),
            Step::SetClock(now_us) => primary.clock.set_now_us(now_us),
            Step::Failover(before) => {
                let end = primary.engine().seal().unwrap();
                standby.prepare(primary.engine(), before).await;
                switches.push((end.timeline.get() + 1, end.lsn));
                open(&standby, &switches);
                primary.engine().unseal();
                std::mem::swap(&mut primary, &mut standby);
            }
        }
    }
    records(primary.engine())
}

#[tokio::test]
async fn a_time_in_the_future_does_not_replace_the_time_of_later_commits() {
    const FUTURE_US: i64 = 3_600_000_000;
    let jump = [Step::SetClock(FUTURE_US), Step::Commit];
    let corrections = [Before::Nothing, Before::CleanRestart, Before::Crash].map(Step::Failover);
    for correction in corrections.into_iter().chain([Step::SetClock(0)]) {
        let records = run([&jump[..], &[correction.clone(), Step::Commit]].concat()).await;
        let commits = records.iter().filter(|record| matches!(record.record, Record::Commit(_)));
        assert_eq!(commits.map(|record| record.time_us).collect::<Vec<_>>(), [FUTURE_US, 0], "{correction:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn small_differences_of_clocks_keep_commit_times_in_order(steps in proptest::collection::vec(step(), 1..12)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let records = runtime.block_on(run(steps));
        let times: Vec<i64> = records.iter().map(|record| record.time_us).collect();
        prop_assert!(times.is_sorted(), "{times:?}");
    }
}
