//! Large transactions, and what a transaction needs before it answers.

use std::sync::Arc;

use bytes::Bytes;
use understudy_engine::{
    Action, CommitError, Compare, DeletedKeys, Output, Refusal, Relation, Step, StepResult, Target, Txn, Write,
};
use understudy_store::{KeyRange, Order, Values};
use understudy_types::limits::{TXN_DEPTH_MAX, TXN_PAGES_MAX, TXN_READ_BYTES_MAX, TXN_RESULT_BYTES_MAX, TXN_STEPS_MAX};
use understudy_types::{DurabilityLevel, WatchExt};

use super::rig::*;
use crate::common::*;
use crate::writes::Submit;

fn range(order: Order) -> Step {
    Step::Range { keys: KeyRange::default(), limit: None, order, values: Values::Omit, count_only: false }
}

#[tokio::test]
async fn a_range_merges_many_pages_with_pending_and_own_writes() {
    let mut rig = Rig::new();
    let name = |number: usize| format!("{number:05}");
    commit(&rig.engine, at(DurabilityLevel::On, (0..2_500).map(|number| put(&name(2 * number), "")).collect()))
        .await
        .unwrap();
    rig.hold().await;
    commit(&rig.engine, local(vec![put(&name(1_999), ""), delete(&name(2_000)), put(&name(2_001), "")])).await.unwrap();
    let txn =
        vec![Step::put(name(2_999), ""), Step::put(name(3_000), ""), range(Order::Ascending), range(Order::Descending)];
    let (txn, engine, before) = (Arc::new(steps(txn)), rig.engine.clone(), rig.engine.wal().end().lsn);
    let action = Action::Txn(Arc::clone(&txn));
    let running = tokio::spawn(async move { engine.execute(asked(None, action), deadline()).await });
    rig.engine.wal().appended().wait_for(|end| *end > before).await.unwrap();
    rig.release();
    let executed = running.await.unwrap().unwrap();
    assert_eq!(executed.output, Output::None, "large results are not kept");

    let mut expected: Vec<usize> =
        (0..5_000).step_by(2).filter(|number| *number != 2_000).chain([1_999, 2_001, 2_999]).collect();
    expected.sort_unstable();
    for result in &rig.engine.replay(&txn, executed.committed.position).unwrap().results[2..] {
        let StepResult::Range { items, .. } = result else { panic!("{result:?}") };
        assert!(items.iter().map(|item| item.key.clone()).eq(expected.iter().map(|number| name(*number))));
        expected.reverse();
    }
    let clear = |limit| Step::DeleteRange { keys: KeyRange::default(), limit, previous: false };
    let deleted = |count, next: Option<String>| {
        StepResult::DeleteRange(DeletedKeys { count, previous: Vec::new(), next: next.map(Bytes::from) })
    };
    let results = rig.run(vec![clear(Some(1_001)), clear(None)]).await.unwrap();
    assert_eq!(results, [deleted(1_001, Some(name(2_001))), deleted(1_501, None)]);
}

#[tokio::test]
async fn a_transaction_beyond_a_limit_writes_nothing() {
    let rig = Rig::new();
    rig.run(vec![Step::put("large", vec![7; 900_000])]).await.unwrap();
    let after_put = |rest: Vec<Step>| rig.run([vec![Step::put("written", "")], rest].concat());

    let gets = vec![Step::Get { key: "large".into() }; 14];
    assert!(matches!(refusal(after_put(gets).await), Refusal::TooMuch { max: TXN_RESULT_BYTES_MAX, .. }));
    let differs = Compare {
        keys: KeyRange::single("large".into()),
        relation: Relation::NotEqual,
        target: Target::Value("x".into()),
    };
    let compares = vec![Step::Txn(Txn { compares: vec![differs; 80], ..Txn::default() })];
    assert!(matches!(refusal(after_put(compares).await), Refusal::TooMuch { max: TXN_READ_BYTES_MAX, .. }));
    let ranges = vec![range(Order::Ascending); TXN_PAGES_MAX + 1];
    assert!(matches!(refusal(after_put(ranges).await), Refusal::TooMuch { max: TXN_PAGES_MAX, .. }));
    let beyond_segment = vec![Step::put("a", vec![7; 900_000]), Step::put("b", vec![7; 900_000])];
    assert!(matches!(refusal(after_put(beyond_segment).await), Refusal::TooLarge(_)));
    assert!(matches!(refusal(after_put(vec![increment("large", 1)]).await), Refusal::NotANumber { .. }));
    assert!(matches!(
        refusal(after_put(vec![increment("n", i64::MIN), increment("n", -1)]).await),
        Refusal::Overflow { .. }
    ));
    assert!(matches!(after_put(vec![increment("n", 1); TXN_STEPS_MAX]).await, Err(CommitError::Invalid(_))));
    let deep = (0..TXN_DEPTH_MAX).fold(Vec::new(), |inner, _| vec![Step::Txn(steps(inner))]);
    assert!(matches!(after_put(deep).await, Err(CommitError::Invalid(_))));
    assert_eq!((rig.get("written"), rig.get("n")), (None, None));
}

/// INV-VISIBLE
#[tokio::test]
async fn only_blind_puts_are_answered_before_they_are_visible() {
    let mut rig = Rig::new();
    rig.hold().await;
    let locally = |txn: Txn| Write { level: DurabilityLevel::Local, ..asked(None, Action::Txn(txn.into())) };
    let blind = rig.engine.execute(locally(steps(vec![Step::put("a", "text")])), deadline()).await.unwrap();
    assert!(rig.engine.visible().get().lsn < blind.committed.position.lsn);

    let engine = rig.engine.clone();
    let mut telling = Box::pin(engine.execute(locally(steps(vec![increment("n", 1)])), deadline()));
    let mut refused = Box::pin(engine.execute(locally(steps(vec![increment("a", 1)])), deadline()));
    for _ in 0..2 {
        assert!(futures::poll!(&mut telling).is_pending() && futures::poll!(&mut refused).is_pending());
        barrier(&engine).await;
    }
    rig.release();
    assert!(telling.await.unwrap().committed.position.lsn <= rig.visible());
    assert!(matches!(refusal(refused.await), Refusal::NotANumber { .. }));
}

#[tokio::test]
async fn a_request_id_belongs_to_one_request() {
    let rig = Rig::new();
    let by = |by| Action::Txn(steps(vec![increment("n", by)]).into());
    rig.execute(request(1), by(1)).await.unwrap();
    assert!(matches!(rig.execute(request(1), by(2)).await, Err(CommitError::RequestIdReused { .. })));
    assert!(rig.execute(request(1), by(1)).await.unwrap().committed.already_done);
    assert_eq!(value(&rig.engine, "n").unwrap(), "1");
}
